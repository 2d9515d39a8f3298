//! Transfer of leadership to another voter.

use std::time::Duration;

use macula_core::features::Feature;

use super::election_timer;
use crate::config::{APPEND_ENTRIES, OPENRAFT_LEASE};
use crate::error::ProposeError;
use crate::machine::ReplicatedState;
use crate::member::ConsensusNode;
use crate::timer;
use crate::types::{LogId, MemberId, Vote};
use crate::wire::{RaftRequestBody, RaftResponse};

/// Timeout of a member's response that it starts an election, and delay before the request is
/// repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(50);

/// Maximum number of entries that the next leader may lack when this one stops proposing. A busy
/// leader has as many in transit to each follower.
const BEHIND_MAX: u64 = 2 * APPEND_ENTRIES;

/// Interval of checks whether the next leader is up to date and leads.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Minimum time that a candidate has to win, before it is requested to start another election in a
/// new term.
const ELECTION_TIMEOUT_MIN: Duration = Duration::from_millis(300);

/// Minimum time that the next leader has to take over, once this one begins the transfer.
const TAKEOVER_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Time in which the last request of this leader reaches the voters.
const LAST_REQUEST_DELAY: Duration = Duration::from_millis(10);

/// Guard that resumes the heartbeats of a leader.
struct PausedHeartbeats<'a, R: ReplicatedState>(&'a ConsensusNode<R>);

impl<R: ReplicatedState> Drop for PausedHeartbeats<'_, R> {
    fn drop(&mut self) {
        self.0.driver.handle(election_timer::Input::Quiet(false));
        *self.0.transfer_to.lock() = None;
    }
}

impl<R: ReplicatedState> ConsensusNode<R> {
    /// Transfers leadership to another voter, once that one responds and has nearly all entries.
    ///
    /// Proposals and reads are then refused while the voter receives the rest, and until it leads.
    /// Each phase takes at most two leases, or a second if that is longer, and four round trips. The other voter need not
    /// wait for the lease. So this member has no lease any more, even if the transfer fails and it
    /// continues to lead.
    ///
    /// # Errors
    ///
    /// [`ProposeError::NotLeader`] if this member does not lead, or another one leads at the end.
    /// [`ProposeError::Membership`] if the other member does not vote, or does not become leader in
    /// time. Also if it does not respond, or is far behind, for as long as `timeout`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the other voter may still become leader.
    pub async fn transfer(&self, to: MemberId, timeout: Duration) -> Result<(), ProposeError> {
        let (vote, leader) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow();
            (metrics.vote, metrics.current_leader)
        };
        if leader != Some(self.id()) {
            return Err(ProposeError::NotLeader { leader });
        }
        if to == self.id() {
            return Ok(());
        }
        if !self.members().voters.contains(&to) {
            return Err(ProposeError::Membership(format!("{to} is not a voter")));
        }

        self.wait_for_successor(to, vote, timeout).await?;

        // The successor does not wait for the lease, so reads must not rely on it from here on.
        self.network.acks.lock().revoke(vote);
        *self.transfer_to.lock() = Some(to);
        let _paused = PausedHeartbeats(self);
        self.hand_over(to, vote).await
    }

    /// Waits until a voter has responded to a new request, and is not far behind.
    async fn wait_for_successor(
        &self,
        to: MemberId,
        vote: Vote,
        timeout: Duration,
    ) -> Result<(), ProposeError> {
        let ended = |_| ProposeError::failed("Raft has stopped");
        let began = self.now();
        let until = timer::now() + timeout;
        loop {
            if self.vote() != vote {
                return Err(ProposeError::NotLeader { leader: self.leader() });
            }

            let acked_at = self.network.acks.lock().last_acked_at(vote, to);
            let responds = acked_at.is_some_and(|sent_at| sent_at >= began);
            let behind = self.lag_of(to);
            if responds && behind <= BEHIND_MAX {
                return Ok(());
            }

            if timer::now() >= until {
                let reason = match responds {
                    true => format!("{to} is {behind} entries behind"),
                    false => format!("{to} does not respond"),
                };
                return Err(ProposeError::Membership(reason));
            }

            self.raft.trigger().heartbeat().await.map_err(ended)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until another voter has all entries, pauses the heartbeats, and requests the voter to
    /// start an election. The others should vote for it before their own election timeouts end.
    async fn hand_over(&self, to: MemberId, vote: Vote) -> Result<(), ProposeError> {
        let round_trips = self.network.round_trips(self.members().voters);
        let timeout = TAKEOVER_TIMEOUT_MIN.max(self.network.lease * 2) + round_trips * 2;

        let mut until = timer::now() + timeout;
        let mut is_paused = false;
        let mut metrics = self.raft.server_metrics();
        let election_delay = self.election_delay();
        let election_timeout = ELECTION_TIMEOUT_MIN.max(election_delay) + round_trips;
        // No request is due before the heartbeats are paused.
        let mut request_at = until;

        while timer::now() < until {
            let (vote_now, leader) = {
                let metrics = metrics.borrow_and_update();
                (metrics.vote, metrics.current_leader)
            };
            match leader {
                Some(leader) if leader == to => return Ok(()),
                Some(leader) if leader != self.id() || vote_now != vote => {
                    return Err(ProposeError::NotLeader { leader: Some(leader) });
                }
                // The successor has all entries, and the second phase begins with a time limit of its own.
                Some(_) if !is_paused && self.lag_of(to) == 0 => {
                    is_paused = true;
                    self.driver.handle(election_timer::Input::Quiet(true));
                    request_at = timer::now() + election_delay;
                    until = timer::now() + timeout;
                }
                // Repeat the request after a lost election: a message may have been lost.
                _ if timer::now() >= request_at => {
                    let response = self
                        .network
                        .client_for(to)
                        .request(RaftRequestBody::TimeoutNow(vote), REQUEST_TIMEOUT)
                        .await;
                    let is_candidate = matches!(response, Ok(RaftResponse::TimeoutNow(true)));
                    let next = if is_candidate { election_timeout } else { REQUEST_TIMEOUT };
                    request_at = timer::now() + next;
                }
                _ => {}
            }

            let next = request_at.min(timer::now() + POLL_INTERVAL);
            if let Ok(Err(_ended)) = tokio::time::timeout_at(next.into(), metrics.changed()).await {
                return Err(ProposeError::failed("Raft has stopped"));
            }
        }
        Err(ProposeError::Membership(format!("{to} did not become leader in time")))
    }

    /// Returns the time from the last heartbeat until openraft grants votes on all voters.
    fn election_delay(&self) -> Duration {
        let is_fast = |voter| self.network.has_feature(voter, Feature::KvFastTransfer);
        // Release 0.1.0 gives openraft half of the lease.
        let openraft_lease = if self.members().voters.into_iter().all(is_fast) {
            OPENRAFT_LEASE
        } else {
            self.network.lease / 2
        };
        openraft_lease + LAST_REQUEST_DELAY
    }

    /// Returns the number of entries that a member lacks, compared with this leader.
    fn lag_of(&self, member: MemberId) -> u64 {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow();
        let theirs = metrics.replication.as_ref().and_then(|all| all.get(&member).copied());
        let count = |log: Option<LogId>| log.map_or(0, |log| log.index + 1);
        count(metrics.last_log).saturating_sub(count(theirs.flatten()))
    }
}
