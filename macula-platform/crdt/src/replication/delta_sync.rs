//! Delta push and acknowledgements.
//!
//! A change is pushed at once to each member that has acknowledged all earlier ones. Other members
//! get it together with all later changes, once they have answered. A member that does not answer
//! for long counts as unresponsive, and runs anti-entropy when it answers again.
//!
//! Updates with timestamps too far ahead are accepted, so that all replicas converge, but they win
//! over concurrent updates of all other nodes. So both sides report the clock skew: the member that
//! notices it, and the one whose clock is ahead. Earlier releases do not know that message, and count
//! it as malformed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::settings::ms;

use super::api::{Output, Skew};
use super::buffer::SeqSet;
use super::message::Message;
use super::peer::CrdtPeerState;
use super::replica::{Replica, Timer};
use crate::bucket::{KeyDelta, SPAN_WEIGHT};

/// Maximum number of messages with changes that wait for the end of an anti-entropy session.
pub(super) const DEFERRED_MAX: usize = 256;

/// Maximum number of spans in the acknowledgements of one member. Beyond it, anti-entropy replaces them.
pub(super) const ACK_SPANS_MAX: usize = 1_024;

/// Minimum interval between notifications of a member about its clock.
const SKEW_REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// Changes of a member that wait for the end of an anti-entropy session.
#[derive(Debug)]
pub(super) struct DeferredPush {
    pub(super) from: u64,
    changes: Vec<Arc<KeyDelta>>,
    numbers: SeqSet,
    /// Approximate size in bytes.
    pub(super) weight: usize,
}

impl Replica {
    /// Sends each connected member what it lacks, if it has acknowledged all before.
    pub(super) fn push_all(&mut self, now: Instant) {
        if self.peers.values().all(|peer| !peer.active) {
            // Peers that connect later run anti-entropy.
            let last = self.buffer.last();
            self.buffer.drop_before(last + 1);
            return;
        }

        let ready = self.peers.iter().filter(|(_, peer)| peer.active && peer.in_flight.is_empty());
        for node in ready.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.push(now, node);
        }
        self.bound_buffer();
    }

    fn push(&mut self, now: Instant, to: u64) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        let len_max = self.config.frame_len_max;
        let (changes, numbers) = self.buffer.next(peer.from, &peer.settled, len_max);
        if changes.is_empty() {
            self.timers.clear(Timer::Push(to));
            return;
        }

        peer.in_flight = numbers.clone();
        let retry = ms(self.config.push_retry_ms);
        let wait = exponential_delay(retry, Duration::MAX, peer.tries + 1);
        self.timers.set(Timer::Push(to), now + wait);
        self.send(to, &Message::Push { changes, numbers });
    }

    pub(super) fn retry_push(&mut self, now: Instant, to: u64) {
        let tries_max = self.config.push_tries_max;
        let Some(peer) = self.peers.get_mut(&to).filter(|peer| peer.active) else { return };
        peer.tries += 1;
        if peer.tries > tries_max {
            self.mark_unresponsive(now, to);
        } else {
            self.push(now, to);
        }
    }

    /// Records that a member does not answer any more.
    pub(super) fn mark_unresponsive(&mut self, now: Instant, node: u64) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.disconnect();
        }
        self.timers.clear(Timer::Push(node));
        self.trim_buffer();
        self.set_hello_timer(now);
    }

    pub(super) fn on_ack(&mut self, now: Instant, from: u64, numbers: &SeqSet, refused: &SeqSet) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.acked.join(numbers);
        peer.settled.join(numbers);
        peer.settled.join(refused);
        peer.needs_sync |= !refused.is_empty();

        if peer.acked.0.spans_len() > ACK_SPANS_MAX || peer.settled.0.spans_len() > ACK_SPANS_MAX {
            peer.forget_acks();
            peer.needs_sync = true;
        }
        self.push_next(now, from);
    }

    /// Records that anti-entropy has brought a member all local changes up to a number.
    pub(super) fn mark_synced_to(&mut self, now: Instant, node: u64, number: u64) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.acked.insert_to(number);
            peer.settled.insert_to(number);
            self.push_next(now, node);
        }
    }

    /// Sends a member the next changes, if it has all that were sent.
    fn push_next(&mut self, now: Instant, node: u64) {
        self.pending.stale = true;
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.active
            && peer.settled.includes(&peer.in_flight)
        {
            peer.in_flight = SeqSet::default();
            peer.tries = 0;
            self.push(now, node);
        }
        self.trim_buffer();
    }

    /// Joins the changes of a member, and acknowledges them.
    pub(super) fn on_push(
        &mut self,
        now: Instant,
        from: u64,
        changes: Vec<Arc<KeyDelta>>,
        numbers: SeqSet,
    ) {
        // The data accepted now would be lost with this replica.
        if self.has_announced_leave() {
            return;
        }

        // The peer of a running anti-entropy session may have seen and removed these updates. If
        // they were joined now, the session could miss that removal, so they wait for its end.
        if self.is_early(changes.iter().map(|change| &change.delta.state)) {
            // The peer resends a message that does not fit.
            if self.deferred.len() < DEFERRED_MAX {
                let states: usize = changes.iter().map(|change| change.weight()).sum();
                let weight = states + SPAN_WEIGHT * numbers.0.spans_len();
                self.deferred.push_back(DeferredPush { from, changes, numbers, weight });
            }
            return;
        }

        let wall = self.wall(now);
        let mut taken = SeqSet::default();
        let mut refused = SeqSet::default();
        let skewed_before = self.bucket.stamps().refused();
        for (change, number) in changes.iter().zip(numbers.iter()) {
            let reserved = self.reserve(|| change.weight());
            match reserved.and_then(|()| self.bucket.join(change, wall)) {
                Ok(true) => self.record_remote_change(change),
                // The change was already seen, which is recorded on disk.
                Ok(false) => self.journal.claim(&change.delta.context),
                Err(_refused) => {
                    self.stats.refused += 1;
                    refused.insert(number);
                    continue;
                }
            }
            taken.insert(number);
        }

        if self.bucket.stamps().refused() != skewed_before {
            self.notify_skew(now, from, &changes);
        }

        self.pending.stale = true;
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.needs_sync |= !refused.is_empty();
        if let Some(start) = peer.start {
            self.send(from, &Message::Ack { start, numbers: taken, refused });
        }
    }

    /// Handles the changes that have arrived during an anti-entropy session.
    pub(super) fn replay_deferred(&mut self, now: Instant) {
        for DeferredPush { from, changes, numbers, .. } in std::mem::take(&mut self.deferred) {
            self.on_push(now, from, changes, numbers);
        }
    }

    /// Drops changes that all connected members have.
    fn trim_buffer(&mut self) {
        let first = self.buffer.first();
        let last = self.buffer.last();
        let first_lacking = |peer: &CrdtPeerState| {
            let mut numbers = first.max(peer.from + 1)..=last;
            numbers.find(|number| !peer.settled.has(*number)).unwrap_or(last + 1)
        };
        let active = self.peers.values().filter(|peer| peer.active);
        let needed = active.map(first_lacking).min().unwrap_or(last + 1);
        self.buffer.drop_before(needed);
    }

    /// Drops the oldest changes if there are too many. Members that lack them run anti-entropy.
    fn bound_buffer(&mut self) {
        if self.buffer.len() <= self.config.buffer_len_max {
            return;
        }

        self.buffer.shrink(self.config.buffer_len_max);
        let first = self.buffer.first();
        for peer in self.peers.values_mut().filter(|peer| peer.active && peer.from + 1 < first) {
            let mut dropped = SeqSet::default();
            dropped.insert_to(first - 1);
            if !peer.settled.includes(&dropped) {
                peer.from = first - 1;
                peer.needs_sync = true;
            }
        }
    }

    /// Reports that timestamps of a member are too far ahead, to the operator and to the member.
    fn notify_skew(&mut self, now: Instant, from: u64, changes: &[Arc<KeyDelta>]) {
        let latest = changes.iter().filter_map(|change| change.delta.state.latest()).max();
        let wall_ms = self.wall_ms(now);
        let ahead_ms = latest.map_or(0, |latest| latest.wall_ms.saturating_sub(wall_ms));
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if peer.skew_reported_at.is_none_or(|at| now >= at + SKEW_REPORT_INTERVAL) {
            peer.skew_reported_at = Some(now);
            self.report_skew(from, false, ahead_ms);
            self.send(from, &Message::Skewed { ahead_ms });
        }
    }

    /// Reports a clock that is too far ahead: that of a member, or of this node.
    pub(super) fn report_skew(&mut self, node: u64, is_own: bool, ahead_ms: u64) {
        self.out.push_back(Output::Skewed(Skew { node, is_own, ahead_ms }));
    }
}
