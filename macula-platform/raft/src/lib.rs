//! Consensus: a replicated log, and the state that results from it.
//!
//! The protocol is Raft (Ongaro and Ousterhout, *In Search of an Understandable Consensus
//! Algorithm*, 2014), implemented by openraft. Only this crate uses openraft, and it adds what
//! version 0.9 lacks:
//!
//! - A member is a node and the [incarnation](types::MemberId) of its log. A node that has lost its
//!   files is another member, which has promised nothing.
//! - Acknowledged data is [on disk](media), with a checksum on each row. Damage is reported, and
//!   never mistaken for an earlier state.
//! - An [`election_timer`] decides when a member starts an election, after a pre-vote.
//! - A member [leads](ConsensusNode::leads) only while a quorum has acknowledged it within the lease.
//!   [Reads](ConsensusNode::read_index) wait until a quorum acknowledges it once more, and many share one
//!   round. A [lease](ConsensusNode::lease_until) ends sooner at the leader than at the voters that
//!   granted it.
//! - A leader can transfer leadership [to another voter](ConsensusNode::transfer), which need not wait for
//!   the lease.
//! - A leader steps down if no majority responds, or if its disk hangs.
//! - Timeouts follow the round trips to the other members.
//! - Unreachable members are tried again after a delay. Snapshots are sent in
//!   [chunks](snapshots::CHUNK_LEN_MAX), each with its own timeout.
//!
//! A member answers only members of its cluster. A voter whose files were restored first asks the others
//! what it may have promised.
//!
//! Log entries are bytes; a [`ReplicatedState`] state gives them their meaning. Members communicate
//! through the port [`Call`](macula_core::network::RequestClient), which authenticates the sender.
//!
//! ```text
//! propose -> openraft -> log -> disk (one commit for all that waits)
//!               |  \-> network -> Call -> service of another member
//!               v
//!            machine -> state, snapshots
//! ```

// Design decisions: `macula-platform/raft/DESIGN.md`.

/// Returns true if a test has planted this bug: `planted!(self.bug(), bug::RaftDefect::TrustsCopies)`.
///
/// Only test builds contain the bugs and their types.
macro_rules! planted {
    ($found:expr, $bug:path) => {{
        #[cfg(any(test, feature = "harness"))]
        let planted = $found == Some($bug);
        #[cfg(not(any(test, feature = "harness")))]
        let planted = false;
        planted
    }};
}

pub mod actor;
mod admission;
pub mod bootstrap;
#[cfg(any(test, feature = "harness"))]
pub(crate) mod bug;
mod command;
mod commit_interest;
mod commit_notice;
mod compaction;
mod compat;
mod config;
mod election;
mod error;
mod frames;
mod generations;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
mod lag;
mod legacy;
mod log;
mod machine;
mod member;
mod meter;
#[doc(hidden)]
pub mod metrics;
mod network;
mod pace;
mod restored;
mod runtime;
mod service;
pub mod snapshots;
mod stalls;
pub mod timer;
pub mod types;
mod volume;
#[doc(hidden)]
pub mod wire;

pub use config::Config;
pub use election::election_timer;
pub use election::leader_lease::{DRIFT, minus_drift};
pub use error::{ConsensusStartError, ProposeError};
pub use machine::ReplicatedState;
pub use macula_platform_storage::{checksummed, media};
pub use member::{ClusterMembers, ConsensusNode, ConsensusNodeParts, Proposal};
pub use pace::{round_trips, transfer_time};
pub use restored::RestoreRisk;
pub use volume::{VolumeLimit, VolumePressure};

/// Returns true if a folder has the log of a voter.
pub fn has_log(folder: &std::path::Path) -> bool {
    let names = log::names(&media::Folder(folder.to_owned()));
    names.is_ok_and(|names| !names.is_empty())
}

#[cfg(test)]
mod tests;
