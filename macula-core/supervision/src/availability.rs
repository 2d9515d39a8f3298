//! Availability of a child, as senders see it.

/// Availability of a child for messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Availability {
    /// Not started yet.
    #[doc(alias = "NotStarted")]
    Unborn,
    /// Running.
    Up,
    /// Not running, and about to be restarted.
    Restarting,
    /// Not running, until a request starts it.
    Down,
    /// Not running, and no longer listed.
    Gone,
}

impl Availability {
    /// Returns the state as the end of a sentence that begins with "the actor".
    pub(super) const fn state(self) -> &'static str {
        match self {
            Self::Unborn => "has not started yet",
            Self::Up => "is running",
            Self::Restarting => "is restarting",
            Self::Down => "has ended, and only a request to its supervisor starts it again",
            Self::Gone => "has ended, and is not started again",
        }
    }
}
