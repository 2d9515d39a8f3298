//! The option `--force` of commands that a node checks against the state that they lead to.

use macula_workload::admin::AdminRequest;
use serde_json::Value;

use super::CommandFailure;
use super::client::{TargetArgs, is_unknown_request, request_failure, send, socket};

/// Option of the commands that may cost the quorum.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct ForceArgs {
    /// Continue even if the key-value store loses its quorum, or a drained node gets a vote or the leadership.
    #[arg(long)]
    pub(super) force: bool,
}

/// Sends a request that may have the field `force`.
pub(super) fn send_forced(
    target: &TargetArgs,
    request: AdminRequest,
) -> Result<Value, CommandFailure> {
    match request.send(&socket(target)?) {
        // A node of release 0.1.0 checks nothing itself.
        Err(error) if is_unknown_request(&error) => send(target, request.without("force")),
        response => response.map_err(|error| request_failure(target, error)),
    }
}
