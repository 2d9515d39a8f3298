//! Events of a supervision tree, for people, logs and tools.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::path::Path;

use super::exit::ExitReason;
use super::policy::{ChildKind, Restart};
use super::proto::{LifecycleChange, ReportContext};

/// Reason for dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeadLetterReason {
    /// The actor was too slow: its full mailbox dropped the oldest message, or a call could not be answered in time.
    Overflow,
    /// The actor ended before it handled the messages.
    Ended,
}

/// Event in a supervision tree.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Time of the event, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Path of the actor.
    pub path: Path,
    /// Incarnation of the actor. 0 for events of the supervisor itself, and for dead letters.
    pub incarnation: u64,
    /// Kind and details of the event.
    #[doc(alias = "kind")]
    pub what: TreeEventKind,
}

/// Kind of an event, with its details.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TreeEventKind {
    /// Lifecycle change of an actor.
    #[doc(alias = "lifecycle")]
    Life(LifecycleChange),
    /// Crash report of a child.
    Report(CrashReport),
    /// Messages that were not handled.
    DeadLetters {
        /// Number of messages.
        count: u64,
        /// Reason for the loss.
        reason: DeadLetterReason,
    },
}

/// Crash report of a child: OTP's supervisor report, in one structured form.
///
/// Its texts are bounded: a reason's by [`REASON_LEN_MAX`](super::exit::REASON_LEN_MAX), a path's
/// by the depth of the tree. [`Observer::message_variant`](crate::Observer::message_variant) names the message that the
/// child was handling.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CrashReport {
    /// The supervisor that reports.
    pub supervisor: Path,
    /// The situation.
    pub context: ReportContext,
    /// Exit reason of the child.
    pub reason: ExitReason,
    /// Child that the report is about.
    pub offender: Offender,
}

/// Child that a crash report is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offender {
    /// Path of the child.
    pub path: Path,
    /// Kind of the child.
    pub kind: ChildKind,
    /// Restart policy of the child.
    pub restart: Restart,
    /// Incarnation of the child.
    pub incarnation: u64,
    /// Number of restarts.
    pub restarts: u64,
}

impl Display for CrashReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { supervisor, context, reason, offender } = self;
        let Offender { path, incarnation, restarts, .. } = offender;
        write!(
            f,
            "supervisor {supervisor}: {context}: {path} (incarnation {incarnation}, restarted \
             {restarts} times): {reason}"
        )
    }
}
