//! The three layers: a file, the environment, and assignments from the command line.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::sync::Arc;

use macula_core::text::{decode, unmarked};
use toml::de::{DeTable, DeValue};

use super::error::{Diagnostic, Error, HIDDEN, Problem, SourceLocation, may_be_secret};
use super::keys::CONFIG;
use super::sections::Config;
use super::suggest::nearest;
use super::text::{ConfigSource, Text};

/// Name of the configuration in the folder of a node.
pub(crate) const FILE_NAME: &str = "macula.toml";

/// The largest file that is read, in bytes.
pub const FILE_LEN_MAX: u64 = 1024 * 1024;

/// Prefix of macula's variables.
const PREFIX: &str = "MACULA_";

/// Separator between a table and its key in the name of a variable.
const SEPARATOR: &str = "__";

/// The variable that holds assignments, as `--set` does.
const SET: &str = "MACULA_SET";

/// Variables with the prefix that are no configuration, such as the filter of the log.
const OTHERS: &[&str] = &[
    "MACULA_ENROL_TOKEN",
    "MACULA_HOME",
    "MACULA_LOG",
    "MACULA_LOG_FORMAT",
    "MACULA_REALM_PASSPHRASE",
    "MACULA_SEED",
];

impl Config {
    /// Reads the layers over the defaults: the file if there is one, then the environment, then
    /// the assignments, each a `key=value`.
    ///
    /// A variable of the environment is configuration if it begins with `MACULA_`, has a `__`, and is not
    /// empty. `MACULA_SET` holds assignments. All other variables are ignored.
    ///
    /// # Errors
    ///
    /// [`Error`] with all that is wrong in any layer.
    pub fn load(
        file: Option<&std::path::Path>,
        env: impl IntoIterator<Item = (String, String)>,
        sets: &[String],
    ) -> Result<Self, Error> {
        let mut config = Self::default();
        let mut faults = Error::none();

        if let Some(path) = file {
            faults.absorb(parse_file(&mut config, path));
        }
        faults.absorb(environment(&mut config, env));
        for set in sets {
            faults.absorb(flag(&mut config, set));
        }

        faults.or(())?;
        config.checked()
    }

    /// Reads the configuration of a node's folder, which `macula init` has made, and the variables of the
    /// environment.
    ///
    /// # Errors
    ///
    /// As [`load`](Self::load).
    pub fn open(folder: impl AsRef<std::path::Path>) -> Result<Self, Error> {
        Self::open_file(Some(&folder.as_ref().join(FILE_NAME)))
    }

    /// Reads a configuration file if there is one, and the variables of the environment.
    pub(crate) fn open_file(file: Option<&std::path::Path>) -> Result<Self, Error> {
        // Variables that are not text are no configuration.
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Self::load(file, variables, &[])
    }

    /// Reads a text as if it were a file of this name, over the defaults.
    ///
    /// # Errors
    ///
    /// [`Error`] with all that is wrong.
    pub fn parse(name: &str, text: &str) -> Result<Self, Error> {
        let mut config = Self::default();
        apply(&mut config, &Text::new(ConfigSource::File(name.into()), text))?;
        config.checked()
    }
}

/// Applies a file over the current values.
fn parse_file(config: &mut Config, path: &std::path::Path) -> Result<(), Error> {
    let name: Arc<str> = path.display().to_string().into();
    let whole =
        |problem| Diagnostic { place: SourceLocation::WholeFile(Arc::clone(&name)), problem };

    // Relative paths in the file start at the folder in `name`.
    if path.to_str().is_none() {
        let error = io::Error::other("the path is not valid UTF-8: rename the file or its folder");
        return Err(whole(Problem::Unreadable { error }).into());
    }

    let bytes = read(path).map_err(|error| whole(Problem::Unreadable { error }))?;
    if u64::try_from(bytes.len()).unwrap_or(u64::MAX) > FILE_LEN_MAX {
        return Err(whole(Problem::TooLarge { max: FILE_LEN_MAX }).into());
    }

    let Ok(body) = decode(&bytes) else {
        let good = unmarked(bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid()));
        let place = Text::new(ConfigSource::File(name), good).location(good.len());
        return Err(Diagnostic { place, problem: Problem::NotUtf8 }.into());
    };

    // UTF-16 without a mark is valid UTF-8, in which every other byte is zero. `>>` of Windows PowerShell appends such text.
    if let Some(at) = body.find('\0') {
        let place = Text::new(ConfigSource::File(name), &body).location(at);
        return Err(Diagnostic { place, problem: Problem::NotUtf8 }.into());
    }
    apply(config, &Text::new(ConfigSource::File(name), &body))
}

fn read(path: &std::path::Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Applies a text over the current values.
fn apply(config: &mut Config, text: &Text<'_>) -> Result<(), Error> {
    let table = text.parse()?;
    config.sources.add("", Some(&*CONFIG), text, table.get_ref());
    CONFIG.parse(config, text, table.get_ref()).map_err(|mut faults| {
        faults.sort();
        faults
    })
}

/// Applies the variables of single keys, sorted by name, and then the assignments in [`SET`].
///
/// A variable without [`SEPARATOR`] is not configuration: Kubernetes sets `MACULA_PORT` and others for a service
/// that is called `macula`. One that looks like a mistyped key is added to the warnings of the configuration.
pub(super) fn environment(
    config: &mut Config,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<(), Error> {
    let is_ours = |(name, value): &(String, String)| {
        name.starts_with(PREFIX) && !OTHERS.contains(&name.as_str()) && !value.trim().is_empty()
    };
    let (mut ours, ignored): (Vec<_>, Vec<_>) = variables
        .into_iter()
        .filter(is_ours)
        .partition(|(name, _)| name == SET || name.contains(SEPARATOR));
    config.warnings.extend(ignored.iter().filter_map(|(name, _)| mistyped(name)));

    ours.sort_by_cached_key(|(name, _)| (name == SET, name.clone()));
    let mut faults = Error::none();
    for (name, value) in ours {
        let result =
            if name == SET { sets(config, &value) } else { variable(config, &name, &value) };
        faults.absorb(result);
    }
    faults.or(())
}

/// Warns of an ignored variable whose name is near to that of a key, such as `MACULA_NODE_NAME`.
fn mistyped(name: &str) -> Option<String> {
    let key = name.strip_prefix(PREFIX)?;
    // Kubernetes sets MACULA_PORT, MACULA_PORT_7400_UDP_ADDR, MACULA_SERVICE_HOST and others of the kind.
    if key.ends_with("_SERVICE_HOST") || key.split('_').any(|word| word == "PORT") {
        return None;
    }

    let plain = |key: &str| key.trim_start_matches(PREFIX).replace(SEPARATOR, "_");
    let keys: Vec<(String, String)> =
        variables().into_iter().map(|(key, _)| (plain(&key), key)).collect();
    let near = nearest(key, keys.iter().map(|(plain, _)| plain.as_str()))?;
    let (_, key) = keys.iter().find(|(plain, _)| plain == near)?;
    Some(format!("the environment variable {name} is ignored: write {key} to set the key"))
}

fn variable(config: &mut Config, name: &str, value: &str) -> Result<(), Error> {
    let location = SourceLocation::Environment(name.into());
    let legal = variables();
    match legal.iter().find(|(legal, _)| legal == name) {
        Some((_, key)) => assign(config, key, value, location),
        None => {
            let near = nearest(name, legal.iter().map(|(legal, _)| legal.as_str()));
            // A path has signs that the name of a variable cannot have.
            let path = name.starts_with("MACULA_SUPERVISION").then_some(SET);
            let near = near.or(path).map(str::to_owned);
            let fixed = [SET].iter().chain(OTHERS).map(|&other| other.to_owned());
            let legal = legal.iter().map(|(legal, _)| legal.clone()).chain(fixed).collect();
            Err(Diagnostic { place: location, problem: Problem::UnknownVariable { legal, near } }
                .into())
        }
    }
}

/// Returns the variables that set a single key, with their keys.
fn variables() -> Vec<(String, String)> {
    let name = |key: &str| format!("{PREFIX}{}", key.replace('.', SEPARATOR).to_uppercase());
    CONFIG.paths().into_iter().map(|key| (name(&key), key)).collect()
}

fn sets(config: &mut Config, value: &str) -> Result<(), Error> {
    let mut faults = Error::none();
    for part in split_unquoted(value, ';') {
        if !part.trim().is_empty() {
            faults.absorb(set(config, part.trim(), |key| SourceLocation::Set(key.into())));
        }
    }
    faults.or(())
}

/// Applies one assignment from the command line.
pub(super) fn flag(config: &mut Config, text: &str) -> Result<(), Error> {
    set(config, text.trim(), |key| SourceLocation::Flag(key.into()))
}

fn set(
    config: &mut Config,
    text: &str,
    location: impl Fn(&str) -> SourceLocation,
) -> Result<(), Error> {
    let key = split_unquoted(text, '=').first().copied().unwrap_or_default();
    let value = text.get(key.len() + 1..);
    let key = key.trim();

    // The key is valid if TOML accepts it on a line of its own.
    let alone = format!("{key} = 0");
    let is_key = !key.contains(['\n', '\r'])
        && DeTable::parse(&alone).is_ok_and(|table| !table.get_ref().is_empty());

    match value {
        Some(value) if is_key => assign(config, key, value, location(key)),
        _ => {
            // Another separator may stand for the `=`.
            let (key, value) = text.split_once([' ', ':']).unwrap_or(("", text));
            let place = location(if may_be_secret(key, value) { HIDDEN } else { text });
            Err(Diagnostic { place, problem: Problem::NotAssignment }.into())
        }
    }
}

/// Sets `key` to `value`. A value that is not TOML, and does not begin like it, is a string.
fn assign(
    config: &mut Config,
    key: &str,
    value: &str,
    location: SourceLocation,
) -> Result<(), Error> {
    let value = value.trim();
    // An address of IPv6 begins like an array.
    let is_address_list = value.split(',').all(|part| part.trim().parse::<SocketAddr>().is_ok());
    let looks_like_toml = value.starts_with(['"', '\'', '[', '{']) || DeValue::parse(value).is_ok();

    let body = if looks_like_toml && !is_address_list {
        format!("{key} = {value}")
    } else {
        format!("{key} = {}", toml::Value::String(value.to_owned()))
    };
    apply(config, &Text::new(ConfigSource::Assignment(location), &body))
}

/// Splits a text at the separators outside of quotes.
fn split_unquoted(text: &str, separator: char) -> Vec<&str> {
    let mut quote = None;
    let mut escaped = false;
    let split = |c: char| {
        let after_escape = std::mem::take(&mut escaped);
        match quote {
            Some('"') if c == '\\' => escaped = !after_escape,
            Some(open) if c == open && !after_escape => quote = None,
            Some(_) => {}
            None if c == '"' || c == '\'' => quote = Some(c),
            None => return c == separator,
        }
        false
    };
    text.split(split).collect()
}

#[cfg(test)]
mod tests {
    use super::split_unquoted;

    #[test]
    fn separators_in_quotes_are_ignored() {
        assert_eq!(split_unquoted("a=1;b=2", ';'), ["a=1", "b=2"]);
        assert_eq!(split_unquoted(r#"a="x;\";y";b='\';c"#, ';'), [r#"a="x;\";y""#, r"b='\'", "c"]);
        assert_eq!(split_unquoted("", ';'), [""]);
    }
}
