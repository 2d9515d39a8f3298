//! Requests to a running node through its admin socket, and access to the fields of responses.

pub(super) mod legacy;
mod lenient;

use std::fmt::Display;
use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use macula_workload::ErrorCode;
use macula_workload::admin::{self, AdminRequest, UnaryOperation, WITHIN_MAX};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::report::{details, table};
use super::{CommandFailure, escaped, home, load, positive_duration, print, print_json, typed};
pub(super) use lenient::read;
pub(super) use macula_workload::admin::op::fields::millis;

/// Target node of a request, and the output format.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct TargetArgs {
    /// Configuration of the node to ask, or its folder [default: the default node, which `macula run` starts].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Admin socket of the node [default: that of the configuration].
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Print one JSON object.
    #[arg(long)]
    pub(super) json: bool,
}

impl TargetArgs {
    /// Returns the path of the node's configuration.
    pub(super) fn configuration(&self) -> Result<PathBuf, CommandFailure> {
        home::configuration(self.config.as_deref())
    }
}

/// Parses the value of `--timeout`: the time for which the node waits for others.
pub(super) fn within(text: &str) -> anyhow::Result<Duration> {
    let span = positive_duration(text).map_err(anyhow::Error::msg)?;
    let max = humantime::format_duration(WITHIN_MAX);
    anyhow::ensure!(span <= WITHIN_MAX, "the duration must be at most {max}");
    Ok(span)
}

/// Response of a node: its typed fields, and its JSON, which also has the fields of later releases.
pub(super) struct Response<T> {
    pub(super) json: Value,
    fields: T,
}

impl<T> Deref for Response<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.fields
    }
}

impl<T: DeserializeOwned> Response<T> {
    pub(super) fn new(json: Value) -> Result<Self, CommandFailure> {
        Ok(Self { fields: read(&json)?, json })
    }

    /// As [`print_response`].
    pub(super) fn print(
        &self,
        target: &TargetArgs,
        text: impl FnOnce(&Self) -> String,
    ) -> Result<(), CommandFailure> {
        let shown = Self::new(escaped(&self.json))?;
        print_response(target, &self.json, |_json| text(&shown))
    }

    /// Prints the response, or fails with `failure`. The JSON is printed in both cases.
    pub(super) fn print_unless(
        &self,
        failure: Option<String>,
        target: &TargetArgs,
        text: impl FnOnce(&Self) -> String,
    ) -> Result<(), CommandFailure> {
        if target.json || failure.is_none() {
            self.print(target, text)?;
        }
        failure.map_or(Ok(()), |reason| Err(anyhow!(reason).into()))
    }

    /// Formats these fields, one a line. Those that the node has not sent are left out.
    pub(super) fn details(&self, fields: &[&str]) -> String {
        details(&self.json, fields)
    }

    /// Formats a list as a table with these columns.
    pub(super) fn table(&self, name: &str, columns: &[&str]) -> String {
        table(columns, list(&self.json, name))
    }
}

/// Fails with exit code 1 unless a condition holds.
pub(super) fn ensure(holds: bool, reason: impl Display) -> Result<(), CommandFailure> {
    if holds { Ok(()) } else { Err(anyhow!("{reason}").into()) }
}

/// As [`ensure`], for a wrong usage.
pub(super) fn ensure_usage(holds: bool, reason: impl Display) -> Result<(), CommandFailure> {
    if holds { Ok(()) } else { Err(CommandFailure::Usage(anyhow!("{reason}"))) }
}

/// Sends a request to the node, and returns its typed response.
pub(super) fn query<O: UnaryOperation<Response: DeserializeOwned>>(
    target: &TargetArgs,
    request: O,
) -> Result<Response<O::Response>, CommandFailure> {
    Response::new(send(target, request)?)
}

/// Sends a request to the node, and returns the JSON of its response.
pub(super) fn send(
    target: &TargetArgs,
    request: impl Into<AdminRequest>,
) -> Result<Value, CommandFailure> {
    send_untyped(target, &request.into())
}

/// Body of [`send`], which is compiled only once.
fn send_untyped(target: &TargetArgs, request: &AdminRequest) -> Result<Value, CommandFailure> {
    request.send(&socket(target)?).map_err(|error| request_failure(target, error))
}

/// Sends a request that nodes of release 0.1.0 do not know, and the bytes that follow it. Returns the response and the
/// bytes that follow that.
pub(super) fn exchange(
    target: &TargetArgs,
    request: impl Into<AdminRequest>,
    upload: &[u8],
) -> Result<(Value, Vec<u8>), CommandFailure> {
    let response = request.into().exchange(&socket(target)?, upload);
    response.map_err(|error| request_failure(target, legacy::explain(error)))
}

/// Sends a request with `optional` fields, which a node of an earlier release does not get.
pub(super) fn send_optional(
    target: &TargetArgs,
    request: AdminRequest,
    optional: &[&str],
) -> Result<Value, CommandFailure> {
    legacy::send(&socket(target)?, request, optional)
        .map_err(|error| request_failure(target, error))
}

/// Failure of a request of a command with `--json`.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct JsonFailure(admin::Error);

impl JsonFailure {
    /// Returns the object that the admin endpoint has for the same failure.
    pub(super) fn to_json(&self) -> Value {
        json!({ "error": self.0.to_string(), "code": self.0.code(), "may_have_run": self.0.may_have_run() })
    }
}

/// Returns the failure of a command whose response lacks the thing that it names.
pub(super) fn not_found(target: &TargetArgs, message: String) -> CommandFailure {
    request_failure(target, admin::Error::Failed { code: ErrorCode::NotFound, message })
}

/// Converts the error of a request. Invalid requests are wrong usage.
pub(super) fn request_failure(target: &TargetArgs, error: admin::Error) -> CommandFailure {
    let failure = if error.code() == ErrorCode::Invalid {
        CommandFailure::Usage
    } else {
        CommandFailure::Runtime
    };
    failure(if target.json { JsonFailure(error).into() } else { error.into() })
}

/// Returns the path of the node's admin socket.
pub(super) fn socket(target: &TargetArgs) -> Result<PathBuf, CommandFailure> {
    if let Some(socket) = &target.socket {
        return Ok(socket.clone());
    }
    let config = load(Some(&target.configuration()?), &[])?;
    let none = "the configuration has no admin socket: set admin.socket";
    config.admin_socket().context(none).map_err(CommandFailure::Usage)
}

/// Prints a response: as JSON, or as the text that `text` makes of it. `text` gets the response with all
/// hidden characters escaped, so that no string in it begins a line of its own.
pub(super) fn print_response(
    target: &TargetArgs,
    response: &Value,
    text: impl FnOnce(&Value) -> String,
) -> Result<(), CommandFailure> {
    if target.json {
        return Ok(print_json(response)?);
    }
    Ok(print(text(&escaped(response)).trim_end())?)
}

pub(super) fn list<'a>(response: &'a Value, name: &str) -> &'a [Value] {
    response.get(name).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Returns a field with user data: text, the JSON of a typed value, or else hexadecimal digits.
pub(super) fn text(item: &Value, name: &str) -> String {
    let field = |name: &str| item.get(name).and_then(Value::as_str);
    let typed = || match name {
        "value" => item.get(typed::JSON).map(Value::to_string),
        _ => None,
    };
    let hex = || field(&format!("{name}_hex")).map(str::to_owned);
    field(name).map(str::to_owned).or_else(typed).or_else(hex).unwrap_or_default()
}
