//! Events of the membership.

use macula_core::identity::NodeId;

/// Kind of a member's departure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DepartureKind {
    /// Failure: the member does not respond, or has restarted without announcing its departure.
    Crashed,
    /// Departure that the member has announced.
    Left,
}

/// Change of a member.
///
/// For one node, [`Joined`](Self::Joined) or [`Returned`](Self::Returned) alternate with
/// [`Gone`](Self::Gone); the others occur only in between. This also holds after a restart of the
/// membership, which continues with the previous members. A new incarnation that follows one which
/// was not seen to end causes two events: gone, and returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Event {
    /// A node that was not remembered is a member.
    Joined {
        /// New member.
        node: NodeId,
        /// Incarnation of the member.
        life: u64,
    },
    /// Change of a member's addresses, role or certificate.
    Updated {
        /// Changed member.
        node: NodeId,
        /// Incarnation of the member.
        life: u64,
    },
    /// Suspicion that a member has failed.
    Suspected {
        /// Suspected member.
        node: NodeId,
        /// Incarnation of the member.
        life: u64,
    },
    /// Refutation of a suspicion.
    Cleared {
        /// Member that is no longer suspected.
        node: NodeId,
        /// Incarnation of the member.
        life: u64,
    },
    /// Departure of a member.
    Gone {
        /// Departed member.
        node: NodeId,
        /// Incarnation that has ended.
        life: u64,
        /// Kind of the departure.
        how: DepartureKind,
    },
    /// A node that was gone is a member again.
    Returned {
        /// Returned member.
        node: NodeId,
        /// Incarnation of the member; the old one if it had not really departed.
        life: u64,
    },
}

/// Creates an event from its kind, the node, its incarnation, and for a departure the kind of that.
macro_rules! event {
    ($kind:ident, $node:expr, $incarnation:expr $(, $how:expr)?) => {
        $crate::membership::Event::$kind { node: $node, life: $incarnation $(, how: $how)? }
    };
}
pub(super) use event;

impl Event {
    /// Returns the node that the event is about.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        match self {
            Self::Joined { node, .. }
            | Self::Updated { node, .. }
            | Self::Suspected { node, .. }
            | Self::Cleared { node, .. }
            | Self::Gone { node, .. }
            | Self::Returned { node, .. } => *node,
        }
    }
}
