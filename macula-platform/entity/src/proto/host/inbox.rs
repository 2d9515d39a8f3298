//! Messages that an entity has read from its inbox.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::wire::{self, BodyError};

use crate::rows::record::MessageRow;
use crate::store::RowPage;
use crate::wire::{EntityCallId, EntityMessage};

/// Time after which a failed read is repeated.
const REREAD_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct InboxEntry {
    pub(super) key: String,
    /// Time by which the message is ordered among reminders and the expiry.
    pub(super) sent_ms: u64,
    pub(super) message: Result<EntityMessage, BodyError>,
}

#[derive(Debug, Default)]
pub(super) struct EntityInbox {
    /// True if the store may have messages that are not in memory.
    has_unread: bool,
    /// Wall clock before which the read in flight finds all messages.
    reading_ms: Option<u64>,
    /// Wall clock before which all messages were read.
    read_ms: u64,
    /// Time of the next read, if the last one has failed.
    retry_at: Option<Instant>,
    /// Last call for which the inbox was read again.
    refreshed_for: Option<EntityCallId>,
    messages: VecDeque<InboxEntry>,
}

impl EntityInbox {
    /// Returns the message that is handled next.
    pub(super) fn first(&self) -> Option<&InboxEntry> {
        self.messages.front()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.messages.iter().map(|entry| entry.key.as_str())
    }

    /// Returns the keys and bodies of the messages after the first one, as far as they have this name.
    pub(super) fn further(&self, name: &str) -> Vec<(String, Bytes)> {
        let further = self.messages.iter().skip(1).map_while(|entry| {
            let message = entry.message.as_ref().ok().filter(|message| message.name == name)?;
            Some((entry.key.clone(), message.body.clone()))
        });
        further.collect()
    }

    /// Removes a message from memory. Its row stays.
    pub(super) fn remove(&mut self, key: &str) -> Option<InboxEntry> {
        let at = self.messages.iter().position(|entry| entry.key == key)?;
        self.messages.remove(at)
    }

    pub(super) const fn has_unread(&self) -> bool {
        self.has_unread
    }

    pub(super) const fn note_unread(&mut self) {
        self.has_unread = true;
    }

    /// Returns the time of the next read, if the last one has failed.
    pub(super) const fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) const fn is_reading(&self) -> bool {
        self.reading_ms.is_some()
    }

    /// Returns true if the store may have an unknown message from before a time, which would be the next one.
    pub(super) fn may_have_message_before(&self, wall_ms: u64) -> bool {
        self.messages.is_empty() && self.read_ms < wall_ms
    }

    /// Drops the messages in memory, so that they are read again for a call. A read in flight may be too old, and ends first.
    pub(super) fn refresh(&mut self, call: EntityCallId) {
        if !self.is_reading() && self.refreshed_for != Some(call) {
            self.refreshed_for = Some(call);
            self.messages = VecDeque::new();
            self.read_ms = 0;
            self.has_unread = true;
        }
    }

    /// Returns true once the messages are read again for a call.
    pub(super) fn is_fresh_for(&self, call: EntityCallId) -> bool {
        let has_page = !self.messages.is_empty() || !self.has_unread;
        self.refreshed_for == Some(call) && !self.is_reading() && has_page
    }

    /// Makes the reads so far, and the one in flight, prove nothing about the messages before a time.
    pub(super) fn reset_times(&mut self) {
        self.read_ms = 0;
        self.reading_ms = self.reading_ms.map(|_| 0);
    }

    /// Returns true if a read may begin. The messages in memory are handled first, because the read would return them again.
    pub(super) fn may_read(&self, now: Instant) -> bool {
        !self.is_reading() && self.messages.is_empty() && self.retry_at.is_none_or(|at| at <= now)
    }

    pub(super) const fn begin_read(&mut self, wall_ms: u64) {
        self.has_unread = false;
        self.reading_ms = Some(wall_ms);
    }

    pub(super) fn fail_read(&mut self, now: Instant) {
        self.has_unread = true;
        self.reading_ms = None;
        self.retry_at = Some(now + REREAD_DELAY);
    }

    pub(super) fn finish_read(&mut self, page: RowPage, wall_ms: u64) {
        debug_assert!(self.is_reading(), "a page of the inbox has come that was not requested");
        let began_ms = self.reading_ms.take().unwrap_or_default();
        if !page.has_more {
            self.read_ms = began_ms;
        }
        self.has_unread |= page.has_more;
        self.retry_at = None;

        // Whatever its sender's clock says, a message is no later than this read, or than the messages that wait for it.
        let mut sent_ms = wall_ms;
        for (key, value) in page.rows.into_iter().rev() {
            let row = wire::decode::<MessageRow>(&value);
            sent_ms = sent_ms.min(MessageRow::time_ms(&key, row.as_ref().ok()));
            let message = row.map(|row| EntityMessage { name: row.name, body: row.body });
            self.messages.push_front(InboxEntry { key, sent_ms, message });
        }
    }
}
