//! The default node, for commands without `--config`. Its first run creates its folder.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::realm::{CONFIGURATION, configuration_in};
use super::{CommandFailure, init};
use crate::os::process::state_folder;

/// Variable with the path of the folder.
const HOME: &str = "MACULA_HOME";

/// Returns the default folder: `MACULA_HOME`, else `macula` in the user's state directory, or
/// `None` if neither is set.
fn folder(variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let at = |name: &str| variable(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    at(HOME).or_else(|| state_folder(at).map(|state| state.join("macula")))
}

/// Returns the folder of the default node, which need not exist.
pub(super) fn default_folder() -> Option<PathBuf> {
    folder(|name| std::env::var_os(name))
}

/// Returns the configuration at a file or folder that the user has named, or else that of the default node.
///
/// # Errors
///
/// If none is named, and the default node has never run.
pub(super) fn configuration(named: Option<&Path>) -> Result<PathBuf, CommandFailure> {
    if let Some(path) = named {
        return Ok(configuration_in(path));
    }
    let none = "there is no default node: name a node with --config DIR, or start the default one with `macula run`";
    let path = default_folder().map(|folder| folder.join(CONFIGURATION));
    path.filter(|path| path.exists()).context(none).map_err(CommandFailure::Usage)
}

/// Returns the configuration of the default node, and true if it was created now. Returns `None` if
/// there is no default folder.
///
/// # Errors
///
/// If the folder cannot be created. Existing files are unchanged.
pub(super) fn open_or_create() -> Result<Option<(PathBuf, bool)>, CommandFailure> {
    let Some(folder) = default_folder() else {
        tracing::warn!(
            "there is no home folder, so this node gets a temporary identity and has no default folder: set {HOME}, or name a folder"
        );
        return Ok(None);
    };

    let configuration = folder.join(CONFIGURATION);
    let is_new = !configuration.exists();
    if is_new {
        init::create_founder(&folder, None).with_context(|| {
            format!("cannot create the folder of the default node (set {HOME} to another folder)")
        })?;
    }
    Ok(Some((configuration, is_new)))
}

#[cfg(test)]
mod tests {
    use super::folder;
    use std::collections::BTreeMap;
    use std::path::PathBuf;

    #[cfg(windows)]
    #[test]
    fn default_folder_is_in_local_app_data() {
        let variables = BTreeMap::from([("LOCALAPPDATA", "C:/data")]);
        let found = folder(|name| variables.get(name).map(Into::into));
        assert_eq!(found, Some(PathBuf::from("C:/data/macula")));
    }

    #[cfg(unix)]
    #[test]
    fn default_folder_is_taken_from_environment() {
        let at = |variables: &[(&str, &str)]| {
            let variables: BTreeMap<&str, &str> = variables.iter().copied().collect();
            folder(|name| variables.get(name).map(Into::into))
        };
        let path = |text: &str| Some(PathBuf::from(text));
        assert_eq!(at(&[]), None);
        assert_eq!(at(&[("HOME", "/h")]), path("/h/.local/state/macula"));
        assert_eq!(at(&[("HOME", "/h"), ("XDG_STATE_HOME", "/s")]), path("/s/macula"));
        assert_eq!(at(&[("HOME", "/h"), ("XDG_STATE_HOME", "s")]), path("/h/.local/state/macula"));
        assert_eq!(at(&[("HOME", "/h"), ("MACULA_HOME", "here")]), path("here"));
        assert_eq!(at(&[("HOME", ""), ("MACULA_HOME", "")]), None);
    }
}
