//! State machine of one candidacy, without I/O: when to claim the key, how long to lead, when to
//! revoke the lease.
//!
//! ```text
//! idle -> waiting -> granting -> claiming -> leading -> yielding -> waiting, or idle
//!            ^___________|__________|
//! ```
//!
//! Each request has one response in bounded time, with the number of the request. If the request is
//! no longer in flight, the machine undoes what the response reports. The leadership's deadline
//! counts from the time when the last acknowledged keep-alive was *sent*. It lies a tenth of the
//! TTL before the end of the lease. So the holder's rule of [leases](crate::kv::lease_timers) holds, with
//! some time left to stop.
//!
//! # Invariants
//!
//! - `Elected` and `Deposed` alternate, and `Extended` comes only between them.
//! - The deadline is checked before each input, so a late response never revives a leadership.
//! - The lease of a leadership is revoked only after `Released`, when no code acts under its token any more.
//! - The revision of the key's known state only grows, until another cluster replaces this one.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_platform_raft::DRIFT;

use super::leadership::{FencingToken, LossReason, Replaced};
use crate::kv::command::{LeaseId, Revision};

/// Number of keep-alives per TTL.
const KEEP_ALIVES: u32 = 6;

/// Maximum number of keep-alives in flight: those of two thirds of a TTL.
const KEEP_ALIVES_MAX: u32 = 4;

/// Fraction of the TTL that limits the random delay before a free key is claimed.
pub(super) const JITTER_DIVISOR: u32 = 32;

/// Fraction of the TTL that passes before a retry.
pub(super) const RETRY_DIVISOR: u32 = 16;

/// Configuration of the state machine.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// The TTL of the lease.
    pub ttl: Duration,
    /// Planted bug.
    #[cfg(test)]
    pub bug: Option<super::bug::ElectionDefect>,
}

/// Holder of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder {
    /// Revision at which the key was created.
    pub token: FencingToken,
    /// True if an operator has asked the holder to resign.
    pub is_asked: bool,
}

/// Result of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimOutcome {
    /// The candidate has created the key with its lease, at this token.
    Won(FencingToken),
    /// Another candidate holds the key, as of a revision.
    Lost(Revision, Holder),
    /// The claim was not applied, and never will be.
    Refused,
    /// The claim may have been applied.
    Unknown,
}

/// Result of a keep-alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseKeepAliveOutcome {
    /// The lease lasts at least for its TTL from the time of the request.
    Alive,
    /// The lease no longer exists.
    Gone,
    /// The request had no response.
    Unknown,
}

/// Input of the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Input {
    /// Start to campaign.
    Campaign,
    /// Stop to campaign.
    Resign,
    /// End the leadership under this token, and leave the next turn to others.
    StepDown(FencingToken),
    /// State of the key since a revision.
    Seen(Revision, Option<Holder>),
    /// Result of [`Output::Grant`].
    Granted {
        /// Number of the request.
        serial: u64,
        /// Granted lease; `None` if the request failed.
        lease: Option<LeaseId>,
    },
    /// Result of [`Output::Claim`].
    Claimed {
        /// Number of the request.
        serial: u64,
        /// Lease of the claim.
        lease: LeaseId,
        /// Result of the claim.
        outcome: ClaimOutcome,
    },
    /// Result of [`Output::KeepAlive`].
    Renewed {
        /// Lease of the request.
        lease: LeaseId,
        /// Time of the request.
        sent_at: Instant,
        /// Result of the keep-alive.
        outcome: LeaseKeepAliveOutcome,
    },
    /// Another cluster has replaced the previous one, and knows none of its leases.
    Replaced(Replaced),
    /// The deadline of the leadership under this token has passed, as one of its users noticed.
    Lapsed(FencingToken),
    /// Drop of the last clone of the leadership under this token.
    Released(FencingToken),
}

/// Output of the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// Request a lease.
    Grant {
        /// Number of the request.
        serial: u64,
    },
    /// Create the key with this lease, if it does not exist.
    Claim {
        /// Number of the request.
        serial: u64,
        /// Lease of the claim.
        lease: LeaseId,
    },
    /// Keep the lease alive.
    KeepAlive {
        /// Lease to renew.
        lease: LeaseId,
        /// Time of the request.
        sent_at: Instant,
    },
    /// Revoke the lease.
    Release(LeaseId),
    /// The candidate leads, until a deadline.
    Elected {
        /// Token of the leadership.
        token: FencingToken,
        /// Deadline, unless it is extended.
        until: Instant,
    },
    /// The leadership has a later deadline.
    Extended {
        /// Token of the leadership.
        token: FencingToken,
        /// Deadline, unless it is extended.
        until: Instant,
    },
    /// The candidate no longer leads.
    Deposed {
        /// Token of the leadership.
        token: FencingToken,
        /// Reason of the loss.
        why: LossReason,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The key is free, and it is this candidate's turn to claim it.
    Turn,
    /// Retries the claim, or abandons it.
    Retry,
    /// Ends the leadership; or, if clones of it remain, the wait for them, because the lease has
    /// expired.
    Expiry,
    /// Renews the lease.
    KeepAlive,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ActiveLease {
    token: FencingToken,
    lease: LeaseId,
    until: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The candidate does not campaign.
    Idle,
    /// The candidate waits until the key is free, and then for its turn.
    Waiting,
    /// A lease was requested at `sent_at`.
    Granting { sent_at: Instant },
    /// The key is being created, with the lease that was requested at `sent_at`.
    Claiming { lease: LeaseId, sent_at: Instant },
    /// The candidate leads, and renews its lease.
    Leading(ActiveLease),
    /// The leadership has ended. Its lease stays until the last clone is dropped, or until it expires.
    Yielding(ActiveLease),
}

/// Lease that a candidate held when its driver was interrupted. The next driver revokes it, so that no node has to wait for
/// its expiry.
#[derive(Debug, Clone, Copy)]
pub(super) struct AbandonedLease(State);

/// State of the election's key at a revision.
#[derive(Debug, Clone, Copy)]
struct SeenElectionKey {
    revision: Revision,
    /// `None` if the key does not exist.
    holder: Option<Holder>,
}

/// State machine of one candidacy.
#[derive(Debug)]
pub struct ElectionCandidate {
    config: Config,
    random: SeededRng,
    state: State,
    /// Newest known state of the key.
    seen: Option<SeenElectionKey>,
    /// Number of the last request.
    serial: u64,
    keep_alives_in_flight: u32,
    /// Time until which other candidates have their turn.
    defers_until: Option<Instant>,
    leaves: bool,
    /// Lease of a replaced cluster. The new cluster may have granted the same number to another
    /// holder.
    lost: Option<LeaseId>,
    deadlines: TimerQueue<Timer>,
    out: VecDeque<Output>,
}

impl ElectionCandidate {
    /// Creates a candidate that does not campaign yet.
    #[must_use]
    pub const fn new(config: Config, random: SeededRng) -> Self {
        Self {
            config,
            random,
            state: State::Idle,
            seen: None,
            serial: 0,
            keep_alives_in_flight: 0,
            defers_until: None,
            leaves: false,
            lost: None,
            deadlines: TimerQueue::new(),
            out: VecDeque::new(),
        }
    }

    /// Returns the lease that has to be revoked if this machine gets no further input.
    pub(super) fn abandon(&self) -> Option<AbandonedLease> {
        let (State::Claiming { lease, .. }
        | State::Leading(ActiveLease { lease, .. })
        | State::Yielding(ActiveLease { lease, .. })) = self.state
        else {
            return None;
        };
        (self.lost != Some(lease)).then_some(AbandonedLease(self.state))
    }

    /// Takes over the lease of an earlier machine, before the first input.
    ///
    /// The earlier leadership has ended with its driver. As after any other end, the lease is revoked only after `Released`.
    pub(super) fn take_over(&mut self, now: Instant, AbandonedLease(state): AbandonedLease) {
        match state {
            State::Claiming { lease, .. } => self.release(lease),
            State::Leading(tenure) | State::Yielding(tenure) => self.begin_yielding(now, tenure),
            State::Idle | State::Waiting | State::Granting { .. } => {}
        }
    }

    /// Returns whether the candidate does not campaign and holds nothing.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.state == State::Idle
    }

    /// Returns the token of the current leadership.
    #[must_use]
    pub const fn leads(&self) -> Option<FencingToken> {
        match self.state {
            State::Leading(tenure) => Some(tenure.token),
            _ => None,
        }
    }

    /// Returns the deadline of a leadership whose acknowledged request was sent at `sent_at`.
    fn until(&self, sent_at: Instant) -> Instant {
        sent_at + (self.config.ttl - self.config.ttl / DRIFT)
    }

    fn random_delay(&mut self, span: Duration) -> Duration {
        let micros = u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.random.gen_range(micros + 1))
    }

    /// Waits until the key is free, and then for a random delay. After a resignation, others have their turn first.
    fn wait(&mut self, now: Instant, at_least: Duration) {
        self.deadlines.clear_all();
        if self.leaves {
            self.state = State::Idle;
            return;
        }

        self.state = State::Waiting;
        let is_key_free = self.seen.is_some_and(|seen| seen.holder.is_none());
        if !is_key_free {
            return;
        }
        let turn = now + at_least + self.random_delay(self.config.ttl / JITTER_DIVISOR);
        let turn = self.defers_until.map_or(turn, |deferred| turn.max(deferred));
        self.deadlines.set(Timer::Turn, turn);
    }

    fn wait_for_retry(&mut self, now: Instant) {
        self.wait(now, self.config.ttl / RETRY_DIVISOR);
    }

    fn release(&mut self, lease: LeaseId) {
        if self.lost != Some(lease) {
            self.out.push_back(Output::Release(lease));
        }
    }

    fn give_up(&mut self, now: Instant, lease: LeaseId) {
        self.release(lease);
        self.wait_for_retry(now);
    }

    fn request(&mut self, output: impl FnOnce(u64) -> Output) {
        self.serial += 1;
        self.out.push_back(output(self.serial));
    }

    /// Records a state of the key, and returns true, if it is newer than the known one.
    fn record_seen(&mut self, revision: Revision, holder: Option<Holder>) -> bool {
        let is_newer = self.seen.is_none_or(|seen| seen.revision < revision);
        if is_newer {
            self.seen = Some(SeenElectionKey { revision, holder });
        }
        is_newer
    }

    fn on_seen(&mut self, now: Instant, revision: Revision, holder: Option<Holder>) {
        if !self.record_seen(revision, holder) {
            return;
        }

        match self.state {
            State::Waiting => self.wait(now, Duration::ZERO),
            State::Leading(tenure) => match holder {
                Some(holder) if holder.token == tenure.token => {
                    if holder.is_asked {
                        self.depose(now, tenure, LossReason::Asked);
                    }
                }
                Some(_) | None if revision > tenure.token.0 => {
                    self.depose(now, tenure, LossReason::Lost);
                }
                Some(_) | None => {}
            },
            State::Idle | State::Granting { .. } | State::Claiming { .. } | State::Yielding(_) => {}
        }
    }

    fn on_granted(&mut self, now: Instant, serial: u64, lease: Option<LeaseId>) {
        match (self.state, lease) {
            (State::Granting { sent_at }, Some(lease)) if serial == self.serial => {
                if now >= self.until(sent_at) {
                    return self.give_up(now, lease);
                }
                self.state = State::Claiming { lease, sent_at };
                self.request(|serial| Output::Claim { serial, lease });
            }
            (State::Granting { .. }, None) if serial == self.serial => self.wait_for_retry(now),
            // The request was abandoned, so its lease is not needed.
            (_, Some(lease)) => self.out.push_back(Output::Release(lease)),
            (_, None) => {}
        }
    }

    fn on_claimed(&mut self, now: Instant, serial: u64, lease: LeaseId, outcome: ClaimOutcome) {
        let State::Claiming { lease: claimed, sent_at } = self.state else { return };
        // The lease of an abandoned claim is revoked already.
        if serial != self.serial || lease != claimed {
            return;
        }

        let until = self.until(sent_at);
        match outcome {
            ClaimOutcome::Won(token) if now < until => {
                // The watch may have overtaken this response, and shown that the key is gone again.
                let is_lost = self.seen.is_some_and(|seen| {
                    seen.revision > token.0
                        && seen.holder.is_none_or(|holder| holder.token != token)
                });
                if is_lost {
                    return self.give_up(now, lease);
                }
                self.lead(now, ActiveLease { token, lease, until });
            }
            ClaimOutcome::Lost(revision, holder) => {
                self.out.push_back(Output::Release(lease));
                self.record_seen(revision, Some(holder));
                self.wait_for_retry(now);
            }
            // The claim may have created the key, so it is repeated with the same lease.
            ClaimOutcome::Unknown if now < until => {
                let retry_at = now + self.config.ttl / RETRY_DIVISOR;
                self.deadlines.set(Timer::Retry, retry_at.min(until));
            }
            ClaimOutcome::Won(_) | ClaimOutcome::Refused | ClaimOutcome::Unknown => {
                self.give_up(now, lease);
            }
        }
    }

    fn lead(&mut self, now: Instant, tenure: ActiveLease) {
        let ActiveLease { token, until, .. } = tenure;
        self.state = State::Leading(tenure);
        self.keep_alives_in_flight = 0;
        self.deadlines.clear_all();
        self.deadlines.set(Timer::Expiry, until);
        self.deadlines.set(Timer::KeepAlive, now);

        self.record_seen(token.0, Some(Holder { token, is_asked: false }));
        self.out.push_back(Output::Elected { token, until });

        // A request to resign may have overtaken the response to the claim, and is not reported again.
        let holder = self.seen.and_then(|seen| seen.holder);
        if holder.is_some_and(|holder| holder.is_asked) {
            self.depose(now, tenure, LossReason::Asked);
        }
    }

    fn on_renewed(
        &mut self,
        now: Instant,
        lease: LeaseId,
        sent_at: Instant,
        outcome: LeaseKeepAliveOutcome,
    ) {
        let State::Leading(mut tenure) = self.state else { return };
        if tenure.lease != lease {
            return;
        }

        self.keep_alives_in_flight = self.keep_alives_in_flight.saturating_sub(1);
        let sent_at = if planted!(self.config.bug, super::bug::ElectionDefect::CountsFromResponse) {
            now
        } else {
            sent_at
        };

        match outcome {
            LeaseKeepAliveOutcome::Alive if self.until(sent_at) > tenure.until => {
                tenure.until = self.until(sent_at);
                self.state = State::Leading(tenure);
                self.deadlines.set(Timer::Expiry, tenure.until);
                let ActiveLease { token, until, .. } = tenure;
                self.out.push_back(Output::Extended { token, until });
            }
            LeaseKeepAliveOutcome::Gone => self.depose(now, tenure, LossReason::Lost),
            LeaseKeepAliveOutcome::Alive | LeaseKeepAliveOutcome::Unknown => {}
        }
    }

    fn depose(&mut self, now: Instant, tenure: ActiveLease, reason: LossReason) {
        self.out.push_back(Output::Deposed { token: tenure.token, why: reason });
        self.begin_yielding(now, tenure);

        if matches!(reason, LossReason::Asked | LossReason::Resigned) {
            self.defers_until = Some(now + self.config.ttl);
        }
    }

    fn begin_yielding(&mut self, now: Instant, tenure: ActiveLease) {
        self.state = State::Yielding(tenure);
        self.deadlines.clear_all();
        // At that time the lease has expired by any clock, and needs no revocation.
        self.deadlines.set(Timer::Expiry, tenure.until.max(now) + self.config.ttl / 3);
    }

    /// Ends the leadership under this token.
    fn end(&mut self, now: Instant, token: FencingToken, reason: LossReason) {
        if let State::Leading(tenure) = self.state
            && tenure.token == token
        {
            self.depose(now, tenure, reason);
        }
    }

    /// Ends a leadership whose deadline has passed, before any input can extend it.
    fn expire(&mut self, now: Instant) {
        if let State::Leading(tenure) = self.state
            && now >= tenure.until
        {
            self.depose(now, tenure, LossReason::Expired);
        }
    }

    fn resign(&mut self, now: Instant) {
        self.leaves = true;
        match self.state {
            State::Leading(tenure) => self.depose(now, tenure, LossReason::Resigned),
            State::Claiming { lease, .. } => self.give_up(now, lease),
            State::Waiting | State::Granting { .. } => self.wait(now, Duration::ZERO),
            State::Idle | State::Yielding(_) => {}
        }
    }

    fn on_replaced(&mut self, now: Instant, by: Replaced) {
        self.seen = None;
        match self.state {
            State::Leading(tenure) => {
                self.lost = Some(tenure.lease);
                self.depose(now, tenure, LossReason::ClusterReplaced(by));
            }
            State::Claiming { lease, .. } => {
                self.lost = Some(lease);
                self.give_up(now, lease);
            }
            State::Waiting | State::Granting { .. } => self.wait(now, Duration::ZERO),
            State::Idle | State::Yielding(_) => {}
        }
    }

    fn on_timer(&mut self, now: Instant, timer: Timer) {
        match (self.state, timer) {
            (State::Waiting, Timer::Turn) => {
                self.state = State::Granting { sent_at: now };
                self.request(|serial| Output::Grant { serial });
            }
            (State::Claiming { lease, sent_at }, Timer::Retry) => {
                if now >= self.until(sent_at) {
                    self.give_up(now, lease);
                } else {
                    self.request(|serial| Output::Claim { serial, lease });
                }
            }
            (State::Leading(tenure), Timer::KeepAlive) => {
                if self.keep_alives_in_flight < KEEP_ALIVES_MAX {
                    self.keep_alives_in_flight += 1;
                    let lease = tenure.lease;
                    self.out.push_back(Output::KeepAlive { lease, sent_at: now });
                }
                self.deadlines.set(Timer::KeepAlive, now + self.config.ttl / KEEP_ALIVES);
            }
            (State::Yielding(_), Timer::Expiry) => self.wait(now, Duration::ZERO),
            // The end of a leadership was handled by `expire`.
            _ => {}
        }
    }
}

impl Machine for ElectionCandidate {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.expire(now);
        match input {
            Input::Campaign => {
                if self.is_idle() && !self.leaves {
                    self.wait(now, Duration::ZERO);
                }
            }
            Input::Resign => self.resign(now),
            Input::StepDown(token) => self.end(now, token, LossReason::Resigned),
            Input::Seen(revision, holder) => self.on_seen(now, revision, holder),
            Input::Granted { serial, lease } => self.on_granted(now, serial, lease),
            Input::Claimed { serial, lease, outcome } => {
                self.on_claimed(now, serial, lease, outcome);
            }
            Input::Renewed { lease, sent_at, outcome } => {
                self.on_renewed(now, lease, sent_at, outcome);
            }
            Input::Replaced(by) => self.on_replaced(now, by),
            Input::Lapsed(token) => self.end(now, token, LossReason::Expired),
            Input::Released(token) => {
                if let State::Yielding(tenure) = self.state
                    && tenure.token == token
                {
                    self.release(tenure.lease);
                    self.wait(now, Duration::ZERO);
                }
            }
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.expire(now);
        while let Some(timer) = self.deadlines.due(now) {
            self.on_timer(now, timer);
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.deadlines.next().map(|(at, timer)| match timer {
            Timer::Turn => (at, "claim of the key"),
            Timer::Retry => (at, "retry of the claim"),
            Timer::Expiry => (at, "end of leadership"),
            Timer::KeepAlive => (at, "lease renewal"),
        })
    }
}
