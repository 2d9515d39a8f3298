//! Escapes of characters that change how the text around them is shown.
//!
//! Names, values and errors come from other nodes and users. Control characters in them can move a
//! terminal's cursor or begin a false line. Bidirectional controls change the order of a line, and
//! invisible characters make two names look the same. Whatever shows or logs such text passes it through
//! this module first. Hints that propose a command quote its arguments here too.
//!
//! ```
//! use macula_core::escape;
//!
//! assert_eq!(escape::line("ada"), "ada");
//! assert_eq!(escape::line("a\u{1b}[2J\nb"), r"a\u{1b}[2J\nb");
//! assert_eq!(escape::lines("a\u{202e}\nb"), "a\\u{202e}\nb");
//! assert_eq!(escape::json("\"a\u{202e}\""), r#""a\u202e""#);
//! ```

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::path::{Path, is_separator};

/// Hidden characters beside the control characters: those with the Unicode properties
/// `Default_Ignorable_Code_Point` and `Bidi_Control`, separators of lines, and annotations.
const HIDDEN: [RangeInclusive<char>; 17] = [
    '\u{ad}'..='\u{ad}',
    '\u{34f}'..='\u{34f}',
    '\u{61c}'..='\u{61c}',
    '\u{115f}'..='\u{1160}',
    '\u{17b4}'..='\u{17b5}',
    '\u{180b}'..='\u{180f}',
    '\u{200b}'..='\u{200f}',
    '\u{2028}'..='\u{202e}',
    '\u{2060}'..='\u{206f}',
    '\u{3164}'..='\u{3164}',
    '\u{fe00}'..='\u{fe0f}',
    '\u{feff}'..='\u{feff}',
    '\u{ffa0}'..='\u{ffa0}',
    '\u{fff0}'..='\u{fffb}',
    '\u{1bca0}'..='\u{1bca3}',
    '\u{1d173}'..='\u{1d17a}',
    '\u{e0000}'..='\u{e0fff}',
];

/// Returns true for a control character, a bidirectional control, or a character without width.
#[must_use]
pub fn is_hidden(c: char) -> bool {
    c.is_control() || (!c.is_ascii() && HIDDEN.iter().any(|range| range.contains(&c)))
}

/// Escapes all hidden characters, so that the text has one line.
#[must_use]
pub fn line(text: &str) -> Cow<'_, str> {
    replace(text, is_hidden, |c, all| all.extend(c.escape_default()))
}

/// Escapes hidden characters other than line feeds and tabs.
#[must_use]
pub fn lines(text: &str) -> Cow<'_, str> {
    let is_escaped = |c| is_hidden(c) && !matches!(c, '\n' | '\t');
    replace(text, is_escaped, |c, all| all.extend(c.escape_default()))
}

/// Escapes the hidden characters in a JSON text that encoders leave as they are: those from U+007F on.
/// The text stays equivalent.
#[must_use]
pub fn json(text: &str) -> Cow<'_, str> {
    let is_escaped = |c| c >= '\u{7f}' && is_hidden(c);
    replace(text, is_escaped, |c, all| {
        for unit in c.encode_utf16(&mut [0; 2]) {
            all.push_str(&format!("\\u{unit:04x}"));
        }
    })
}

/// Cuts a text after at most `len_max` bytes, and appends the number of the bytes that are left out.
#[must_use]
pub fn truncated(text: &str, len_max: usize) -> Cow<'_, str> {
    match text.split_at(text.floor_char_boundary(len_max)) {
        (whole, "") => whole.into(),
        (kept, rest) => format!("{kept}... ({} more bytes)", rest.len()).into(),
    }
}

/// Quotes a text as one argument of a POSIX shell, for a command that a hint proposes.
#[must_use]
pub fn shell_argument(text: &str) -> String {
    if !text.contains(is_hidden) {
        return format!("'{}'", text.replace('\'', "'\\''"));
    }

    let is_escaped = |c| matches!(c, '\'' | '\\') || is_hidden(c);
    let escaped = replace(text, is_escaped, |c, all| match c {
        '\'' | '\\' => all.extend(['\\', c]),
        _ => all.extend(c.to_string().bytes().map(|byte| format!("\\x{byte:02x}"))),
    });
    format!("$'{escaped}'")
}

/// Returns a path as one such argument, with quotes only if a shell needs them.
#[must_use]
pub fn shell_path(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = |c: char| c.is_alphanumeric() || is_separator(c) || "_-.,:+@".contains(c);
    if text.chars().all(is_plain) { text.into_owned() } else { shell_argument(&text) }
}

fn replace(
    text: &str,
    is_escaped: impl Fn(char) -> bool,
    escape: impl Fn(char, &mut String),
) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return Cow::Borrowed(text);
    }

    let mut all = String::with_capacity(text.len() * 2);
    for c in text.chars() {
        if is_escaped(c) { escape(c, &mut all) } else { all.push(c) }
    }
    Cow::Owned(all)
}

#[cfg(test)]
mod tests {
    use super::{is_hidden, json, line, lines, shell_path};
    use proptest::prelude::*;

    #[test]
    fn escape_finds_control_bidirectional_and_invisible_characters() {
        let hidden = "\0\n\r\t\u{1b}\u{7f}\u{9b}\u{ad}\u{61c}\u{200b}\u{200f}\u{2028}\u{202e}\u{2066}\u{feff}\u{e0041}";
        assert!(hidden.chars().all(is_hidden));
        assert!(!"aZ ~\u{a0}äß語😀\u{301}".chars().any(is_hidden));
    }

    #[test]
    fn path_is_quoted_only_if_shell_needs_that() {
        let quoted =
            ["keys/node-1.key", "my $keys", "a'b", "a'\\\n"].map(|path| shell_path(path.as_ref()));
        assert_eq!(quoted, ["keys/node-1.key", "'my $keys'", r"'a'\''b'", r"$'a\'\\\x0a'"]);
    }

    proptest! {
        #[test]
        fn escaped_text_has_no_hidden_characters_and_json_keeps_its_value(text in any::<String>()) {
            prop_assert!(!line(&text).chars().any(is_hidden));
            prop_assert!(!lines(&text).replace(['\n', '\t'], "").chars().any(is_hidden));
            let written = serde_json::to_string(&text).unwrap();
            let written = json(&written);
            prop_assert!(!written.chars().any(is_hidden));
            prop_assert_eq!(serde_json::from_str::<String>(&written).unwrap(), text);
        }
    }
}
