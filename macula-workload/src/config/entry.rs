//! Entry of a configuration table, and parsers of its value, whose errors name the expected value.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_core::identity::{InvalidNodeId, NodeId, SpkiPin, check_name};
use macula_core::settings::SettingValue;
use macula_infra::bootstrap::Seed;
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::address;
use super::error::{Diagnostic, Error, HIDDEN, Problem, may_be_secret, shown_value};
use super::suggest::nearest;
use super::text::Text;

/// The longest duration: a year. Timers do not support more.
pub(super) const DURATION_MAX: Duration = macula_core::supervision::policy::DURATION_MAX;

const DURATION: &str = "a duration such as \"250ms\", \"5s\" or \"1m 30s\"";

const LIST: &str = "an array of strings in quotes";

/// Parts of a key, a URL or a connection string, which no path has.
const CONTENT_MARKS: [&str; 5] = ["\n", "\r", "-----BEGIN", "://", "password="];

/// Key of a table with its value.
pub(super) struct ConfigEntry<'a> {
    pub(super) text: &'a Text<'a>,
    pub(super) key: &'a Spanned<DeString<'a>>,
    pub(super) value: &'a Spanned<DeValue<'a>>,
}

impl ConfigEntry<'_> {
    pub(super) fn name(&self) -> &str {
        self.key.get_ref()
    }

    /// Returns an error at the key.
    pub(super) fn key_fault(&self, problem: Problem) -> Error {
        Diagnostic { place: self.text.location(self.key.span().start), problem }.into()
    }

    /// Returns an error at the value.
    pub(super) fn fault(&self, problem: Problem) -> Error {
        Diagnostic { place: self.text.location(self.value.span().start), problem }.into()
    }

    /// Returns the error for a key that is not one of the valid ones.
    pub(super) fn unknown(&self, legal: &[&str]) -> Error {
        let near = nearest(self.name(), legal.iter().copied()).map(str::to_owned);
        let legal = legal.iter().map(|&key| key.to_owned()).collect();
        self.key_fault(Problem::UnknownKey { key: self.name().to_owned(), legal, near })
    }

    pub(super) fn as_table(&self, expected: &'static str) -> Result<&DeTable<'_>, Error> {
        self.value.get_ref().as_table().ok_or_else(|| self.wrong(expected))
    }

    /// Reads a setting in a range, both of whose ends belong to it.
    pub(super) fn setting(
        &self,
        min: SettingValue,
        max: SettingValue,
    ) -> Result<SettingValue, Error> {
        match (min, max) {
            (SettingValue::Integer(min), SettingValue::Integer(max)) => {
                self.integer(min, max).map(SettingValue::Integer)
            }
            (SettingValue::Number(min), SettingValue::Number(max)) => {
                let found = self.number()?;
                if (min..=max).contains(&found) {
                    return Ok(SettingValue::Number(found));
                }
                let key = self.name().to_owned();
                Err(self.fault(Problem::NumberOutOfRange { key, min, max, found }))
            }
            (SettingValue::Duration(min), SettingValue::Duration(max)) => {
                self.duration_in(min, max).map(SettingValue::Duration)
            }
            _ => self.boolean().map(SettingValue::Flag),
        }
    }

    /// Reads `true` or `false`. An assignment may use the other words that shells and manifests have.
    pub(super) fn boolean(&self) -> Result<bool, Error> {
        let value = self.value.get_ref();
        if let Some(value) = value.as_bool() {
            return Ok(value);
        }

        if !self.text.is_assignment() {
            return Err(self.wrong("true or false"));
        }
        match self.string("true or false")?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" => Ok(false),
            _ => Err(self.wrong("true or false")),
        }
    }

    /// Reads a string. An assignment may lack the quotes, even where TOML would read a number.
    pub(super) fn string(&self, expected: &'static str) -> Result<&str, Error> {
        match self.value.get_ref() {
            DeValue::String(text) => Ok(text),
            DeValue::Integer(_)
            | DeValue::Float(_)
            | DeValue::Boolean(_)
            | DeValue::Datetime(_)
                if self.text.is_assignment() =>
            {
                Ok(self.text.slice(self.value.span()))
            }
            _ => Err(self.wrong(expected)),
        }
    }

    /// Reads a whole number in a range, both of whose ends belong to it.
    pub(super) fn integer(&self, min: u64, max: u64) -> Result<u64, Error> {
        let DeValue::Integer(number) = self.value.get_ref() else {
            return Err(self.wrong("a whole number"));
        };

        let read = u64::from_str_radix(number.as_str(), number.radix()).ok();
        read.filter(|number| (min..=max).contains(number)).ok_or_else(|| {
            let found = self.text.slice(self.value.span()).to_owned();
            self.fault(Problem::OutOfRange { key: self.name().to_owned(), min, max, found })
        })
    }

    /// Reads a number of any range.
    pub(super) fn number(&self) -> Result<f64, Error> {
        let text = match self.value.get_ref() {
            DeValue::Float(number) => number.as_str(),
            DeValue::Integer(number) if number.radix() == 10 => number.as_str(),
            _ => return Err(self.wrong("a number")),
        };
        text.parse().map_err(|_invalid| self.wrong("a number"))
    }

    /// Reads a duration.
    pub(super) fn duration(&self) -> Result<Duration, Error> {
        self.parse_duration(self.string(DURATION)?, DURATION)
    }

    /// Reads a duration in a range, both of whose ends belong to it.
    pub(super) fn duration_in(&self, min: Duration, max: Duration) -> Result<Duration, Error> {
        let found = self.duration()?;
        if (min..=max).contains(&found) {
            return Ok(found);
        }
        let key = self.name().to_owned();
        Err(self.fault(Problem::SpanOutOfRange { key, min, max, found }))
    }

    /// Reads a duration or one of a few words.
    pub(super) fn duration_or<T: Copy>(
        &self,
        words: &[(&str, T)],
        expected: &'static str,
        of: impl Fn(Duration) -> T,
    ) -> Result<T, Error> {
        let text = self.string(expected)?;
        match words.iter().find(|(word, _)| *word == text) {
            Some((_, meaning)) => Ok(*meaning),
            None => self.parse_duration(text, expected).map(of),
        }
    }

    fn parse_duration(&self, text: &str, expected: &'static str) -> Result<Duration, Error> {
        let key = self.name().to_owned();
        match humantime::parse_duration(text) {
            Ok(found) if found > DURATION_MAX => {
                Err(self.fault(Problem::TooLong { key, max: DURATION_MAX, found }))
            }
            Ok(found) => Ok(found),
            Err(_invalid) => {
                Err(self.fault(Problem::NotDuration { key, expected, found: text.to_owned() }))
            }
        }
    }

    /// Reads a string that has to be one of a few words.
    pub(super) fn word<T: Copy>(&self, words: &[(&str, T)]) -> Result<T, Error> {
        self.one_of(self.string("a string in quotes")?, words)
    }

    /// Returns the name of a realm or a role, if it is valid.
    pub(super) fn checked_name(
        &self,
        name: &str,
        problem: fn(String) -> Problem,
    ) -> Result<String, Error> {
        let checked = check_name(name).map(str::to_owned);
        checked.map_err(|_invalid| self.fault(problem(name.to_owned())))
    }

    /// Returns the meaning of a text that has to be one of a few words.
    pub(super) fn one_of<T: Copy>(&self, found: &str, words: &[(&str, T)]) -> Result<T, Error> {
        let meaning = words.iter().find(|(word, _)| *word == found);
        meaning.map(|(_, meaning)| *meaning).ok_or_else(|| {
            let legal = words.iter().map(|(word, _)| format!("\"{word}\"")).collect();
            let near = nearest(found, words.iter().map(|(word, _)| *word)).map(str::to_owned);
            self.fault(Problem::NotOneOf {
                key: self.name().to_owned(),
                legal,
                found: found.to_owned(),
                near,
            })
        })
    }

    pub(super) fn wrong(&self, expected: &'static str) -> Error {
        let shown = |text: &str| shown_value(self.name(), text);
        let raw = shown(self.text.slice(self.value.span()));
        let found = match self.value.get_ref() {
            DeValue::String(text) => format!("the string \"{}\"", shown(text)),
            DeValue::Integer(_) => format!("the whole number {raw}"),
            DeValue::Float(_) => format!("the number {raw}"),
            DeValue::Boolean(value) => format!("{value}"),
            DeValue::Datetime(_) => format!("the date {raw}"),
            DeValue::Array(_) => "an array".to_owned(),
            DeValue::Table(_) => "a table".to_owned(),
        };
        self.mismatch(expected, found)
    }

    fn mismatch(&self, expected: &'static str, found: String) -> Error {
        self.fault(Problem::WrongType { key: self.name().to_owned(), expected, found })
    }

    /// Reads an array of strings, each by `read`. An assignment may be one string with commas.
    pub(super) fn each<C: FromIterator<T>, T>(
        &self,
        read: impl Fn(&ConfigEntry<'_>, &str) -> Result<T, Error>,
    ) -> Result<C, Error> {
        let mut faults = Error::none();
        let mut values = Vec::new();
        match self.value.get_ref() {
            DeValue::Array(elements) => {
                for value in elements {
                    let element = ConfigEntry { text: self.text, key: self.key, value };
                    let one =
                        element.string("a string in quotes").and_then(|text| read(&element, text));
                    values.extend(faults.absorb(one));
                }
            }
            DeValue::String(_) if self.text.is_assignment() => {
                let parts = self.string(LIST)?.split(',').map(str::trim);
                for part in parts.filter(|part| !part.is_empty()) {
                    values.extend(faults.absorb(read(self, part)));
                }
            }
            _ => return Err(self.wrong(LIST)),
        }
        faults.or(values.into_iter().collect())
    }

    /// Reads an array of port numbers.
    pub(super) fn ports(&self) -> Result<Vec<u16>, Error> {
        let DeValue::Array(elements) = self.value.get_ref() else {
            return Err(self.wrong("a list of ports, such as [443]"));
        };
        let port = |value| {
            let port = ConfigEntry { text: self.text, key: self.key, value }
                .integer(1, u16::MAX.into())?;
            Ok(u16::try_from(port).unwrap_or(u16::MAX))
        };
        elements.iter().map(port).collect()
    }

    /// Reads an array of strings.
    pub(super) fn strings(&self) -> Result<Vec<String>, Error> {
        self.each(|_, text| Ok(text.to_owned()))
    }

    /// Reads an array of addresses.
    pub(super) fn addresses(&self) -> Result<Vec<SocketAddr>, Error> {
        self.each(|entry, text| entry.address(text))
    }

    /// Reads an array of addresses that can be dialled.
    pub(super) fn dialled_addresses(&self) -> Result<Vec<SocketAddr>, Error> {
        self.each(|entry, text| {
            let address = entry.address(text)?;
            if address.port() != 0 && !address.ip().is_unspecified() {
                return Ok(address);
            }
            let key = entry.name().to_owned();
            Err(entry.fault(Problem::NotDiallable { key, found: text.to_owned() }))
        })
    }

    /// Reads an address, or "none".
    pub(super) fn address_or_none(&self) -> Result<Option<SocketAddr>, Error> {
        match self.string("an address in quotes, or \"none\"")? {
            "none" => Ok(None),
            text => self.address(text).map(Some),
        }
    }

    fn address(&self, text: &str) -> Result<SocketAddr, Error> {
        address::read(text).ok_or_else(|| {
            self.fault(Problem::NotAddress { key: self.name().to_owned(), found: text.to_owned() })
        })
    }

    /// Reads the key itself as a node id.
    pub(super) fn key_node_id(&self) -> Result<NodeId, Error> {
        node_id_of(self.name()).map_err(|problem| self.key_fault(problem))
    }

    /// Reads a path, or "none". A relative path in a file starts at the folder of the file.
    pub(super) fn file_or_none(&self) -> Result<Option<PathBuf>, Error> {
        let expected = "a path in quotes, or \"none\"";
        match self.string(expected)? {
            "none" => Ok(None),
            "" => Err(self.wrong(expected)),
            // Errors, logs and settings show paths, so a secret must not become one.
            text if CONTENT_MARKS.iter().any(|mark| text.contains(mark)) => {
                let found = "text that may be a secret: write it to a file, and set the path";
                Err(self.mismatch(expected, found.to_owned()))
            }
            text => {
                let path = self.text.folder().unwrap_or_else(|| Path::new("")).join(text);
                // Messages show the path without `/./`.
                Ok(Some(path.components().collect()))
            }
        }
    }
}

/// Parses a node id from an array.
pub(super) fn node_id(entry: &ConfigEntry<'_>, text: &str) -> Result<NodeId, Error> {
    node_id_of(text).map_err(|problem| entry.fault(problem))
}

fn node_id_of(text: &str) -> Result<NodeId, Problem> {
    text.parse()
        .map_err(|source: InvalidNodeId| Problem::NotNodeId { found: text.to_owned(), source })
}

/// Parses a seed from an array.
pub(super) fn seed(entry: &ConfigEntry<'_>, text: &str) -> Result<Seed, Error> {
    // The error of the parser quotes the text.
    text.parse().map_err(|source| match may_be_secret(entry.name(), text) {
        true => entry.mismatch("hosts with ports, optionally after \"<node id>@\"", HIDDEN.into()),
        false => entry.fault(Problem::NotSeed { source }),
    })
}

/// Parses a pin from an array.
pub(super) fn pin(entry: &ConfigEntry<'_>, text: &str) -> Result<SpkiPin, Error> {
    text.parse().map_err(|_invalid| entry.fault(Problem::NotPin { found: text.to_owned() }))
}

/// Stores a value that was parsed.
pub(super) fn set<T>(target: &mut T, value: Result<T, Error>) -> Result<(), Error> {
    *target = value?;
    Ok(())
}
