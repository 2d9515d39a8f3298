//! Exit reasons of actors, as types and not as texts.

use std::error::Error;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::path::ChildId;

/// Maximum length of a text in an exit reason, in bytes. The rest is cut.
pub const REASON_LEN_MAX: usize = 4096;

/// Maximum number of causes that are kept of an error.
pub const CAUSES_MAX: usize = 16;

/// Exit reason of an actor.
///
/// The type is itself an error, so that an actor can return the reason with which it ends: `return
/// Err(ExitReason::Shutdown.into())`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case", tag = "kind")]
#[non_exhaustive]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub enum ExitReason {
    /// Normal end of an actor that had nothing left to do.
    #[error("normal")]
    Normal,
    /// Stop on request.
    #[error("shutdown")]
    Shutdown,
    /// Stop on request or by choice, with further information.
    #[error("shutdown: {info}")]
    ShutdownWith {
        /// Further information.
        info: String,
    },
    /// Kill. The actor had no chance to clean up by itself.
    #[error("killed")]
    Killed,
    /// Panic in the start or in a handler.
    #[error("panic: {message}{}", At(.location.as_deref()))]
    Panic {
        /// The panic's message.
        message: String,
        /// `file:line:column`, where the panic hook could see it.
        location: Option<String>,
    },
    /// A handler returned an error.
    #[error("error: {message}{}", Causes(.causes))]
    Error {
        /// The error's message.
        message: String,
        /// Causes of the error, the nearest first.
        causes: Vec<String>,
    },
    /// A child could not be started, and its supervisor with it.
    #[error("child {child} failed to start: {reason}")]
    StartFailed {
        /// The child.
        child: ChildId,
        /// Reason of the failure.
        reason: Box<Self>,
    },
    /// Cancellation of the task from outside, as when the runtime ends.
    #[error("cancelled")]
    Cancelled,
    /// End of a supervisor that exceeded its restart intensity.
    #[error("meltdown: more than {intensity} restarts in {}", humantime::format_duration(*.period))]
    Meltdown {
        /// Number of allowed restarts.
        intensity: u32,
        /// Period of the intensity.
        period: Duration,
    },
    /// Kill of an actor that exceeded its liveness bound.
    #[error("hung: unresponsive for {}", humantime::format_duration(*.bound))]
    Hung {
        /// Liveness bound of the actor.
        bound: Duration,
    },
}

struct At<'a>(Option<&'a str>);

impl Display for At<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.map_or(Ok(()), |location| write!(f, " at {location}"))
    }
}

struct Causes<'a>(&'a [String]);

impl Display for Causes<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|cause| write!(f, ": {cause}"))
    }
}

impl ExitReason {
    /// Returns `true` for OTP's `normal`.
    #[must_use]
    pub const fn is_normal(&self) -> bool {
        matches!(self, Self::Normal)
    }

    /// Returns `true` for OTP's `shutdown` and `{shutdown, _}`. As in OTP, a supervisor that
    /// exceeded its restart intensity is included: it ended in good order, and its parent decides.
    #[must_use]
    pub const fn is_shutdown(&self) -> bool {
        matches!(self, Self::Shutdown | Self::ShutdownWith { .. } | Self::Meltdown { .. })
    }

    /// Returns `true` if a transient child is restarted after this reason.
    #[must_use]
    pub const fn is_abnormal(&self) -> bool {
        !self.is_normal() && !self.is_shutdown()
    }

    /// Returns a short name for the kind of reason: a label that has few values.
    #[doc(hidden)]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Normal => "normal",
            Self::Shutdown => "shutdown",
            Self::ShutdownWith { .. } => "shutdown_with",
            Self::Killed => "killed",
            Self::Panic { .. } => "panic",
            Self::Error { .. } => "error",
            Self::StartFailed { .. } => "start_failed",
            Self::Cancelled => "cancelled",
            Self::Meltdown { .. } => "meltdown",
            Self::Hung { .. } => "hung",
        }
    }

    /// Creates a shutdown with further information. The text is cut at [`REASON_LEN_MAX`].
    #[must_use]
    pub fn shutdown_with(info: impl Into<String>) -> Self {
        Self::ShutdownWith { info: truncate(info.into()) }
    }

    /// Creates the reason for a panic. Both texts are cut at [`REASON_LEN_MAX`].
    #[must_use]
    pub fn panic(message: impl Into<String>, location: Option<String>) -> Self {
        Self::Panic { message: truncate(message.into()), location: location.map(truncate) }
    }

    /// Creates the reason for an error without causes. The text is cut at [`REASON_LEN_MAX`].
    pub(crate) fn error(message: &str) -> Self {
        Self::Error { message: truncate(message.to_owned()), causes: Vec::new() }
    }

    /// Converts an error with all its causes. An error that is an exit reason is returned as it is.
    ///
    /// At most [`CAUSES_MAX`] causes are kept, each cut at [`REASON_LEN_MAX`].
    #[must_use]
    pub fn from_error(error: &(dyn Error + 'static)) -> Self {
        if let Some(reason) = error.downcast_ref::<Self>() {
            return reason.clone();
        }

        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        Self::Error {
            message: truncate(error.to_string()),
            causes: causes.take(CAUSES_MAX).map(|cause| truncate(cause.to_string())).collect(),
        }
    }

    /// Converts the text of ractor's `stop(Some(text))`.
    ///
    /// `shutdown` and `shutdown: info` are shutdowns, and `killed` is a kill. ractor's own texts
    /// for a drained and for a cancelled actor are recognized. Any other text is an error, because
    /// OTP counts every other term as abnormal.
    #[doc(hidden)]
    pub fn from_stop(text: Option<&str>) -> Self {
        match text {
            None | Some("Drained" | "normal") => Self::Normal,
            Some("shutdown") => Self::Shutdown,
            Some("killed") => Self::Killed,
            Some("actor_task_cancelled") => Self::Cancelled,
            Some(text) => text
                .strip_prefix("shutdown: ")
                .map_or_else(|| Self::error(text), Self::shutdown_with),
        }
    }
}

/// Error with which an actor's `pre_start` declines to run.
///
/// Such an actor is not failed but *ignored*, OTP's term for a child that is listed and not
/// running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the child declined the start")]
pub struct Ignore;

/// Exit reason with shared ownership.
pub(crate) type SharedReason = Arc<ExitReason>;

fn truncate(mut text: String) -> String {
    if text.len() > REASON_LEN_MAX {
        text.truncate(text.floor_char_boundary(REASON_LEN_MAX));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{ExitReason, REASON_LEN_MAX};
    use std::time::Duration;

    #[derive(Debug, thiserror::Error)]
    #[error("the disk is full")]
    struct Disk;

    #[derive(Debug, thiserror::Error)]
    #[error("could not save")]
    struct Save(#[source] Disk);

    #[test]
    fn exit_reason_includes_chain_of_error_causes() {
        let reason = ExitReason::from_error(&Save(Disk));
        assert_eq!(reason.to_string(), "error: could not save: the disk is full");
        assert!(reason.is_abnormal());
    }

    #[test]
    fn exit_reason_survives_conversion_to_boxed_error() {
        let boxed: Box<dyn std::error::Error + Send + Sync> =
            ExitReason::shutdown_with("bye").into();
        assert_eq!(ExitReason::from_error(&*boxed), ExitReason::shutdown_with("bye"));
    }

    #[test]
    fn exit_reason_truncates_text_at_character_boundary() {
        let ExitReason::Panic { message, .. } = ExitReason::panic("é".repeat(5000), None) else {
            panic!("not a panic");
        };
        assert!(message.len() <= REASON_LEN_MAX + '…'.len_utf8());
    }

    #[test]
    fn exit_reason_is_abnormal_as_in_otp() {
        let meltdown = ExitReason::Meltdown { intensity: 1, period: Duration::from_secs(5) };
        for calm in [ExitReason::Normal, ExitReason::Shutdown, meltdown] {
            assert!(!calm.is_abnormal(), "{calm}");
        }
        for rough in [ExitReason::Killed, ExitReason::Cancelled, ExitReason::panic("x", None)] {
            assert!(rough.is_abnormal(), "{rough}");
        }
    }

    #[test]
    fn exit_reason_parses_ractor_stop_text() {
        assert_eq!(ExitReason::from_stop(None), ExitReason::Normal);
        assert_eq!(
            ExitReason::from_stop(Some("shutdown: lunch")),
            ExitReason::shutdown_with("lunch")
        );
        assert!(ExitReason::from_stop(Some("boom")).is_abnormal());
    }
}
