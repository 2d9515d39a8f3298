//! `macula service`: actors that are served under a name, through a running node.

use std::time::Duration;

use macula_workload::admin::op;

use super::client::{TargetArgs, millis, send, within};
use super::{CommandFailure, argument, print_json};

#[derive(Debug, clap::Subcommand)]
pub(super) enum ServiceCommand {
    /// Send a request to a served actor on any node, and print the reply as JSON.
    #[command(after_help = "Example:\n  macula service call lobby Join '{\"player\": \"ada\"}'")]
    Call {
        /// Name under which the actor is served, as in `node.actor::<Lobby>("lobby")`.
        #[arg(value_name = "SERVICE")]
        service: String,
        /// Name of the request: the method in upper camel case, or the `NAME` of a `ServiceRequest`.
        #[arg(value_name = "REQUEST")]
        request: String,
        /// The request, as JSON. `-` reads standard input, and `@FILE` a file. A request without parameters needs none [default: null].
        #[arg(value_name = "JSON", allow_negative_numbers = true)]
        body: Option<String>,
        /// Time limit of the call: at most 50s.
        #[arg(long = "timeout", alias = "within", value_name = "DURATION", default_value = "5s", value_parser = within)]
        within: Duration,
        #[command(flatten)]
        target: TargetArgs,
    },
}

pub(super) fn run(command: ServiceCommand) -> Result<(), CommandFailure> {
    let ServiceCommand::Call { service, request, body, within, target } = command;
    let body = argument::json_or_null(body.as_deref())?;
    let call = op::ServiceCall { service, request, body, within_ms: millis(within) };
    Ok(print_json(&send(&target, call)?)?)
}
