//! Methods of release 0.1.0 that others have replaced.

use std::sync::Arc;

use crate::actor::{RaftNodeStatus, RaftSlot};
use crate::bootstrap::RaftCounters;
use crate::types::MemberId;
use crate::{ConsensusNode, ProposeError, ReplicatedState};

#[doc(hidden)]
impl<R: ReplicatedState> ConsensusNode<R> {
    #[deprecated(note = "renamed to `is_healthy`")]
    pub fn is_in_touch(&self) -> bool {
        self.is_healthy()
    }

    #[deprecated(note = "renamed to `read_index`")]
    pub async fn read_point(&self) -> Result<(), ProposeError> {
        self.read_index().await
    }
}

impl<R> RaftSlot<R> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `status`")]
    pub fn standing(&self) -> Arc<RaftNodeStatus<R>> {
        self.status()
    }
}

impl MemberId {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `incarnation`")]
    pub const fn life(&self) -> u64 {
        self.incarnation()
    }
}

impl RaftCounters {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `next_incarnation`")]
    pub fn life(&self) -> u64 {
        self.next_incarnation()
    }
}
