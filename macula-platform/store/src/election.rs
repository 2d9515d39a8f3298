//! Elections: at most one node leads at a time, and its fencing token proves that to all others.
//!
//! An election is a key of the [key-value store](crate::kv), `macula/election/NAME`. A candidate
//! leads if it creates the key, on condition that the key does not exist, and with its own lease.
//! The revision at which the key was created is the *fencing token*: the cluster has agreed on it,
//! and it only grows. When the key is deleted, the candidates that watch it try to create it, each
//! after a short random delay. The first one succeeds. No queue is kept. etcd's elections work the
//! same way; here the holder also has a deadline of its own.
//!
//! [`Elections`] is a node's interface to all of this. [`campaign`](Elections::campaign) returns a
//! [`Candidacy`], which receives [`Event`]s. [`observe`](Elections::observe) reports the leader.
//! [`resign`](Elections::resign) asks the leader to step down. A
//! [`Singleton`](crate::singleton::Singleton) is a child that runs on the node that leads.
//!
//! ```text
//! Elections -> CandidacyState <- driver (proto) -> Kv, a watch on the key
//!                    |
//!                    v
//!                Candidacy -> Elected(Leadership), Deposed, Elected, ...
//! ```
//!
//! # Why two nodes never lead at the same time
//!
//! 1. Only the node that created the key leads, and the key can be created again only after its
//!    deletion. The key is [bound to its lease](crate::kv::limits::CLAIMS), so no client can delete
//!    it. It is deleted with the lease: when the holder revokes that, or when it expires. Other nodes
//!    may not revoke the lease, unless the realm is one of an early build of 0.1.0 or the access rules allow it
//!    (`macula.lease.change`). Voters and nodes with the role `operator` may. If one of them revokes the
//!    lease, another node can lead before the holder notices. [`resign`](Elections::resign) avoids that.
//! 2. A lease does not expire before its TTL has passed since the holder *sent* the last
//!    acknowledged keep-alive. That holds by any voter's clock, if no two clocks differ by more
//!    than a [tenth](macula_platform_raft::DRIFT) over that time. See the [rule of
//!    leases](crate::kv::lease_timers). The holder leads for a tenth less, by its own clock, counted from
//!    the same moment and not from the response. So its last action has a tenth of the TTL to
//!    complete.
//! 3. [`Leadership::check`] compares the deadline with the clock at each call. So a process that
//!    was suspended finds itself deposed, whichever of its parts runs first. The first caller after
//!    the deadline ends the leadership for all: a later response does not revive it.
//! 4. The holder revokes its lease early, so that others need not wait, only after each clone of
//!    the [`Leadership`] was dropped. Then no code on the node acts under it.
//!
//! [`Candidacy::next`] creates its event from the state at the time of the call: no `Elected` waits
//! in a queue and becomes outdated. For a message to an actor, the same is true of the
//! [`Leadership`] in it.
//!
//! # Limits of this guarantee
//!
//! Time passes between a check and the action that follows. It may be long, because a process is
//! suspended, a disk is slow or a packet is in flight. The clock of a suspended machine also stops.
//! No lease protects against that. So an action that must never happen twice needs a fence at its
//! target. In the key-value store that is [`Kv::guarded`](crate::kv::Kv::guarded). Elsewhere it is
//! a [`Fence`](fence::Fence), which rejects each token that is lower than one it has seen.

pub mod actor;
#[cfg(test)]
pub mod bug;
mod campaign;
mod candidacy;
mod client;
mod config;
mod driver;
mod error;
pub mod fence;
mod leadership;
pub mod limits;
#[doc(hidden)]
pub mod metrics;
mod name;
pub mod observation;
pub mod proto;

pub use campaign::ActorCampaign;
pub use candidacy::{Candidacy, Event};
pub use client::{CandidateParts, Elections};
pub use config::Options;
pub use error::Error;
pub use leadership::{FencingToken, LeaderDeposed, Leadership, LossReason, Replaced};
pub(crate) use name::resignation;

#[cfg(test)]
pub(crate) mod tests;
