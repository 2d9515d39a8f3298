//! Stored replies beyond the newest ones: their move from the record to rows, and their lookup. The upkeep deletes them.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::activation::{Activation, CALL_ROWS};
use super::messages::{ActivationId, Output, RangePurpose};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::{COMMIT_LEN_MAX, RECORD_LEN_MAX};
use crate::rows;
use crate::rows::record::EntityRecord;
use crate::rows::record::replies::{ReplyKey, ReplyOverflow};
use crate::store::RowPage;

/// Maximum length of the state, reminders, messages and replies in one commit. The rest is for keys and failures.
pub(super) const COMMIT_DATA_LEN_MAX: usize = COMMIT_LEN_MAX - (56 << 10);

/// Length of the replies that stay in a record, in bytes. Each commit writes them again, but a session there saves a read for
/// each call of its client.
const KEPT_LEN: usize = 32 << 10;

/// Length of the replies with a key among them, in bytes. A key is seldom used again, so few are worth their writes.
const KEPT_KEYED_LEN: usize = 1 << 10;

/// Space that the result of a turn needs, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct NeededSpace {
    pub(super) record_len: usize,
    pub(super) messages_len: usize,
    /// Client whose session the turn changes.
    pub(super) client: Option<u64>,
}

/// Knowledge of an entity about its rows with replies.
#[derive(Debug, Default)]
pub(super) struct ReplyRows {
    /// Rows that were read for the next call.
    known: BTreeMap<String, Option<Bytes>>,
    /// Key of the read in flight.
    reading: Option<String>,
}

impl ReplyRows {
    /// Ends the read of one row. `page` is `None` if the read has failed.
    pub(super) fn finish_read(&mut self, page: Option<RowPage>) {
        if let Some((key, mut page)) = self.reading.take().zip(page) {
            // A write during the read has set the newer value.
            self.known.entry(key).or_insert_with(|| page.rows.pop().map(|(_, value)| value));
        }
    }

    pub(super) fn note_write(&mut self, key: &str, value: Option<&Bytes>) {
        if self.known.contains_key(key) || self.reading.as_deref() == Some(key) {
            self.known.insert(key.to_owned(), value.cloned());
        }
    }
}

/// Gives the next call the rows that may have its outcome. Returns false while one of them is being read.
///
/// Fails if such a row cannot be decoded, because the call may have been committed before.
pub(super) fn look_up(
    id: &ActivationId,
    activation: &mut Activation,
    outputs: &mut VecDeque<Output>,
) -> Result<bool, Error> {
    if activation.record().overflow.is_none() {
        return Ok(true);
    }
    let Some(call) = activation.calls.front() else { return Ok(true) };
    if activation.reply_rows.reading.is_some() {
        return Ok(false);
    }

    let missing = activation.record().missing_replies(&call.attempt);
    let keys: Vec<_> = missing.iter().map(|key| row_key(&id.address, key)).collect();
    activation.reply_rows.known.retain(|key, _| keys.contains(key));

    let mut found = EntityRecord::default();
    for key in keys {
        // A write that is not committed is newer than anything that the store has returned.
        let written = activation.uncommitted_rows().find(|(known, _)| *known == key);
        let written = written.map(|(_, value)| value);
        let Some(value) = written.or_else(|| activation.reply_rows.known.get(&key)).cloned() else {
            activation.reply_rows.reading = Some(key.clone());
            outputs.push_back(Output::range(RangePurpose::Reply(id.clone(), key), None));
            return Ok(false);
        };

        if let Some(value) = &value {
            let Some(row) = EntityRecord::from_reply_row(value) else {
                // The next call reads the row again, which an operator may have deleted by then.
                activation.reply_rows.known.remove(&key);
                return Err(Error::Undecodable(format!(
                    "the stored reply {key:?} cannot be decoded, so its call is not handled again: \
                     wait until the replies of {} expire, or use `macula entity delete`",
                    id.address
                )));
            };
            found.add_replies(row);
        }
        activation.reply_rows.known.insert(key, value);
    }

    if let Some(call) = activation.calls.front_mut() {
        call.stored = Some(Box::new(found));
    }
    Ok(true)
}

/// Moves the oldest replies to rows. Returns false if a commit has to come first.
pub(super) fn make_space(
    address: &EntityAddress,
    activation: &mut Activation,
    needed: NeededSpace,
) -> bool {
    let mut len = activation.record().replies_len();
    let fits = |len| needed.record_len + len <= RECORD_LEN_MAX;
    // Replies move once they have twice the length that stays, so that not each call has to move one.
    let mut keyed_len = activation.record().keyed_replies_len();
    if fits(len) && len <= 2 * KEPT_LEN && keyed_len <= 2 * KEPT_KEYED_LEN {
        return activation.record().overflow.is_none() || fits_commit(activation, needed, len);
    }

    // The session of the caller stays, because the turn is about to change it.
    let own = needed.client.map(ReplyKey::Client);
    let others = activation.record().oldest_replies().filter(|key| Some(key) != own.as_ref());
    let mut others = others.peekable();
    while (len > KEPT_LEN || keyed_len > KEPT_KEYED_LEN || !fits(len))
        && activation.pending.has_spare_row()
        && let Some(key) = others.next()
    {
        let moved_len = move_reply(address, activation, &key, usize::MAX);
        len -= moved_len;
        // The replies with a key move first.
        keyed_len = keyed_len.saturating_sub(moved_len);
    }

    // If no other reply is left, `move_excess` moves the new outcome itself.
    (fits(len) || others.peek().is_none()) && fits_commit(activation, needed, len)
}

/// Returns true if the pending commit can take a result. Without rows it has to, because a wait would free nothing.
fn fits_commit(activation: &Activation, needed: NeededSpace, replies_len: usize) -> bool {
    let pending = &activation.pending;
    let len = pending.rows_len() + needed.record_len + needed.messages_len + replies_len;
    pending.rows.is_empty() || (pending.spare_rows() >= CALL_ROWS && len <= COMMIT_DATA_LEN_MAX)
}

/// Moves the outcome of the last call to rows, as far as it does not fit into the record by itself.
pub(super) fn move_excess(address: &EntityAddress, activation: &mut Activation) {
    let data_len = activation.record().data_len() + activation.record().keepers_excess_len([]);
    let free_len = |activation: &Activation| {
        COMMIT_DATA_LEN_MAX.saturating_sub(data_len + activation.pending.rows_len())
    };
    while activation.record().replies_len()
        > free_len(activation).min(RECORD_LEN_MAX.saturating_sub(data_len))
        && let Some(key) = activation.record().oldest_replies().next()
    {
        move_reply(address, activation, &key, free_len(activation).min(RECORD_LEN_MAX));
    }
}

/// Moves one entry to its row, and returns its length.
fn move_reply(
    address: &EntityAddress,
    activation: &mut Activation,
    key: &ReplyKey,
    session_len_max: usize,
) -> usize {
    let record = activation.record_mut();
    let row = record.take_reply(key, session_len_max);
    let until_ms = row.replies_until_ms().unwrap_or_default();
    let first = ReplyOverflow { until_ms, collect_ms: until_ms, has_only_keys: true };
    let overflow = record.overflow.get_or_insert(first);
    overflow.until_ms = overflow.until_ms.max(until_ms);
    overflow.has_only_keys &= matches!(key, ReplyKey::Once(_));

    let key = row_key(address, key);
    let value = row.to_row(address);
    activation.reply_rows.note_write(&key, value.as_ref());
    if let Some(pass) = &mut activation.upkeep {
        pass.note_write(&key);
    }
    activation.pending.set_row(key, value);
    row.replies_len()
}

fn row_key(address: &EntityAddress, key: &ReplyKey) -> String {
    format!("{}{key}", rows::replies(address))
}
