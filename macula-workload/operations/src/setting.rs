//! Values of the configuration with their sources, as operators see them.

use macula_core::path::Path;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

/// The value of a key that is set.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Setting {
    /// The value.
    pub value: Value,
    /// Source location of the value: a line of a file, a variable or an option.
    pub source: String,
}

/// Returns a key as TOML: in quotes, if it has other characters than bare keys.
pub fn quoted(key: &str) -> String {
    let is_bare = key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_bare { key.to_owned() } else { format!("{key:?}") }
}

/// Returns the full path of the section of a supervision path in the configuration.
pub fn section_path(path: &Path) -> String {
    // The text of the root is `root`, and its string is empty.
    let text = path.to_string();
    format!("supervision.{}", quoted(&text))
}
