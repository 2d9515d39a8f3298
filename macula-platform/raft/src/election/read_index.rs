//! Read index: concurrent reads share one confirmation of the leader by a quorum.

use std::sync::Arc;
use std::time::Duration;

use openraft::Raft;
use openraft::error::{CheckIsLeaderError, RaftError};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::leader_lease::LeaderLease;
use crate::error::ProposeError;
use crate::types::Types;

/// Timeout of a round. A longer round indicates a leader that no longer leads.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

type ReadIndexResult = Result<(), ProposeError>;

/// Confirms with a quorum that this member leads, for all waiting reads together. Clones share it.
#[derive(Clone)]
pub(crate) struct ReadIndexBatch {
    raft: Raft<Types>,
    acks: Arc<Mutex<LeaderLease>>,
    waiting: Arc<Mutex<ReadIndexQueue>>,
    /// Runtime of the member. The runtime of a caller may be blocked, and all reads wait for the same round.
    runtime: Handle,
}

#[derive(Default)]
struct ReadIndexQueue {
    /// Reads that have arrived since the last round began.
    next: Vec<oneshot::Sender<ReadIndexResult>>,
    is_running: bool,
    rounds: u64,
}

impl ReadIndexBatch {
    pub(crate) fn new(raft: Raft<Types>, acks: Arc<Mutex<LeaderLease>>) -> Self {
        Self { raft, acks, waiting: Arc::default(), runtime: Handle::current() }
    }

    /// Returns the number of rounds.
    pub(crate) fn rounds(&self) -> u64 {
        self.waiting.lock().rounds
    }

    /// Waits for a round that begins after this was called.
    pub(crate) async fn wait_for_round(&self) -> ReadIndexResult {
        let (respond, outcome) = oneshot::channel();
        let begins = {
            let mut waiting = self.waiting.lock();
            waiting.next.push(respond);
            !std::mem::replace(&mut waiting.is_running, true)
        };
        if begins {
            // A separate task ensures that a cancelled caller does not abandon the others.
            self.runtime.spawn(self.clone().run());
        }
        outcome.await.unwrap_or_else(|_ended| Err(ProposeError::failed("Raft has stopped")))
    }

    async fn run(self) {
        loop {
            let waiting = {
                let mut waiting = self.waiting.lock();
                if waiting.next.is_empty() {
                    waiting.is_running = false;
                    return;
                }
                waiting.rounds += 1;
                std::mem::take(&mut waiting.next)
            };
            let outcome = self.round().await;
            for respond in waiting {
                // The caller may have been cancelled.
                drop(respond.send(outcome.clone()));
            }
        }
    }

    async fn round(&self) -> ReadIndexResult {
        let vote = self.raft.server_metrics().borrow().vote;
        let round = tokio::time::timeout(ROUND_TIMEOUT, self.raft.ensure_linearizable());
        match round.await {
            Ok(Ok(_)) => {
                // The round counts only if the vote has not changed meanwhile.
                if self.raft.server_metrics().borrow().vote == vote {
                    self.acks.lock().on_caught_up(vote);
                }
                Ok(())
            }
            Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(other)))) => {
                Err(ProposeError::NotLeader { leader: other.leader_id })
            }
            Ok(Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))) | Err(_) => {
                Err(ProposeError::NotLeader { leader: None })
            }
            Ok(Err(error)) => Err(ProposeError::Failed(error.to_string())),
        }
    }
}
