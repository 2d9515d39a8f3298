//! Tables of configuration keys. The parser, the reference and the JSON schema follow from them.

use macula_core::settings::{SettingBounds, SettingValue, Settings};
use serde_json::{Map, Value, json};
use toml::de::{DeTable, DeValue};

use super::entry::{ConfigEntry, DURATION_MAX};
use super::error::{Error, Problem};
use super::text::{Text, to_json};

/// Width of the reference, in columns.
pub(super) const WIDTH: usize = 118;

/// Regular expression of a duration.
const DURATION: &str = "0|( *[0-9]+(\\.[0-9]+)? *(nanos|nsec|ns|usec|us|µs|millis|msec|ms|s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?|d|days?|w|wks?|weeks?|M|months?|y|yrs?|years?))+ *";

/// Parser of a value, which it stores in a `T`.
type Parser<T> = Box<dyn Fn(&mut T, &ConfigEntry<'_>) -> Result<(), Error> + Send + Sync>;

/// Configuration keys of a TOML table, whose values are stored in a `T`.
pub(super) struct Table<T> {
    keys: Vec<Key<T>>,
    /// JSON schema and parser of the values of all other keys.
    other: Option<(Value, Parser<T>)>,
}

struct Key<T> {
    name: &'static str,
    description: String,
    kind: KeyKind<T>,
}

enum KeyKind<T> {
    Value {
        default: String,
        schema: Map<String, Value>,
        parse: Parser<T>,
    },
    Table(Table<T>),
    /// Old name of another key.
    Alias(&'static str),
}

impl<T: Settings> Table<T> {
    pub(super) const fn new() -> Self {
        Self { keys: Vec::new(), other: None }
    }

    /// Returns the keys that a struct of settings declares.
    pub(super) fn declared() -> Self {
        Self::new().settings(|target| target)
    }

    /// Adds a key. The default is TOML. The description is that of the field with the same name.
    pub(super) fn key(
        mut self,
        name: &'static str,
        default: &str,
        parse: impl Fn(&mut T, &ConfigEntry<'_>) -> Result<(), Error> + Send + Sync + 'static,
    ) -> Self {
        let value = toml_to_json(default);
        let mut schema = Map::new();
        let kind = match &value {
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_f64() => "number",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) | Value::Null => "object",
        };
        if value.is_array() {
            schema.insert("items".to_owned(), json!({ "type": "string" }));
        }
        schema.insert("type".to_owned(), kind.into());
        schema.insert("default".to_owned(), value);

        let kind = KeyKind::Value { default: default.to_owned(), schema, parse: Box::new(parse) };
        self.keys.push(Key { name, description: doc::<T>(name), kind });
        self
    }

    /// Adds a key whose value is one of a few words.
    pub(super) fn word<W: Copy + Send + Sync + 'static>(
        self,
        name: &'static str,
        default: &str,
        words: &'static [(&'static str, W)],
        set: fn(&mut T, W),
    ) -> Self {
        let legal: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        let parse = move |target: &mut T, entry: &ConfigEntry<'_>| {
            set(target, entry.word(words)?);
            Ok(())
        };
        self.key(name, &format!("\"{default}\""), parse).schema(json!({ "enum": legal }))
    }

    /// Adds the keys that a struct of settings declares.
    pub(super) fn settings<S: Settings>(mut self, part: fn(&mut T) -> &mut S) -> Self {
        let mut defaults = T::default();
        for setting in S::SETTINGS {
            let Some(SettingBounds { key: Some(key), range, get, set }) = &setting.bounds else {
                continue;
            };

            let (min, max) = range();
            let max = match max {
                SettingValue::Duration(max) => SettingValue::Duration(max.min(DURATION_MAX)),
                SettingValue::Flag(_) | SettingValue::Integer(_) | SettingValue::Number(_) => max,
            };
            let range = format!(" Range: {} to {}.", to_toml(min), to_toml(max));
            let (range, schema) = match min {
                SettingValue::Flag(_) => (String::new(), json!({})),
                SettingValue::Duration(_) => (range, duration_schema("")),
                SettingValue::Integer(_) | SettingValue::Number(_) => {
                    let min = toml_to_json(&to_toml(min));
                    let max = toml_to_json(&to_toml(max));
                    (range, json!({ "minimum": min, "maximum": max }))
                }
            };

            let parse = move |target: &mut T, entry: &ConfigEntry<'_>| {
                set(part(target), entry.setting(min, max)?);
                Ok(())
            };
            let default = to_toml(get(part(&mut defaults)));
            let description = one_line(setting.doc) + &range;
            self = self.key(key, &default, parse).description(description).schema(schema);
        }
        self
    }

    /// Adds a nested table for a part of the target. The description is that of the field `name`.
    pub(super) fn table<S: Settings>(
        mut self,
        name: &'static str,
        part: fn(&mut T) -> &mut S,
        table: Table<S>,
    ) -> Self {
        let kind = KeyKind::Table(table.inside(part));
        self.keys.push(Key { name, description: doc::<T>(name), kind });
        self
    }

    /// Adds the keys of a part of the target.
    pub(super) fn part<S: Settings>(mut self, part: fn(&mut T) -> &mut S, keys: Table<S>) -> Self {
        self.keys.extend(keys.inside(part).keys);
        self
    }

    /// Replaces the description of the last key. Each line begins a new line in the reference.
    pub(super) fn description(mut self, description: String) -> Self {
        if let Some(key) = self.keys.last_mut() {
            key.description = description;
        }
        self
    }

    /// Adds fields to the JSON schema of the last key.
    pub(super) fn schema(mut self, fields: Value) -> Self {
        if let Some(Key { kind: KeyKind::Value { schema, .. }, .. }) = self.keys.last_mut()
            && let Value::Object(fields) = fields
        {
            schema.extend(fields);
        }
        self
    }

    /// Accepts the old name of a key, which the reference and the schema do not have.
    #[cfg_attr(not(test), expect(dead_code, reason = "no key has been renamed yet"))]
    pub(super) fn alias(mut self, old: &'static str, new: &'static str) -> Self {
        self.keys.push(Key { name: old, description: String::new(), kind: KeyKind::Alias(new) });
        self
    }

    /// Accepts keys of any other name. All their values have this JSON schema.
    pub(super) fn other(
        mut self,
        schema: Value,
        parse: impl Fn(&mut T, &ConfigEntry<'_>) -> Result<(), Error> + Send + Sync + 'static,
    ) -> Self {
        self.other = Some((schema, Box::new(parse)));
        self
    }

    /// Returns the names of the keys.
    pub(super) fn names(&self) -> Vec<&'static str> {
        let documented = self.keys.iter().filter(|key| !matches!(key.kind, KeyKind::Alias(_)));
        documented.map(|key| key.name).collect()
    }

    /// Returns the current name of a key, and its table if the key is one.
    pub(super) fn resolve(&self, name: &str) -> Option<(&'static str, Option<&Self>)> {
        let key = self.find(name)?;
        let KeyKind::Table(table) = &key.kind else { return Some((key.name, None)) };
        Some((key.name, Some(table)))
    }

    /// Returns the same keys for a target that contains `T`.
    fn inside<U: 'static>(self, part: fn(&mut U) -> &mut T) -> Table<U> {
        let outer = |parse: Parser<T>| -> Parser<U> {
            Box::new(move |target, entry| parse(part(target), entry))
        };
        let keys = self.keys.into_iter().map(|Key { name, description, kind }| {
            let kind = match kind {
                KeyKind::Value { default, schema, parse } => {
                    KeyKind::Value { default, schema, parse: outer(parse) }
                }
                KeyKind::Table(table) => KeyKind::Table(table.inside(part)),
                KeyKind::Alias(new) => KeyKind::Alias(new),
            };
            Key { name, description, kind }
        });
        let keys = keys.collect();
        Table { keys, other: self.other.map(|(schema, parse)| (schema, outer(parse))) }
    }

    fn find(&self, name: &str) -> Option<&Key<T>> {
        let key = self.keys.iter().find(|key| key.name == name)?;
        let KeyKind::Alias(new) = key.kind else { return Some(key) };
        self.find(new)
    }

    /// Returns the full path of each key that is not a table.
    pub(super) fn paths(&self) -> Vec<String> {
        let paths = self.keys.iter().flat_map(|key| match &key.kind {
            KeyKind::Table(table) => {
                table.paths().iter().map(|path| format!("{}.{path}", key.name)).collect()
            }
            KeyKind::Value { .. } | KeyKind::Alias(_) => vec![key.name.to_owned()],
        });
        paths.collect()
    }

    /// Parses the values of a table into `target`. Reports all errors, not only the first.
    pub(super) fn parse(
        &self,
        target: &mut T,
        text: &Text<'_>,
        table: &DeTable<'_>,
    ) -> Result<(), Error> {
        let mut faults = Error::none();
        for (key, value) in table {
            let entry = ConfigEntry { text, key, value };
            let kind = self.find(entry.name()).map(|key| &key.kind);
            faults.absorb(match (kind, &self.other) {
                (Some(KeyKind::Table(table)), _) => table.parse_entry(target, &entry),
                (Some(KeyKind::Value { parse, .. }), _) | (_, Some((_, parse))) => {
                    parse(target, &entry)
                }
                _ => Err(entry.unknown(&self.names())),
            });
        }
        faults.or(())
    }

    /// Parses an entry whose value is a table with these keys.
    pub(super) fn parse_entry(&self, target: &mut T, entry: &ConfigEntry<'_>) -> Result<(), Error> {
        self.parse(target, entry.text, entry.as_table("a table")?)
    }

    /// Parses an entry whose value is an array of at most `max` tables with these keys. The first key
    /// is required.
    pub(super) fn parse_array(&self, entry: &ConfigEntry<'_>, max: usize) -> Result<Vec<T>, Error> {
        let DeValue::Array(elements) = entry.value.get_ref() else {
            return Err(entry.wrong("an array of tables"));
        };
        if elements.len() > max {
            let key = entry.name().to_owned();
            return Err(entry.fault(Problem::TooMany { key, max, found: elements.len() }));
        }

        let mut targets = Vec::new();
        let mut faults = Error::none();
        for value in elements {
            let element = ConfigEntry { text: entry.text, key: entry.key, value };
            let mut target = T::default();
            let parsed = self.parse_entry(&mut target, &element).and_then(|()| {
                let table = element.as_table("a table")?;
                let required = self.keys.first().map(|key| key.name);
                match required.filter(|name| !table.contains_key(*name)) {
                    Some(key) => Err(element.fault(Problem::Missing { key })),
                    None => Ok(target),
                }
            });
            targets.extend(faults.absorb(parsed));
        }
        faults.or(targets)
    }

    /// Returns the keys as TOML, each with its default below its description. `path` is the path of the
    /// table, and lines are at most `width` columns wide.
    pub(super) fn reference(&self, path: &str, width: usize) -> String {
        self.reference_of(path, width, |_path| true)
    }

    /// As [`reference`](Self::reference), for the keys with selected paths and the tables around them.
    pub(super) fn reference_of(
        &self,
        path: &str,
        width: usize,
        selects: fn(&str) -> bool,
    ) -> String {
        let mut values = String::new();
        let mut tables = String::new();
        for Key { name, description, kind } in &self.keys {
            let description = comment(description, width);
            let path = join(path, name);
            match kind {
                KeyKind::Value { default, .. } if selects(&path) => {
                    values += &format!("{description}{name} = {default}\n");
                }
                KeyKind::Table(table) => {
                    let keys = table.reference_of(&path, width, selects);
                    if !keys.is_empty() || (table.keys.is_empty() && selects(&path)) {
                        tables += &format!("\n{description}[{path}]\n{keys}");
                    }
                }
                KeyKind::Value { .. } | KeyKind::Alias(_) => {}
            }
        }
        values + &tables
    }

    /// Returns the JSON schema of the table.
    pub(super) fn to_schema(&self) -> Value {
        let mut properties = Map::new();
        for Key { name, description, kind } in &self.keys {
            let mut schema = match kind {
                KeyKind::Value { schema, .. } => schema.clone().into(),
                KeyKind::Table(table) => table.to_schema(),
                KeyKind::Alias(_) => continue,
            };
            if let Some(schema) = schema.as_object_mut() {
                schema.insert("description".to_owned(), description.as_str().into());
            }
            properties.insert((*name).to_owned(), schema);
        }

        let other = self.other.as_ref().map_or(Value::Bool(false), |(schema, _)| schema.clone());
        json!({ "type": "object", "properties": properties, "additionalProperties": other })
    }
}

/// Returns the description of a field.
pub(super) fn doc<S: Settings>(field: &str) -> String {
    let is_field = |name: &str| name.rsplit('.').next() == Some(field);
    let setting = S::SETTINGS.iter().find(|setting| is_field(setting.name));
    setting.map_or_else(String::new, |setting| one_line(setting.doc))
}

fn one_line(doc: &str) -> String {
    doc.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the fields of the JSON schema of a duration. `words` are alternatives, each with a `|` after it.
pub(super) fn duration_schema(words: &str) -> Value {
    json!({ "pattern": format!("^({words}{DURATION})$") })
}

/// Returns the path of a key below a table. The path of the root is empty.
pub(super) fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// Formats a value as TOML.
fn to_toml(value: SettingValue) -> String {
    match value {
        SettingValue::Duration(_) => format!("\"{value}\""),
        SettingValue::Flag(_) | SettingValue::Integer(_) | SettingValue::Number(_) => {
            value.to_string()
        }
    }
}

/// Converts a TOML value to JSON.
fn toml_to_json(toml: &str) -> Value {
    DeValue::parse(toml).map_or(Value::Null, |value| to_json(value.get_ref()))
}

/// Formats a text as comments of this width. Each line of the text begins a new line.
pub(super) fn comment(text: &str, width: usize) -> String {
    let mut comment = String::new();
    for line in text.lines() {
        let mut columns = 1;
        comment.push('#');
        for word in line.split(' ') {
            let len = word.chars().count() + 1;
            if columns + len > width {
                comment.push_str("\n#");
                columns = 1;
            }
            comment.push(' ');
            comment.push_str(word);
            columns += len;
        }
        comment.truncate(comment.trim_end().len());
        comment.push('\n');
    }
    comment
}

#[cfg(test)]
mod tests {
    use super::super::text::{ConfigSource, Text};
    use super::Table;

    macula_core::settings! {
        #[derive(Debug, PartialEq)]
        struct Example {
            /// Length
            /// in bytes.
            len: usize = 4, 1..=9;
        }
    }

    #[test]
    fn alias_is_accepted_and_not_documented() {
        let table = Table::<Example>::declared().alias("length", "len");
        let text = Text::new(ConfigSource::File("f".into()), "length = 5");
        let mut example = Example::default();
        table.parse(&mut example, &text, text.parse().unwrap().get_ref()).unwrap();
        assert_eq!(example, Example { len: 5 });
        assert_eq!(table.resolve("length").unwrap().0, "len");
        assert_eq!(table.names(), ["len"]);
        assert_eq!(table.to_schema(), Table::<Example>::declared().to_schema());
        assert_eq!(table.reference("", 20), "# Length in bytes.\n# Range: 1 to 9.\nlen = 4\n");
        assert_eq!(table.inside::<Example>(|all| all).resolve("length").unwrap().0, "len");
    }
}
