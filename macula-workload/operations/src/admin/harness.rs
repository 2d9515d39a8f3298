//! Admin requests without a socket, for the tests of other crates.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test may panic")]

use serde_json::{Value, json};

use super::context::NodeContext;
use super::dispatch::{AdminCall, ParsedRequest};
use super::operation::OperationEntry;
use super::scope::Grant;

/// Handles a request with all rights, and returns its response.
///
/// # Errors
///
/// The failure as JSON.
///
/// # Panics
///
/// If the command is unknown or opens a stream, or the fields do not fit it.
pub async fn ask(node: &NodeContext, command: &str, fields: Value) -> Result<Value, Value> {
    let entry = OperationEntry::find(command).unwrap();
    let ParsedRequest::Single(request) = (entry.parse)(fields).unwrap() else {
        panic!("the operation is a stream")
    };

    let mut call = AdminCall {
        node,
        entry,
        client: "test".to_owned(),
        grant: &Grant::All,
        upload: None,
        download: None,
    };
    let response = request.respond(&mut call).await.map_err(|failure| json!(failure))?;
    Ok(response.json)
}
