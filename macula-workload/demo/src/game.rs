//! Names, failures and mailboxes of the actors in the lobby.

use std::time::Duration;

use macula_workload::supervision::{Mailbox, WhileRestarting};
use ractor::ActorProcessingErr;

/// Names of the players.
pub(super) const PLAYERS: [&str; 4] = ["ada", "bob", "eve", "dan"];

/// Names of the rooms.
pub(super) const ROOMS: [&str; 2] = ["red", "blue"];

/// Failure that an actor produces on request.
#[derive(Debug, Clone, Copy)]
pub(super) enum InjectedFailure {
    Panic,
    Error,
    Hang,
}

#[derive(Debug, thiserror::Error)]
#[error("lost the connection to the game server")]
struct Disconnected(#[source] std::io::Error);

pub(super) const INJECTED_PANIC: &str = "divided a prize among zero players";

/// Fails in the given way.
#[expect(clippy::panic, reason = "the demo shows what a panic does")]
pub(super) async fn fail(failure: InjectedFailure) -> Result<(), ActorProcessingErr> {
    match failure {
        InjectedFailure::Panic => panic!("{INJECTED_PANIC}"),
        InjectedFailure::Error => {
            let cause = std::io::Error::new(std::io::ErrorKind::ConnectionReset, "reset by peer");
            Err(Disconnected(cause).into())
        }
        InjectedFailure::Hang => std::future::pending().await,
    }
}

/// Returns a mailbox whose calls wait up to a second for a restart.
pub(super) fn waiting_mailbox() -> Mailbox {
    Mailbox { absence: WhileRestarting::Wait(Duration::from_secs(1)), ..Mailbox::default() }
}
