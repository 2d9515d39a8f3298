//! Output of the process: everything that the commands print passes through this module.
//!
//! Text may contain names, values and errors of other nodes. The module escapes characters that would change
//! the terminal ([`escape`]). Line breaks stay, because a command composes text of several lines. So a
//! command formats a copy of the response in which all strings are [`escaped`], and cannot print a false line.

use std::io::{ErrorKind, IsTerminal as _, Write as _};

use macula_core::escape;
use serde::Serialize;
use serde_json::{Map, Value};

/// Codes of [`AnsiStyle`](crate::term::AnsiStyle), after the escape character.
const STYLES: [&str; 6] = ["[0m", "[1m", "[2m", "[31m", "[32m", "[33m"];

/// Clears a terminal, with what has scrolled out of it, and goes to its first line.
const CLEAR: &str = "\x1b[H\x1b[2J\x1b[3J";

/// Error: the reader has closed standard output.
#[derive(Debug, thiserror::Error)]
#[error("standard output is closed")]
pub(crate) struct StdoutClosed;

/// Prints lines of text.
///
/// # Errors
///
/// If the write fails. The error of a closed standard output ends the command, and is no failure.
pub fn print(text: &str) -> anyhow::Result<()> {
    print_bytes(format!("{}\n", escape::lines(text)).as_bytes())
}

/// Prints lines of text with the codes of [`AnsiStyle`](crate::term::AnsiStyle).
///
/// # Errors
///
/// As [`print()`].
pub fn print_styled(text: &str) -> anyhow::Result<()> {
    let mut parts = text.split('\x1b');
    let mut line = escape::lines(parts.next().unwrap_or_default()).into_owned();
    for part in parts {
        let style = STYLES.iter().find_map(|style| Some((style, part.strip_prefix(style)?)));
        match style {
            Some((style, rest)) => {
                line.push_str(&format!("\x1b{style}{}", escape::lines(rest)));
            }
            None => line.push_str(&escape::lines(&format!("\x1b{part}"))),
        }
    }
    print_bytes(format!("{line}\n").as_bytes())
}

/// Prints a value as a line of JSON.
///
/// # Errors
///
/// As [`print()`], or if the value has no form in JSON.
pub fn print_json(value: &impl Serialize) -> anyhow::Result<()> {
    let text = serde_json::to_string(value)?;
    print_bytes(format!("{}\n", escape::json(&text)).as_bytes())
}

/// Prints bytes as they are. Only for data that the user wants unchanged: see [`is_raw`].
///
/// # Errors
///
/// As [`print()`].
pub fn print_bytes(bytes: &[u8]) -> anyhow::Result<()> {
    match write_out(bytes) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(StdoutClosed.into()),
        written => Ok(written?),
    }
}

/// Clears the terminal.
///
/// # Errors
///
/// As [`print()`].
pub fn clear() -> anyhow::Result<()> {
    print_bytes(CLEAR.as_bytes())
}

/// Returns true if a value is printed unchanged: with the flag `--raw`, or if standard output is no terminal.
pub fn is_raw(raw: bool) -> bool {
    raw || !is_terminal()
}

/// Prints a message on standard error. That may be closed, which is no failure.
pub fn print_stderr(text: &str) {
    drop(write_err(format!("{}\n", escape::lines(text)).as_bytes()));
}

/// Copies a value, with all hidden characters in its strings and names escaped.
pub fn escaped(value: &Value) -> Value {
    match value {
        Value::String(text) => escape::line(text).into(),
        Value::Array(all) => all.iter().map(escaped).collect(),
        Value::Object(fields) => {
            let fields = fields.iter();
            let fields = fields.map(|(name, value)| (escape::line(name).into(), escaped(value)));
            Value::Object(fields.collect::<Map<_, _>>())
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}

/// Returns true if standard output is a terminal.
pub fn is_terminal() -> bool {
    #[cfg(any(test, feature = "test-util"))]
    if let Some(is_terminal) = capture::is_terminal() {
        return is_terminal;
    }
    std::io::stdout().is_terminal()
}

fn write_out(bytes: &[u8]) -> std::io::Result<()> {
    #[cfg(any(test, feature = "test-util"))]
    if capture::take(bytes) {
        return Ok(());
    }
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush())
}

fn write_err(bytes: &[u8]) -> std::io::Result<()> {
    #[cfg(any(test, feature = "test-util"))]
    if capture::take(bytes) {
        return Ok(());
    }
    std::io::stderr().write_all(bytes)
}

/// Capture of the output of a test's thread.
#[cfg(any(test, feature = "test-util"))]
pub mod capture {
    use std::cell::RefCell;

    struct Capture {
        is_terminal: bool,
        bytes: Vec<u8>,
    }

    thread_local! {
        static CAPTURE: RefCell<Option<Capture>> = const { RefCell::new(None) };
    }

    /// Returns the standard input of a command whose output is captured: a transaction.
    pub(crate) fn input() -> Option<Vec<u8>> {
        is_terminal().map(|_is_terminal| b"\nget a\n".to_vec())
    }

    pub(super) fn is_terminal() -> Option<bool> {
        CAPTURE.with_borrow(|capture| capture.as_ref().map(|capture| capture.is_terminal))
    }

    pub(super) fn take(bytes: &[u8]) -> bool {
        CAPTURE.with_borrow_mut(|capture| {
            let Some(capture) = capture else { return false };
            capture.bytes.extend_from_slice(bytes);
            true
        })
    }

    /// Returns all that a command prints, on standard output and standard error.
    pub fn output_of(is_terminal: bool, command: impl FnOnce()) -> String {
        CAPTURE.set(Some(Capture { is_terminal, bytes: Vec::new() }));
        command();
        let bytes = CAPTURE.take().map(|capture| capture.bytes).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::{capture::output_of, print_styled};

    #[test]
    fn styled_text_keeps_known_styles_only() {
        let text = "\x1b[31mred\x1b[0m \x1b[2J \x1b]0;title\x07 end\x1b";
        let printed = output_of(true, || print_styled(text).unwrap());
        let expected = "\x1b[31mred\x1b[0m \\u{1b}[2J \\u{1b}]0;title\\u{7} end\\u{1b}\n";
        assert_eq!(printed, expected);
    }
}
