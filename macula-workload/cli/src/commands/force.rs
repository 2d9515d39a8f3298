//! The option `--force` of commands that a node checks against the state that they lead to.

use macula_workload::admin::{ExtendedRequest, Request};
use serde_json::Value;

use super::CommandFailure;
use super::ask::{TargetArgs, ask, socket, unanswered};
use super::follow::is_unknown_request;

/// Option of the commands that may cost the quorum.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct ForceArgs {
    /// Continue even if the key-value store loses its quorum, or a drained node gets a vote or the leadership.
    #[arg(long)]
    force: bool,
}

impl ForceArgs {
    /// Sends a request, which the node does not check if it is forced.
    pub(super) fn ask(self, whom: &TargetArgs, request: &Request) -> Result<Value, CommandFailure> {
        if !self.force {
            return ask(whom, request);
        }
        match (ExtendedRequest::Forced { request: request.clone() }).exchange(&socket(whom)?, &[]) {
            // A node of release 0.1.0 checks nothing itself.
            Err(error) if is_unknown_request(&error) => ask(whom, request),
            response => Ok(response.map_err(unanswered)?.0),
        }
    }
}
