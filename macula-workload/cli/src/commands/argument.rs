//! Values on the command line, in a file, or on standard input.
//!
//! A command reads standard input only where its help says so, because the input may belong to a `while read` loop
//! around the command. If the input seems to be meant for the command, a note says that it is not read.

use std::io::{IsTerminal as _, Seek as _};

use anyhow::{Context as _, anyhow};
use macula_core::text;
use macula_workload::admin::ExactValue;
use serde_json::Value;
use zeroize::Zeroizing;

use super::{CommandFailure, input_bytes, print_stderr};
use crate::os::END_OF_INPUT;
use crate::os::process::{stdin_file, stdin_pipe_may_have_data};

/// Argument that stands for standard input.
pub(super) const STDIN: &str = "-";

/// Reads an argument that is JSON: the text itself, `-` for standard input, or `@FILE`.
pub(super) fn json(argument: &str) -> Result<Value, CommandFailure> {
    if argument == STDIN {
        return parse("standard input", &stdin_text(text::FILE_LEN_MAX)?, "");
    }
    if let Some(path) = argument.strip_prefix('@') {
        let read = text::read(path.as_ref()).with_context(|| format!("cannot read {path:?}"));
        return parse(path, &read.map_err(CommandFailure::Usage)?, "");
    }

    note_unread_beside(argument, "write - in place of the JSON");
    let argument = text::unmarked(argument);
    let hint = if std::fs::metadata(argument).is_ok_and(|found| found.is_file()) {
        format!(". To read the file, write @{argument}")
    } else if argument.starts_with(char::is_alphabetic) {
        format!(". A text needs quotes: '\"{argument}\"'")
    } else if argument.starts_with(['{', '[']) && !argument.contains('"') {
        // Windows PowerShell removes double quotes even inside single ones.
        ". If your shell has removed the quotes, put the JSON in a file and pass '@FILE'".to_owned()
    } else {
        String::new()
    };
    parse("the argument", argument, &hint)
}

/// As [`json`], with `null` for a missing argument.
pub(super) fn json_or_null(argument: Option<&str>) -> Result<Value, CommandFailure> {
    if argument.is_none() {
        note_unread("the argument is null. Add - to read the input");
    }
    argument.map_or(Ok(Value::Null), json)
}

/// Reads all of standard input as a text file, at most `max` bytes.
pub(super) fn stdin_text(max: usize) -> Result<Zeroizing<String>, CommandFailure> {
    if std::io::stdin().is_terminal() {
        print_stderr(&format!("enter the input, and end with {END_OF_INPUT}:"));
    }
    text::decode(&input_bytes(max)?).context("standard input").map_err(CommandFailure::Usage)
}

/// Reports redirected input of a command that uses a default for a missing argument.
pub(super) fn note_unread(advice: &str) {
    if stdin_pipe_may_have_data() || unread_offset().is_some() {
        print_stderr(&format!(
            "note: standard input is not read: {advice}. </dev/null omits this note."
        ));
    }
}

/// Reports redirected input of a command that has its value, unless the input may be that of a loop.
pub(super) fn note_unread_beside(value: &str, advice: &str) {
    if value == STDIN { note_unread(advice) } else { note_unread_file(advice) }
}

/// Reports a file that is redirected to this command alone. A loop has read the first line of its file.
pub(super) fn note_unread_file(advice: &str) {
    if unread_offset() == Some(0) {
        note_unread(advice);
    }
}

/// Returns the position in standard input, if that is a file with more to read.
fn unread_offset() -> Option<u64> {
    let mut file = stdin_file()?;
    let len = file.metadata().ok()?.len();
    file.stream_position().ok().filter(|offset| *offset < len)
}

fn parse(source: &str, json: &str, hint: &str) -> Result<Value, CommandFailure> {
    let usage = |reason: String| CommandFailure::Usage(anyhow!(reason));
    if json.trim().is_empty() {
        return Err(usage(format!("{source} is empty, and JSON is expected")));
    }
    ExactValue::check_text(json.as_bytes()).map_err(usage)?;
    serde_json::from_str(json)
        .map_err(|error| usage(format!("{source} is not valid JSON: {error}{hint}")))
}
