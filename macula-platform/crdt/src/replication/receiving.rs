//! Dispatch of the messages of other nodes, by what the replica knows of their sender.
//!
//! The access rules have admitted the sender to the bucket before. Any such node may say whether it
//! holds the bucket, and that it is full. Member tables and epochs are accepted from members, and as the
//! response to a hello message. All other messages need a member in the current epoch.
//!
//! *Buffers* are the data of a sender that the replica holds from one frame to the next: incomplete
//! messages, deferred pushes, and the contexts of sessions and surveys. Each sender has one budget for
//! them over all buckets. The replica drops the buffers of a sender that exceeds the budget. That equals
//! a loss of messages, which the sender repeats.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::budgets::BudgetShare;
use super::fragments::InvalidCrdtFrame;
use super::gc::epoch::GroupAncestry;
use super::gc::stability::SurveyReport;
use super::members::BucketMemberTable;
use super::message::{CrdtHeader, Message};
use super::peer::CrdtPeerState;
use super::replica::{Replica, Timer};
use crate::bucket::SPAN_WEIGHT;
use crate::config::Config;

/// Interval of the search for incomplete messages without a new fragment. It exceeds the pauses
/// between the repetitions of a message.
const FRAGMENTS_INTERVAL: Duration = Duration::from_secs(15);

/// Number of spans that a member table may have, even if `spans_max` is lower.
const TABLE_SPANS_MIN: usize = 1 << 16;

impl Replica {
    pub(super) fn on_frame(&mut self, now: Instant, from: u64, may_evict: bool, frame: &Bytes) {
        if from == self.node {
            return;
        }

        let Config { frame_len_max, message_len_max, .. } = self.config;
        let mut fragments = self.fragments.remove(&from).unwrap_or_default();
        let message = fragments.take(frame, frame_len_max, message_len_max);
        if fragments.weight() > 0 {
            self.fragments.insert(from, fragments);
            let next = self.timers.get(Timer::Fragments).unwrap_or(now + FRAGMENTS_INTERVAL);
            self.timers.set(Timer::Fragments, next);
        }

        let message = match message {
            Ok(Some(message)) => Message::decode(self.bucket.kinds(), &self.config, &message).ok(),
            Ok(None) => return,
            Err(InvalidCrdtFrame) => None,
        };
        match message {
            Some((header, Message::Members { table })) if self.may_be_member(from) => {
                // An evicted member must learn of its eviction only from members that know which of its
                // updates are known.
                if header.epoch == self.group.epoch && self.admits_table(&table) {
                    self.join_members(now, from, may_evict, &table);
                }
            }
            Some((header, message)) => self.on_message(now, from, header, message),
            None => self.stats.malformed += 1,
        }
        self.handle_overflow(now, from);
    }

    /// Returns `true` for a member, and for a node that may respond to a hello message.
    ///
    /// A replica that was away does not know the members that have joined since. Only these may be
    /// left to tell it what it has missed.
    fn may_be_member(&self, node: u64) -> bool {
        let is_greeted =
            |peer: &CrdtPeerState| !peer.lacks_bucket && (peer.hellos > 0 || peer.start.is_some());
        self.group.members.holds(node) || self.peers.get(&node).is_some_and(is_greeted)
    }

    fn on_message(&mut self, now: Instant, from: u64, header: CrdtHeader, message: Message) {
        if matches!(message, Message::Close { refused: true, .. }) {
            // A full node may have left the bucket already.
            self.on_full(from);
        }
        match message {
            Message::Hello { .. } => self.on_hello(now, from, header, message),
            Message::NotMember => self.on_not_member(now, from),
            _ if !self.may_be_member(from) => self.greet(now, from, true),
            Message::Collect { collection, ancestry } => {
                if self.reserve(|| SPAN_WEIGHT * collection.departed.len()).is_ok() {
                    self.on_collect(now, from, &collection, &ancestry);
                }
            }
            Message::Resync { collection, known, ancestry } => {
                if self.reserve(|| SPAN_WEIGHT * collection.departed.len()).is_ok() {
                    self.resync(now, collection, known.as_ref(), &ancestry);
                }
            }
            other => self.on_member_message(now, from, header, other),
        }
    }

    /// Returns `true` if the known updates of the evicted nodes in a table fit into the own one.
    fn admits_table(&mut self, table: &BucketMemberTable) -> bool {
        let more = table.spans_beyond(&self.group.members);
        let spans_max = self.config.limits.spans_max.max(TABLE_SPANS_MIN);
        let fits = more == 0 || self.group.members.spans_len() + more <= spans_max;
        let is_admitted = fits && self.reserve(|| SPAN_WEIGHT * more).is_ok();
        if !is_admitted {
            self.stats.refused += 1;
        }
        is_admitted
    }

    fn on_member_message(&mut self, now: Instant, from: u64, header: CrdtHeader, message: Message) {
        let is_known = self.group.members.holds(from)
            && self.peers.get(&from).is_some_and(|peer| peer.start == Some(header.start));
        if !is_known || header.epoch > self.group.epoch {
            // The hello message makes the peer identify itself, or send what this node has missed.
            return self.greet(now, from, true);
        }
        if header.epoch < self.group.epoch {
            // A peer that has missed just the last collection gets it. For any other, `send_epoch`
            // needs the ancestry from a hello message.
            if header.epoch != self.group.collection.before {
                return self.greet(now, from, true);
            }
            return self.send_epoch(from, header.epoch, &GroupAncestry::default());
        }

        if header.lineage != 0 && self.group.ancestry.add_current(header.lineage) {
            self.journal.group_changed();
        }

        match message {
            Message::Push { changes, numbers } => self.on_push(now, from, changes, numbers),
            Message::Ack { start, numbers, refused } if start == self.start => {
                self.on_ack(now, from, &numbers, &refused);
            }
            // The numbers of changes begin again with each start, so this one is outdated.
            Message::Ack { .. } => {}
            Message::Survey { round, members, departed } => {
                self.on_survey(now, from, round, members, &departed);
            }
            Message::Report { round, members, context, live } => {
                self.on_report(now, from, round, members, SurveyReport { context, live });
            }
            Message::Skewed { ahead_ms } => self.report_skew(from, true, ahead_ms),
            Message::Read { read, key, digests } => self.on_read(from, read, key, &digests),
            Message::ReadResult { read, other } => self.on_read_result(now, from, read, other),
            other => self.on_sync_message(now, from, other),
        }
    }

    /// Drops the incomplete messages that got no new fragment for a whole interval.
    pub(super) fn expire_fragments(&mut self, now: Instant) {
        self.fragments.retain(|_, fragments| {
            fragments.expire();
            fragments.weight() > 0
        });
        let next = (!self.fragments.is_empty()).then(|| now + FRAGMENTS_INTERVAL);
        self.schedule(Timer::Fragments, next);
    }

    /// Returns the approximate size of the buffers in bytes, by sender.
    fn buffer_weights(&self) -> BTreeMap<u64, usize> {
        let fragments = self.fragments.iter().map(|(from, all)| (*from, all.weight()));
        let deferred = self.deferred.iter().map(|push| (push.from, push.weight));
        let spans = self.session_spans().chain(self.report_spans());
        let contexts = spans.map(|(from, spans)| (from, SPAN_WEIGHT * spans));

        let mut weights = BTreeMap::new();
        for (from, weight) in fragments.chain(deferred).chain(contexts) {
            *weights.entry(from).or_default() += weight;
        }
        weights
    }

    /// Updates the use of all budgets, and drops the buffers of senders that exceed theirs.
    pub(super) fn settle_budgets(&mut self, now: Instant) {
        self.settle_adoption();

        let weights = self.buffer_weights();
        self.buffer_shares.retain(|from, _| weights.contains_key(from));
        for (from, weight) in weights {
            let empty = || BudgetShare::new(&self.budgets.buffers, from);
            if !self.buffer_shares.entry(from).or_insert_with(empty).resize(weight) {
                self.stats.refused += 1;
                self.buffer_shares.remove(&from);
                self.fragments.remove(&from);
                self.drop_report(from);
                self.end_sessions_with(now, from);
            }
        }
    }
}
