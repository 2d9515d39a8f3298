//! Quoting of arguments in commands that hints propose.

use std::path::{Path, is_separator};

use macula_core::escape;

/// Quotes a text as one argument.
pub(super) fn quote(text: &str) -> String {
    if !text.chars().any(escape::is_hidden) {
        return format!("'{}'", text.replace('\'', "'\\''"));
    }
    let escaped = text.chars().map(|character| match character {
        '\'' | '\\' => format!("\\{character}"),
        _ if escape::is_hidden(character) => {
            character.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect()
        }
        _ => character.to_string(),
    });
    let escaped: String = escaped.collect();
    format!("$'{escaped}'")
}

/// Returns a path as one argument, with quotes only if a shell needs them.
pub(super) fn quote_path(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = |c: char| c.is_alphanumeric() || is_separator(c) || "_-.,:+@".contains(c);
    if text.chars().all(is_plain) { text.into_owned() } else { quote(&text) }
}
