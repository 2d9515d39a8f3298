//! Stored form of an entity: its state, its reminders, and the replies that it may have to repeat.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::error::Error;
use super::limits::{SESSION_TTL, millis};
use super::wire::{CallAttempt, EntityMessage};

/// Upper bound of the bytes that the encoding adds to an entry of a record.
pub(super) const ENTRY_OVERHEAD: usize = 96;

/// Value of an entity's row. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EntityRecord {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) state: Option<Bytes>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) reminders: BTreeMap<String, ReminderEntry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expires_ms: Option<u64>,
    /// Calls of each client.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    sessions: BTreeMap<u64, CallerSession>,
    /// Replies by the key of `once`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    once: BTreeMap<String, KeyedReply>,
    /// Stamp of the last message that the entity has sent.
    stamp: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReminderEntry {
    pub(super) due_ms: u64,
    pub(super) period_ms: Option<u64>,
    pub(super) message: EntityMessage,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct CallerSession {
    done_below: u64,
    outcomes: BTreeMap<u64, Result<Bytes, Error>>,
    until_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct KeyedReply {
    request: String,
    reply: Bytes,
    until_ms: u64,
}

impl EntityRecord {
    /// Returns the outcome of a call that must not be handled again.
    pub(super) fn outcome_of(
        &self,
        call: &CallAttempt,
        now_ms: u64,
    ) -> Option<Result<Bytes, Error>> {
        if let Some(session) = self.sessions.get(&call.id.client) {
            if call.id.serial < session.done_below {
                return Some(Err(Error::Unknown("the caller has given up".to_owned())));
            }
            if let Some(outcome) = session.outcomes.get(&call.id.serial) {
                return Some(outcome.clone());
            }
        }
        let key = call.once.as_ref()?;
        let stored = self.once.get(key).filter(|stored| stored.until_ms > now_ms)?;
        if stored.request != call.message.name {
            let request = &stored.request;
            let reason = format!("{} has used the key {key:?} for a request {request}", call.to);
            return Some(Err(Error::Conflict(reason)));
        }
        Some(Ok(stored.reply.clone()))
    }

    /// Removes the outcomes for which the client of a call no longer waits.
    pub(super) fn acknowledge(&mut self, call: &CallAttempt) {
        if let Some(session) = self.sessions.get_mut(&call.id.client) {
            session.done_below = session.done_below.max(call.done_below);
            session.outcomes.retain(|serial, _| *serial >= session.done_below);
        }
    }

    /// Stores the outcome of a call for its other attempts.
    pub(super) fn store_outcome(
        &mut self,
        call: &CallAttempt,
        outcome: &Result<Bytes, Error>,
        now_ms: u64,
    ) {
        self.acknowledge(call);
        let new = CallerSession { done_below: call.done_below, ..CallerSession::default() };
        let session = self.sessions.entry(call.id.client).or_insert(new);
        session.outcomes.insert(call.id.serial, outcome.clone());
        session.until_ms = now_ms.saturating_add(millis(SESSION_TTL));
    }

    /// Stores the reply to a call for later calls with its key.
    pub(super) fn store_keyed_reply(&mut self, call: &CallAttempt, reply: &Bytes, until_ms: u64) {
        if let Some(key) = &call.once {
            let (request, reply) = (call.message.name.clone(), reply.clone());
            self.once.insert(key.clone(), KeyedReply { request, reply, until_ms });
        }
    }

    /// Removes the replies whose time is over.
    pub(super) fn prune(&mut self, now_ms: u64) {
        self.sessions.retain(|_, session| session.until_ms > now_ms);
        self.once.retain(|_, stored| stored.until_ms > now_ms);
    }

    /// Returns a stamp that is greater than all earlier ones of this entity, and near the time in microseconds.
    pub(super) fn next_stamp(&mut self, now_ms: u64) -> u64 {
        self.stamp = self.stamp.saturating_add(1).max(now_ms.saturating_mul(1_000));
        self.stamp
    }

    /// Removes all replies and the stamp.
    pub(super) fn clear_history(&mut self) {
        (self.sessions, self.once, self.stamp) = Default::default();
    }

    /// Returns the time at which a record without state and reminders is no longer needed.
    pub(super) fn obsolete_ms(&self) -> Option<u64> {
        if self.state.is_some() || !self.reminders.is_empty() {
            return None;
        }
        let sessions = self.sessions.values().map(|session| session.until_ms);
        // The stamp outlasts the difference between two clocks.
        let stamp = (self.stamp > 0).then(|| self.stamp / 1_000 + millis(SESSION_TTL));
        sessions.chain(self.once.values().map(|stored| stored.until_ms)).chain(stamp).max()
    }

    /// Returns the next time at which the entity has to be in memory.
    pub(super) fn due_ms(&self) -> Option<u64> {
        let reminders = self.reminders.values().map(|reminder| reminder.due_ms);
        reminders.chain(self.expires_ms).chain(self.obsolete_ms()).min()
    }

    /// Returns an upper bound of the length of the record, apart from a few hundred bytes.
    pub(super) fn len(&self) -> usize {
        let reminders = self.reminders.iter().map(|(name, reminder)| reminder_len(name, reminder));
        self.state.as_ref().map_or(0, Bytes::len) + reminders.sum::<usize>() + self.replies_len()
    }

    /// Returns an upper bound of the length of the stored replies.
    pub(super) fn replies_len(&self) -> usize {
        let outcomes = self.sessions.values().flat_map(|session| session.outcomes.values());
        let outcomes = outcomes.map(|outcome| match outcome {
            Ok(reply) => reply.len(),
            Err(error) => error.to_string().len(),
        });
        let keyed = self
            .once
            .iter()
            .map(|(key, stored)| key.len() + stored.request.len() + stored.reply.len());
        outcomes
            .chain(keyed)
            .chain(self.sessions.values().map(|_| 0))
            .map(|len| len + ENTRY_OVERHEAD)
            .sum()
    }
}

/// Returns an upper bound of the length of a stored reminder.
pub(super) fn reminder_len(name: &str, reminder: &ReminderEntry) -> usize {
    name.len() + reminder.message.len() + ENTRY_OVERHEAD
}

/// Removes a reminder that has fired, or moves it to its first tick after `now_ms`.
pub(super) fn advance_reminder(
    reminders: &mut BTreeMap<String, ReminderEntry>,
    name: &str,
    now_ms: u64,
) {
    match reminders.get_mut(name) {
        Some(ReminderEntry { due_ms, period_ms: Some(period), .. }) => {
            let missed = now_ms.saturating_sub(*due_ms).checked_div(*period).unwrap_or(0);
            *due_ms = due_ms.saturating_add(period.saturating_mul(missed + 1));
        }
        _ => drop(reminders.remove(name)),
    }
}
