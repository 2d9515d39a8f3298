//! Code that exists only for nodes of earlier releases, which refuse requests and fields that they do not know.

use std::path::Path;

use macula_workload::ErrorCode;
use macula_workload::admin::{AdminRequest, Error};
use serde_json::Value;

fn is_unknown_request(error: &Error) -> bool {
    matches!(error, Error::Wrong(reason) if reason.starts_with("invalid request: unknown "))
}

/// Replaces the refusal of an unknown request by an error that names the remedy.
pub(in crate::commands) fn explain(error: Error) -> Error {
    let message = "the node runs an earlier release, which does not know this command: upgrade the node, or ask another one";
    let unsupported = Error::Failed { code: ErrorCode::Unsupported, message: message.to_owned() };
    if is_unknown_request(&error) { unsupported } else { error }
}

/// Sends a request, and again without some optional fields if the node does not know them.
pub(super) fn send(
    socket: &Path,
    request: AdminRequest,
    optional: &[&str],
) -> Result<Value, Error> {
    match request.send(socket) {
        Err(error) if is_unknown_request(&error) => {
            optional.iter().fold(request, |request, field| request.without(field)).send(socket)
        }
        response => response,
    }
}

/// Follows a stream with ids and notices, or without them if the node does not know them.
pub(in crate::commands) fn follow(
    socket: &Path,
    request: &AdminRequest,
    last_event_id: Option<String>,
    on_item: &mut dyn FnMut(Value) -> bool,
) -> Result<(), Error> {
    match request.clone().with_notices(last_event_id).follow(socket, &mut *on_item) {
        Err(error) if is_unknown_request(&error) => request.follow(socket, on_item),
        followed => followed,
    }
}
