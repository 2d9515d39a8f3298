//! Methods and variants of release 0.1.0 that others have replaced.

use std::sync::Arc;

use crate::actor::{RaftNodeStatus, RaftSlot};
use crate::bootstrap::RaftCounters;
use crate::election::election_timer::{Input, Output};
use crate::types::MemberId;
use crate::{ConsensusNode, ProposeError, ReplicatedState};

impl<R: ReplicatedState> ConsensusNode<R> {
    macula_core::renamed! {
        fn is_in_touch(&self) -> bool = is_healthy;
        async fn read_point(&self) -> Result<(), ProposeError> = read_index;
    }
}

impl<R> RaftSlot<R> {
    macula_core::renamed! { fn standing(&self) -> Arc<RaftNodeStatus<R>> = status; }
}

impl MemberId {
    macula_core::renamed! { const fn life(&self) -> u64 = incarnation; }
}

impl RaftCounters {
    macula_core::renamed! { fn life(&self) -> u64 = next_incarnation; }
}

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "earlier names of variants")]
impl Input {
    #[deprecated(note = "renamed to `LeaderContact`")]
    pub const Heard: Self = Self::LeaderContact;
    #[deprecated(note = "renamed to `TransferRequested`")]
    pub const Hurry: Self = Self::TransferRequested;
}

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "earlier name of a variant")]
impl Output {
    #[deprecated(note = "renamed to `SendHeartbeats`")]
    pub const Beat: Self = Self::SendHeartbeats;
}
