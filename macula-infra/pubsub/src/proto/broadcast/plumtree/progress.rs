//! Messages of a tree's publisher at one member: progress, and the stored messages.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use macula_core::identity::{NodeId, digest};

use super::super::message::{BroadcastOrigin, PlumtreeMessage, UndeliveredCounts};

/// Maximum number of messages that are stored for neighbours.
pub(super) const STORED_MAX: usize = 1_024;

/// Maximum length of all stored messages: 4 MiB. This includes undelivered messages, of which the
/// next one to deliver may exceed the limit.
pub(crate) const STORED_LEN_MAX: usize = 4 << 20;

/// Overhead of a message, in bytes.
const MESSAGE_LEN: usize = 64;

/// A stored message.
#[derive(Debug, Clone)]
pub(super) struct BufferedTreeMessage {
    pub(super) payload: Bytes,
    pub(super) until: Option<Instant>,
    /// Proof that the publisher sent the message.
    pub(super) proof: Bytes,
    /// Set once the message has expired, and its hash has replaced the payload.
    pub(super) is_emptied: bool,
}

impl BufferedTreeMessage {
    fn len(&self) -> usize {
        self.payload.len() + self.proof.len() + MESSAGE_LEN
    }

    /// Returns the payload, or its hash if the message has expired.
    fn content(&self, is_expired: bool) -> Bytes {
        if is_expired && !self.is_emptied {
            Bytes::copy_from_slice(&digest(&self.payload))
        } else {
            self.payload.clone()
        }
    }

    /// Returns the message in the form in which it is sent now.
    pub(super) fn gossip(
        &self,
        now: Instant,
        origin: BroadcastOrigin,
        sequence: u64,
    ) -> PlumtreeMessage {
        let left = self.until.map(|until| until.saturating_duration_since(now));
        // Rounded up, because zero means expired.
        let left_ms =
            left.map(|left| u64::try_from(left.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX));
        let payload = self.content(left_ms == Some(0));
        PlumtreeMessage::Gossip { origin, sequence, left_ms, payload, proof: self.proof.clone() }
    }
}

/// Stored messages by sequence number: delivered ones for the neighbours, and those that arrived
/// out of order.
#[derive(Debug, Default)]
pub(super) struct TreeMessageBuffer {
    messages: BTreeMap<u64, BufferedTreeMessage>,
    len: usize,
}

impl TreeMessageBuffer {
    /// Returns the length of all messages, in bytes.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, sequence: u64) -> Option<&BufferedTreeMessage> {
        self.messages.get(&sequence)
    }

    /// Returns `true` if there is capacity for a message. Delivered messages, up to `have`, are
    /// removed if necessary. The next message to deliver is always accepted.
    pub(super) fn has_capacity(
        &mut self,
        message: &BufferedTreeMessage,
        have: u64,
        is_next: bool,
    ) -> bool {
        self.remove_while(have, |this| this.len + message.len() > STORED_LEN_MAX);
        is_next || self.len + message.len() <= STORED_LEN_MAX
    }

    pub(super) fn insert(&mut self, sequence: u64, message: BufferedTreeMessage, have: u64) {
        self.len += message.len();
        if let Some(before) = self.messages.insert(sequence, message) {
            self.len -= before.len();
        }
        self.remove_old(have);
    }

    /// Removes the oldest messages beyond the limits, except for undelivered ones.
    pub(super) fn remove_old(&mut self, have: u64) {
        self.remove_while(have, |this| {
            this.messages.len() > STORED_MAX || this.len > STORED_LEN_MAX
        });
    }

    /// Removes the oldest messages up to a sequence number, while a condition holds.
    pub(super) fn remove_while(&mut self, upto: u64, is_too_much: impl Fn(&Self) -> bool) {
        while is_too_much(self)
            && let Some(first) = self.messages.first_entry()
            && *first.key() <= upto
        {
            self.len -= first.remove().len();
        }
    }

    /// Removes and returns all messages before a sequence number.
    pub(super) fn take_before(&mut self, sequence: u64) -> BTreeMap<u64, BufferedTreeMessage> {
        let rest = self.messages.split_off(&sequence);
        let before = std::mem::replace(&mut self.messages, rest);
        self.len -= before.values().map(BufferedTreeMessage::len).sum::<usize>();
        before
    }

    /// Replaces the payloads of expired messages with their hashes.
    pub(super) fn empty_expired(&mut self, now: Instant) {
        let is_expired = |message: &&mut BufferedTreeMessage| {
            message.until.is_some_and(|until| until <= now) && !message.is_emptied
        };
        for message in self.messages.values_mut().filter(is_expired) {
            self.len -= message.len();
            message.payload = message.content(true);
            message.is_emptied = true;
            self.len += message.len();
        }
    }
}

/// Message that another node has named, and that has not arrived.
#[derive(Debug, Clone, Copy)]
pub(super) struct MissingTreeMessage {
    /// Node that is asked first.
    pub(super) holder: NodeId,
    /// Number of requests so far.
    pub(super) requests: u32,
}

/// Progress of a member.
#[derive(Debug, Default)]
pub(super) struct PublisherProgress {
    pub(super) store: TreeMessageBuffer,
    /// Last message before the first gap.
    pub(super) have: u64,
    /// Last sequence number that any node has named.
    pub(super) seen: u64,
    /// Last message that certainly exists: it has arrived, or its publisher has named it.
    pub(super) proven: u64,
    /// Last message for which an acknowledgement was begun.
    pub(super) acked: u64,
    /// Set if the member acknowledges processed messages, and not received ones.
    pub(super) has_begun: bool,
    /// Set for at-least-once messages.
    pub(super) is_at_least_once: bool,
    /// First message for this node.
    pub(super) from: u64,
    /// Last message that the member has processed.
    pub(super) done: u64,
    pub(super) failed: UndeliveredCounts,
    /// Remaining repetitions of the acknowledgement.
    pub(super) acks: u32,
    /// Missing messages by sequence number.
    pub(super) missing: BTreeMap<u64, MissingTreeMessage>,
}

impl PublisherProgress {
    /// Returns the last sequence number to acknowledge.
    pub(super) const fn upto(&self) -> u64 {
        if self.has_begun { self.done } else { self.have }
    }

    pub(super) fn has(&self, sequence: u64) -> bool {
        sequence <= self.have || self.store.get(sequence).is_some()
    }

    /// Returns the first stored message.
    pub(super) fn oldest(&self) -> u64 {
        self.store.messages.first_key_value().map_or(self.have + 1, |(sequence, _)| *sequence)
    }
}
