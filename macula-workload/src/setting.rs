//! Values of the configuration with their sources, as operators see them.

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
