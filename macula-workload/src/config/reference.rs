//! Reference and JSON schema of the configuration.

use serde_json::Value;

use super::keys::CONFIG;
use super::sections::Config;
use super::supervision::{child_keys, supervisor_keys};
use super::table::{WIDTH, comment};

/// The reference, with marks for generated text.
const TEMPLATE: &str = include_str!("reference.toml");

#[doc(hidden)]
impl Config {
    /// Returns the whole configuration as TOML: each key with its default, description and range.
    ///
    /// A node with this configuration runs exactly as a node without one.
    #[must_use]
    pub fn reference() -> String {
        let child_keys = comment(&child_keys().reference("", WIDTH - 2), WIDTH);
        TEMPLATE
            .replace("@KEYS@\n", &CONFIG.reference("", WIDTH))
            .replace("@SUPERVISOR_KEYS@\n", &supervisor_keys().reference("", WIDTH))
            .replace("@CHILD_KEYS@\n", &child_keys)
    }

    /// Returns the JSON schema of the configuration (draft 2020-12), for editors.
    #[must_use]
    pub fn schema() -> Value {
        let mut schema = CONFIG.to_schema();
        if let Some(fields) = schema.as_object_mut() {
            let draft = "https://json-schema.org/draft/2020-12/schema";
            fields.insert("$schema".to_owned(), draft.into());
            fields.insert("title".to_owned(), "Configuration of a Macula node".into());
        }
        schema
    }
}
