//! Stored form of an entity: its state, its reminders, its failures, and the replies that it may have to repeat.

mod conventions;
pub(crate) mod deletion;
pub(crate) mod failures;
pub(crate) mod inventory;
mod labels;
pub(crate) mod repaired_logs;
pub(crate) mod replies;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use litemap::LiteMap;
use macula_core::wire::{self, BodyError};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::address::EntityAddress;
use crate::error::Error;
use crate::label_value::{EntityLabels, LabelSummaries};
use crate::limits::{SESSION_TTL, millis};
use crate::rows;
use crate::rows::projection::ChangeMark;
use crate::state_version::VersionedState;
use crate::wire::EntityMessage;
use deletion::PendingDeletion;
use failures::{EntityWork, WorkFailures};
use inventory::RowInventory;
use repaired_logs::RepairedLogs;
use replies::{CallerSession, KeyedReply, ReplyOverflow};

pub(crate) use conventions::{ENTRY_OVERHEAD, is_ahead};

/// Length of the expired replies in a record that is not worth a commit, in bytes.
pub(crate) const EXPIRED_LEN_MAX: usize = 512;

/// Minimum time until a cleanup, in milliseconds. The upkeep in memory has usually ended by then.
const CLEANUP_DELAY_MS: u64 = 10_000;

/// Beginning of an extended record: a map with a text as its `stamp`, and the record as its second value. Releases up to 0.3.0
/// expect a number there, so they refuse the entity and keep its rows.
const EXTENDED_PREFIX: &[u8] = b"\x82\xa5stamp\xb5needs a later release\xa6record";

/// Value of an entity's row. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EntityRecord {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) state: Option<Bytes>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) reminders: BTreeMap<String, ReminderEntry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_ms: Option<u64>,
    /// Calls of each client. Most entities have one, for which a B-tree would take half a kilobyte.
    #[serde(skip_serializing_if = "LiteMap::is_empty")]
    sessions: LiteMap<u64, CallerSession>,
    /// Replies by the key of `once`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    once: BTreeMap<String, KeyedReply>,
    /// Stamp of the last message that the entity has sent.
    stamp: u64,
    /// Ids of the keepers to which the entity has sent items since its last deletion.
    #[serde(rename = "queues", skip_serializing_if = "BTreeSet::is_empty")]
    keepers: BTreeSet<String>,
    /// Time of the last final deletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deletion: Option<Box<PendingDeletion>>,
    #[serde(skip_serializing_if = "WorkFailures::is_empty")]
    pub(crate) failures: WorkFailures,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) overflow: Option<ReplyOverflow>,
    #[serde(skip_serializing_if = "RowInventory::is_empty")]
    pub(crate) rows: RowInventory,
    /// Time at which the entity is woken to free space. The time has a row of its own in the index, because a host of an earlier
    /// release deletes a row that it does not expect, and relies on the one that it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cleanup_ms: Option<u64>,
    #[serde(skip_serializing_if = "EntityLabels::is_empty")]
    pub(crate) labels: EntityLabels,
    /// Values of the rows of the labels. Releases up to 0.3.0 drop this field, and the check of labels restores it.
    #[serde(skip_serializing_if = "LabelSummaries::is_empty")]
    summaries: LabelSummaries,
    /// Mark that the commit of the state has written for projections. A host that drops this field only leaves a further mark.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mark: Option<ChangeMark>,
    /// Logs that repairs have replaced, for projections. A host of release 0.4.0 drops this field.
    #[serde(skip_serializing_if = "RepairedLogs::is_empty")]
    pub(crate) repaired_logs: RepairedLogs,
    /// True if a host after release 0.4.0 has created the state. That release drops this field.
    ///
    /// Only an older state can rely on the rule that the unknown fields of a list's element follow its position.
    #[serde(rename = "strict", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_strict: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReminderEntry {
    pub(crate) due_ms: u64,
    pub(crate) period_ms: Option<u64>,
    pub(crate) message: EntityMessage,
    /// Time at which the delay began; `None` for a fixed time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) set_ms: Option<u64>,
    /// Span by which both times were moved back, to a clock that may itself be the wrong one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shift_ms: Option<u64>,
}

/// Value of a row in an inbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MessageRow {
    pub(crate) name: String,
    pub(crate) body: Bytes,
    /// Time of sending, if the stamp is ahead of it because a clock was set back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sent_ms: Option<u64>,
}

impl EntityRecord {
    /// Decodes a record or a row of replies. Fields of later releases are skipped.
    pub(crate) fn from_row(row: &[u8]) -> Result<Self, BodyError> {
        let row = row.strip_prefix(EXTENDED_PREFIX).unwrap_or(row);
        let record: Self = wire::decode(row)?;

        // All fields are optional, so any map would pass for the empty record. But each release writes the stamp.
        if record == Self::default() {
            let fields: BTreeMap<String, IgnoredAny> = wire::decode(row)?;
            if !fields.contains_key("stamp") {
                return Err(BodyError::Invalid("the row has no field of a record".to_owned()));
            }
        }
        Ok(record)
    }

    /// Decodes the row of an entity. An entity without a row has the empty record.
    pub(crate) fn decode(address: &EntityAddress, row: Option<&[u8]>) -> Result<Self, Error> {
        row.map_or_else(|| Ok(Self::default()), Self::from_row).map_err(|error| {
            Error::Undecodable(format!(
                "the stored record of {address} cannot be decoded, and is kept: {error}"
            ))
        })
    }

    /// Returns the value of the row of an entity, or of its replies; `None` for the empty record.
    pub(crate) fn to_row(&self, address: &EntityAddress) -> Option<Bytes> {
        if self.is_extended(address) {
            return Some([EXTENDED_PREFIX, &encode(self)].concat().into());
        }
        (*self != Self::default()).then(|| encode(self))
    }

    /// Returns true if a host up to release 0.3.0 would damage the entity. It would drop a part of each keeper's state.
    fn is_extended(&self, address: &EntityAddress) -> bool {
        let is_keeper = address.is_keeper() && self.state.is_some();
        is_keeper
            || !self.rows.is_empty()
            || self.state.as_deref().is_some_and(VersionedState::is_tagged)
            || self.is_being_deleted()
    }

    /// Returns the times of the entity's rows in the index of due times.
    pub(crate) fn indexed_ms(&self) -> [Option<u64>; 2] {
        [self.due_ms(), self.cleanup_ms]
    }

    /// Returns those rows. Their value shows a scan whether a clock was set back.
    pub(crate) fn due_rows(&self, address: &EntityAddress) -> Vec<(String, Option<Bytes>)> {
        let value = self.last_set_ms().as_ref().map(encode).unwrap_or_default();
        let times = self.indexed_ms().into_iter().flatten();
        times.map(|at_ms| (rows::due(address, at_ms), Some(value.clone()))).collect()
    }

    /// Makes sure that the entity is woken when it has space to free. Call this before the record is written.
    ///
    /// A time that is set is never postponed, so that a busy entity does not rewrite the index.
    pub(crate) fn plan_cleanup(&mut self, now_ms: u64) {
        let replies_ms = self.reclaimable_ms();
        let reply_rows_ms = self.overflow.map(|overflow| overflow.collect_ms);
        let upkeep_ms = self.rows.has_work().then_some(now_ms);
        let earliest_ms = [replies_ms, reply_rows_ms, upkeep_ms].into_iter().flatten().min();
        let Some(earliest_ms) = earliest_ms else { return };

        // At an earlier time of the index, the record is written again, and this function runs again.
        let at_ms = earliest_ms.max(now_ms + CLEANUP_DELAY_MS);
        if self.indexed_ms().into_iter().flatten().all(|indexed_ms| at_ms < indexed_ms) {
            self.cleanup_ms = Some(at_ms);
        }
    }

    /// Replaces the state. The collections to which only the earlier state refers become garbage.
    pub(crate) fn set_state(&mut self, state: Option<Bytes>) {
        self.rows.release(state.as_deref());
        // A record without a state has to become empty in the end.
        if state.is_none() {
            self.mark = None;
            self.repaired_logs = RepairedLogs::default();
            self.is_strict = false;
        } else if self.state.is_none() {
            self.is_strict = true;
        }
        self.state = state;
    }

    /// As [`set_state`](Self::set_state), for the state of an operator. Work that has failed on the earlier state runs at once.
    pub(crate) fn set_repaired_state(&mut self, state: Bytes) {
        self.repaired_logs.note(self.state.as_deref(), &state);
        self.set_state(Some(state));
        self.failures.retry_now();
    }

    /// Returns the stamp and the value of a message. The stamp exceeds all earlier ones, and is near the time in microseconds.
    pub(crate) fn next_message(&mut self, message: EntityMessage, now_ms: u64) -> (u64, Bytes) {
        self.stamp = self.stamp.saturating_add(1).max(now_ms.saturating_mul(1_000));
        let sent_ms = (self.stamp / 1_000 > now_ms).then_some(now_ms);
        (self.stamp, encode(&MessageRow { name: message.name, body: message.body, sent_ms }))
    }

    /// Removes the state, the reminders and the expiry.
    pub(crate) fn delete(&mut self) {
        self.set_state(None);
        self.reminders.clear();
        self.expires_ms = None;
        self.failures.retain(|work| matches!(work, EntityWork::Message(_)));
    }

    /// Removes the failures of reminders that were replaced or removed.
    pub(crate) fn prune_failures(&mut self) {
        self.failures.retain(|work| match work {
            EntityWork::Reminder { name, due_ms } => {
                self.reminders.get(name).is_some_and(|reminder| reminder.due_ms == *due_ms)
            }
            EntityWork::Message(_) | EntityWork::Call(_) => true,
        });
    }

    /// Removes all replies, the stamp, and the note on an earlier deletion.
    pub(crate) fn clear_history(&mut self) {
        self.sessions.clear();
        self.once.clear();
        self.stamp = 0;
        self.deleted_ms = None;
    }

    /// Returns the time at which a record without state and reminders is no longer needed.
    pub(crate) fn obsolete_ms(&self) -> Option<u64> {
        if self.state.is_some() || !self.reminders.is_empty() {
            return None;
        }
        // The stamp outlasts the difference between two clocks.
        let stamp = (self.stamp > 0).then(|| self.stamp / 1_000 + millis(SESSION_TTL));
        self.replies_until_ms().max(stamp)
    }

    /// Returns the times of the reminders, of the expiry, and of the next phase of a deletion.
    pub(crate) fn deadlines_ms(&self) -> impl Iterator<Item = u64> {
        let reminders = self.reminders.values().map(|reminder| reminder.due_ms);
        reminders.chain(self.expires_ms).chain(self.deletion_due_ms())
    }

    /// Returns the times at which the entity has to be in memory.
    pub(crate) fn due_times_ms(&self) -> impl Iterator<Item = u64> {
        let upkeep_ms = self.overflow.map(|overflow| overflow.collect_ms);
        self.deadlines_ms().chain(self.obsolete_ms()).chain(upkeep_ms).chain(self.cleanup_ms)
    }

    /// Returns the time in the index. A host of release 0.2.0 deletes a row with a time that it does not expect.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        let upkeep_ms = self.overflow.map(|overflow| overflow.collect_ms);
        self.deadlines_ms().chain(self.obsolete_ms()).min().or(upkeep_ms)
    }

    /// Returns the latest time at which the delay of a reminder began.
    pub(crate) fn last_set_ms(&self) -> Option<u64> {
        self.reminders.values().filter_map(ReminderEntry::began_ms).max()
    }

    /// Returns true if the record has a state, reminders or labels.
    pub(crate) fn has_data(&self) -> bool {
        self.state.is_some() || !self.reminders.is_empty() || !self.labels.is_empty()
    }

    /// Returns an upper bound of the length of the state, the reminders and the labels.
    pub(crate) fn data_len(&self) -> usize {
        data_len(self.state.as_ref(), &self.reminders, &self.labels) + self.summaries_len(None)
    }
}

impl MessageRow {
    /// Returns the time at which the message with a key was sent.
    pub(crate) fn time_ms(key: &str, row: Option<&Self>) -> u64 {
        row.and_then(|row| row.sent_ms)
            .unwrap_or_else(|| rows::parse_stamp(key).unwrap_or(0) / 1_000)
    }
}

impl ReminderEntry {
    /// Returns the time at which the current delay or period began.
    pub(crate) fn began_ms(&self) -> Option<u64> {
        self.period_ms.map(|period_ms| self.due_ms.saturating_sub(period_ms)).or(self.set_ms)
    }

    pub(crate) fn work(&self, name: &str) -> EntityWork {
        EntityWork::Reminder { name: name.to_owned(), due_ms: self.due_ms }
    }
}

/// Encodes a value that has only strings, numbers and bytes.
pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    wire::encode(value).unwrap_or_else(|error| unreachable!("plain data has an encoding: {error}"))
}

/// Returns an upper bound of the stored length of a state, reminders and labels.
pub(crate) fn data_len(
    state: Option<&Bytes>,
    reminders: &BTreeMap<String, ReminderEntry>,
    labels: &EntityLabels,
) -> usize {
    let reminders = reminders.iter().map(|(name, reminder)| name.len() + reminder.message.len());
    // A label is in the record, and in the key of its row.
    let entries = reminders.chain(labels.iter().map(|label| 2 * label.len()));
    state.map_or(0, Bytes::len) + entries.map(|len| len + ENTRY_OVERHEAD).sum::<usize>()
}

/// Removes a reminder that has fired, or moves it to its first tick after `now_ms`.
pub(crate) fn advance_reminder(
    reminders: &mut BTreeMap<String, ReminderEntry>,
    name: &str,
    now_ms: u64,
) {
    match reminders.get_mut(name) {
        Some(ReminderEntry { due_ms, period_ms: Some(period), shift_ms, .. }) => {
            *shift_ms = None;
            let missed = now_ms.saturating_sub(*due_ms).checked_div(*period).unwrap_or(0);
            *due_ms = due_ms.saturating_add(period.saturating_mul(missed + 1));
        }
        _ => drop(reminders.remove(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{CallAttempt, EntityCallId};
    use replies::ReplyKey;

    #[test]
    fn empty_record_is_told_from_another_map_by_its_stamp() {
        let decode =
            |field: &str| EntityRecord::from_row(&encode(&BTreeMap::from([(field, 0_u8)])));
        assert_eq!(decode("stamp").unwrap(), EntityRecord::default());

        let error = decode("other").unwrap_err();
        assert!(error.to_string().contains("the row has no field of a record"), "{error}");
    }

    #[test]
    fn changes_of_an_absent_session_leave_the_other_sessions() {
        let call_of = |client| {
            let message = EntityMessage { name: "call".to_owned(), body: Bytes::new() };
            let address = EntityAddress::new("cart", "a").unwrap();
            CallAttempt::new(address, message, EntityCallId { client, serial: 1 })
        };
        let mut record = EntityRecord::default();
        record.store_outcome(&call_of(1), &Ok("reply".into()), 0, 0);
        let before = record.clone();

        record.discard_outcome(&call_of(2));
        assert_eq!(record.take_reply(&ReplyKey::Client(2), usize::MAX), EntityRecord::default());
        assert_eq!(record, before);
    }
}
