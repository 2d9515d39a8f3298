//! Source location of each key that is set, and its value.

use std::collections::BTreeMap;
use std::path::Path;

use macula_core::settings::Settings;
use macula_workload_operations::setting::{Setting, quoted};
use serde_json::Value;
use toml::de::{DeTable, DeValue};

use super::error::{HIDDEN, SourceLocation, may_be_secret};
use super::table::{Table, join};
use super::text::{Text, to_json};

/// Source locations and values, by the full path of each key.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Sources {
    /// Locations of keys and tables.
    locations: BTreeMap<String, SourceLocation>,
    /// Values for operators.
    pub(super) settings: BTreeMap<String, Setting>,
}

impl Sources {
    /// Adds the keys of a text. A key that is present already gets the new value. `keys` are the valid
    /// ones, if they are known.
    pub(super) fn add<T: Settings>(
        &mut self,
        above: &str,
        keys: Option<&Table<T>>,
        text: &Text<'_>,
        table: &DeTable<'_>,
    ) {
        for (key, value) in table {
            let known = keys.and_then(|keys| keys.resolve(key.get_ref()));
            let name: &str = key.get_ref();
            // A path in the tree may begin with the root.
            let name = match name.strip_prefix("root/") {
                Some(below_root) if above == "supervision" => below_root,
                _ => name,
            };
            let path = join(above, &quoted(known.map_or(name, |(name, _)| name)));

            let location = text.location(key.span().start);
            if let DeValue::Table(inner) = value.get_ref() {
                self.add(&path, known.and_then(|(_, table)| table), text, inner);
            } else {
                let value = setting_value(&path, text, value.get_ref());
                self.settings.insert(path.clone(), Setting { value, source: location.to_string() });
            }
            self.locations.insert(path, location);
        }
    }

    /// Returns the source location of a key or table, if it is set.
    pub(super) fn get(&self, path: &str) -> Option<&SourceLocation> {
        self.locations.get(path)
    }

    /// Returns the source location of a key, or of the innermost table that would contain it.
    pub(super) fn innermost(&self, path: &str) -> SourceLocation {
        match (self.get(path), path.rsplit_once('.')) {
            (Some(location), _) => location.clone(),
            (None, Some((table, _))) => self.innermost(table),
            (None, None) => SourceLocation::WholeFile(format!("[{path}]").into()),
        }
    }
}

/// Returns the value of a key for operators. A token in place of its file is hidden: a node creates the file of an admin
/// token, and only some nodes read that of the join token.
fn setting_value(key: &str, text: &Text<'_>, value: &DeValue<'_>) -> Value {
    let is_file = |name: &str| text.folder().unwrap_or_else(|| Path::new("")).join(name).exists();
    let name = value.as_str().filter(|name| key.ends_with("token_file") && may_be_secret("", name));
    let is_token = name.is_some_and(|name| {
        let looks_like_path = name.contains(['.', '/', '\\']);
        !looks_like_path || (key.starts_with("tls.") && !is_file(name))
    });
    if is_token { HIDDEN.into() } else { to_json(value) }
}
