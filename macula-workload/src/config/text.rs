//! TOML text, with the source location of each byte.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use serde_json::Value;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{Diagnostic, Error, Problem, SourceLocation, may_be_secret};

/// Messages of the parser for a string whose quotes are not closed on the same line.
const UNCLOSED: &[&str] =
    &["invalid basic string, expected `\"`", "invalid literal string, expected `'`"];

/// Source of a text.
#[derive(Debug, Clone)]
pub(super) enum ConfigSource {
    /// A file, whose source locations have a line and a column.
    File(Arc<str>),
    /// A single assignment from another source, with one source location. String values may lack
    /// quotes.
    Assignment(SourceLocation),
}

/// Text that maps its bytes to source locations.
#[derive(Debug)]
pub(super) struct Text<'a> {
    origin: ConfigSource,
    body: &'a str,
    /// Offset of each line after the first.
    lines: Vec<usize>,
}

impl<'a> Text<'a> {
    pub(super) fn new(origin: ConfigSource, body: &'a str) -> Self {
        let lines = body.match_indices('\n').map(|(index, _)| index + 1).collect();
        Self { origin, body, lines }
    }

    /// Returns the source location of a byte.
    pub(super) fn location(&self, byte: usize) -> SourceLocation {
        let name = match &self.origin {
            ConfigSource::Assignment(location) => return location.clone(),
            ConfigSource::File(name) => Arc::clone(name),
        };

        let line = self.lines.partition_point(|start| *start <= byte);
        let start = line.checked_sub(1).and_then(|before| self.lines.get(before)).copied();
        let before = self.body.get(start.unwrap_or(0)..byte).unwrap_or_default();
        SourceLocation::File { name, line: line + 1, column: before.chars().count() + 1 }
    }

    /// Returns the text of a span.
    pub(super) fn slice(&self, span: Range<usize>) -> &'a str {
        self.body.get(span).unwrap_or_default()
    }

    /// Returns true if string values may lack quotes, which a shell removes.
    pub(super) const fn is_assignment(&self) -> bool {
        matches!(self.origin, ConfigSource::Assignment(_))
    }

    /// Returns the folder of the file, if the text is one. Relative paths in the file start there.
    pub(super) fn folder(&self) -> Option<&Path> {
        match &self.origin {
            ConfigSource::File(name) => Path::new(&**name).parent(),
            ConfigSource::Assignment(_) => None,
        }
    }

    /// Parses the TOML, or returns the syntax errors with their source locations.
    pub(super) fn parse(&self) -> Result<Spanned<DeTable<'a>>, Error> {
        let (table, errors) = DeTable::parse_recoverable(self.body);
        let mut faults = Error::none();
        let mut last = None;
        for error in errors {
            let span = error.span().unwrap_or(0..0);
            // Later errors of a line are mostly consequences of the first.
            let line = self.lines.partition_point(|start| *start <= span.start);
            if last.replace(line) != Some(line) {
                let place = self.location(span.start);
                faults.push(Diagnostic { place, problem: self.syntax(error.message(), span) });
            }
        }
        faults.or(table)
    }

    fn syntax(&self, message: &str, span: Range<usize>) -> Problem {
        let key = self.slice(0..span.start).rsplit('\n').next().unwrap_or_default();
        let word = self.slice(span);
        let is_word = word.starts_with(char::is_alphanumeric);
        if message == "duplicate key" {
            Problem::Duplicate(word.to_owned())
        } else if UNCLOSED.contains(&message) {
            Problem::Syntax("the closing quote of a string is missing".to_owned())
        } else if message.starts_with("string values must be quoted") && word.is_empty() {
            Problem::Syntax("a value is missing after `=`".to_owned())
        } else if is_word && (message.contains("must be quoted") || message.contains("float")) {
            match may_be_secret(key, word) {
                true => Problem::Syntax("the text is no value; put strings in quotes".to_owned()),
                false => Problem::Unquoted(word.to_owned()),
            }
        } else {
            Problem::Syntax(message.trim_end_matches(", expected nothing").to_owned())
        }
    }
}

/// Converts a TOML value to JSON.
pub(super) fn to_json(value: &DeValue<'_>) -> Value {
    match value {
        DeValue::String(text) => Value::from(&**text),
        DeValue::Integer(number) => {
            let read = i64::from_str_radix(number.as_str(), number.radix());
            read.map_or_else(|_large| number.as_str().into(), Value::from)
        }
        DeValue::Float(number) => {
            let read = number.as_str().parse::<f64>();
            read.map_or_else(|_invalid| number.as_str().into(), Value::from)
        }
        DeValue::Boolean(value) => (*value).into(),
        DeValue::Datetime(date) => date.to_string().into(),
        DeValue::Array(values) => values.iter().map(|value| to_json(value.get_ref())).collect(),
        DeValue::Table(table) => {
            let fields = table
                .iter()
                .map(|(key, value)| (key.get_ref().to_string(), to_json(value.get_ref())));
            Value::Object(fields.collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ConfigSource, Text};

    #[test]
    fn source_location_counts_lines_and_characters_from_one() {
        let text = Text::new(ConfigSource::File("f".into()), "ab\n\u{fc}c\n");
        let at = |byte| text.location(byte).to_string();
        assert_eq!([at(0), at(1), at(2)], ["f:1:1", "f:1:2", "f:1:3"]);
        assert_eq!([at(3), at(5), at(6), at(7)], ["f:2:1", "f:2:2", "f:2:3", "f:3:1"]);
    }
}
