//! Replica of a bucket on one node, as a sans-IO state machine.
//!
//! | module | responsibility |
//! |---|---|
//! | `api` | inputs, outputs and constructor arguments |
//! | `replica` | the state, and the dispatch of inputs and of messages |
//! | `membership`, `members` | hello messages, the member table, and members from before a restart |
//! | `member_reports` | what members report about others |
//! | `delta_sync`, `buffer` | delta push and acknowledgements |
//! | `anti_entropy` | two members find their differences, and exchange them |
//! | `gc` | causal stability, garbage collection, and members that missed one |
//! | `quorum`, `consistency` | writes and reads that wait for other members, or for the first data |
//! | `leave` | handover of the data, its adoption by another node, and leaving the bucket |
//! | `budgets` | limits for what other nodes make this one hold |
//! | `journal` | data that must be on disk before messages depend on it |
//! | `message`, `fragments` | encoding, and messages longer than a frame |
//!
//! All messages may be lost, duplicated and reordered. An input causes at most one output for each
//! member, in as many frames as a message has.

mod anti_entropy;
mod api;
mod budgets;
mod buffer;
mod consistency;
mod delta_sync;
mod fragments;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub mod fuzz;
mod gc;
mod journal;
mod leave;
mod member_reports;
mod members;
mod membership;
mod message;
mod peer;
mod quorum;
mod replica;

pub use api::{
    BucketWriteBatch, Checkpoint, Event, Input, KeyMutation, MemberEviction, Output,
    RememberedMembers, ReplicaParts, ReplicaStartError, SavedBucket, Skew, Stats,
};
pub(crate) use budgets::ReplicaBudgets;
pub use consistency::{CausalToken, ConsistencyLevel, UpdateFailure, UpdateOutcome};
pub use replica::Replica;
#[cfg(test)]
pub(crate) use replica::ReplicationDefect;

#[cfg(test)]
mod tests;
