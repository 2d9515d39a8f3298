//! Errors of a member.

use std::fmt::Display;

use macula_platform_storage::media::StoreError;
use openraft::EmptyNode;
use openraft::error::{ClientWriteError, RaftError};

use super::types::MemberId;

/// Reason why a member does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsensusStartError {
    /// Unreadable or damaged files. They are left as they are.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// openraft does not start.
    #[error("openraft did not start: {0}")]
    Raft(String),
}

/// Reason why a proposal was not committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// Member that does not lead. A proposal from the time when it did may still be committed.
    #[error("this member is not the leader; leader: {}", leader.map_or_else(|| "unknown".to_owned(), |leader| leader.to_string()))]
    NotLeader {
        /// Current leader, as far as is known.
        leader: Option<MemberId>,
    },
    /// Another change of the members is under way. Nothing was proposed.
    #[error("the membership cannot be changed now: {0}")]
    Membership(String),
    /// Failure of the member. The proposal may still be committed.
    #[error("the member has failed: {0}")]
    Failed(String),
}

impl ProposeError {
    pub(super) fn failed(error: impl Display) -> Self {
        Self::Failed(error.to_string())
    }

    /// Converts the error of a write in openraft.
    pub(super) fn of_write(
        error: RaftError<MemberId, ClientWriteError<MemberId, EmptyNode>>,
    ) -> Self {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(other)) => {
                Self::NotLeader { leader: other.leader_id }
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
                Self::Membership(error.to_string())
            }
            RaftError::Fatal(error) => Self::failed(error),
        }
    }
}
