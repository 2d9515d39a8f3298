//! Proposals of commands to a leader.

use std::time::Duration;

use bytes::Bytes;
use openraft::error::RaftError;
use openraft::raft::ClientWriteResult;
use tokio::sync::oneshot;

use super::ConsensusNode;
use crate::error::ProposeError;
use crate::machine::ReplicatedState;
use crate::metrics;
use crate::types::{Command, Types};

/// Command that openraft has received, or the reason why it has not.
#[derive(Debug)]
pub struct Proposal(Result<oneshot::Receiver<ClientWriteResult<Types>>, ProposeError>);

impl Proposal {
    /// Waits until the command is applied. Returns its index, and its result.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    pub async fn applied(self) -> Result<(u64, Bytes), ProposeError> {
        let written = async {
            let written =
                self.0?.await.map_err(|_closed| ProposeError::failed("Raft has stopped"))?;
            written.map_err(|error| ProposeError::of_write(RaftError::APIError(error)))
        };
        let written = written.await;

        let outcome = match &written {
            Ok(_) => "agreed",
            Err(ProposeError::NotLeader { .. }) => "not_leader",
            Err(ProposeError::Membership(_)) => "membership",
            Err(ProposeError::Failed(_)) => "failed",
        };
        ::metrics::counter!(metrics::PROPOSALS, "outcome" => outcome).increment(1);
        written.map(|written| (written.log_id.index, written.data))
    }
}

impl<R: ReplicatedState> ConsensusNode<R> {
    /// Commits a command, and applies it. Returns its index, and its result.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command may still be committed.
    pub async fn propose(&self, command: Bytes) -> Result<(u64, Bytes), ProposeError> {
        self.submit(command).await.applied().await
    }

    /// Passes a command to openraft, and does not wait for it. So many commands share a write and a request.
    pub async fn submit(&self, command: Bytes) -> Proposal {
        if let Err(error) = self.check_leadership().and_then(|()| self.check_disk()) {
            return Proposal(Err(error));
        }
        Proposal(self.raft.client_write_ff(Command(command)).await.map_err(ProposeError::failed))
    }

    /// Checks whether a proposal is possible now. This member must lead without a pending transfer,
    /// and a majority must have acknowledged it within `max_age`.
    ///
    /// # Errors
    ///
    /// [`ProposeError::NotLeader`]; [`ProposeError::Failed`] if its disk is full.
    pub fn may_propose(&self, max_age: Duration) -> Result<(), ProposeError> {
        self.check_disk()?;
        self.check_leadership()?;

        let leader = self.leader();
        if leader != Some(self.id()) {
            return Err(ProposeError::NotLeader { leader });
        }
        // A new leader has no acknowledgement yet.
        if !self.is_acknowledged(max_age) && self.network.acks.lock().has_acks(self.vote()) {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(())
    }
}
