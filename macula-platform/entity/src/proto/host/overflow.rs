//! Stored replies that do not fit into the record of their entity: their move to rows, their lookup, and their deletion.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::activation::Activation;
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

/// Length of the replies that stay in a record which has overflowed, in bytes. Each commit writes them again.
const KEPT_LEN: usize = 32 << 10;

/// Number of rows that one call can need for its outcome: that of its key, and that of its client.
const CALL_ROWS: usize = 2;

/// Minimum time between two collections, in milliseconds.
const COLLECT_INTERVAL_MS: u64 = 60_000;

/// Space that the result of a turn needs, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct NeededSpace {
    pub(super) record_len: usize,
    pub(super) messages_len: usize,
    /// Client whose session the turn changes.
    pub(super) client: Option<u64>,
    /// True if replies move to rows before the record is full. Users have far more sessions than nodes have.
    pub(super) overflows_early: bool,
}

/// Knowledge of an entity about its rows with replies.
#[derive(Debug, Default)]
pub(super) struct ReplyRows {
    /// Rows that were read for the next call.
    known: BTreeMap<String, Option<Bytes>>,
    /// Key of the read in flight.
    reading: Option<String>,
    collection: Option<Box<ReplyCollection>>,
}

/// Pass over the rows of an entity, which deletes the expired ones.
#[derive(Debug, Default)]
struct ReplyCollection {
    began_ms: u64,
    /// True if all rows had expired when the pass began.
    is_last: bool,
    /// First key of the next page; `None` after the last page.
    next: Option<String>,
    is_reading: bool,
    expired: Vec<String>,
    /// Rows that are newer than the current page shows.
    rewritten: BTreeSet<String>,
}

impl ReplyRows {
    pub(super) const fn is_collecting(&self) -> bool {
        self.collection.is_some()
    }

    /// Ends the read of one row. `page` is `None` if the read has failed.
    pub(super) fn finish_read(&mut self, page: Option<RowPage>) {
        if let Some((key, mut page)) = self.reading.take().zip(page) {
            // A write during the read has set the newer value.
            self.known.entry(key).or_insert_with(|| page.rows.pop().map(|(_, value)| value));
        }
    }

    /// Ends the read of a page of the collection. `page` is `None` if the read has failed.
    pub(super) fn finish_page(&mut self, page: Option<RowPage>) {
        let Some(collection) = &mut self.collection else { return };
        let Some(page) = page else {
            // The default has no next page, so `collect` ends the pass. Its time is zero, at which no row had expired. So the
            // record keeps its note of the rows, and gets the time of another pass.
            **collection = ReplyCollection::default();
            return;
        };

        // A row that cannot be decoded may have a valid reply for as long as any other row.
        let is_expired = |value: &Bytes| match EntityRecord::from_reply_row(value) {
            Some(row) => {
                row.replies_until_ms().is_none_or(|until_ms| until_ms <= collection.began_ms)
            }
            None => collection.is_last,
        };

        collection.next = page.next_key();
        let expired = page.rows.into_iter().filter(|(_, value)| is_expired(value));
        collection.expired = expired.map(|(key, _)| key).collect();
        collection.is_reading = false;
    }

    fn note_write(&mut self, key: &str, value: Option<&Bytes>) {
        if self.known.contains_key(key) || self.reading.as_deref() == Some(key) {
            self.known.insert(key.to_owned(), value.cloned());
        }
        if let Some(collection) = &mut self.collection {
            collection.rewritten.insert(key.to_owned());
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
        let written = activation
            .uncommitted()
            .flat_map(|changes| &changes.rows)
            .find(|(known, _)| *known == key);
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

/// Returns true if a result needs the first row with replies.
pub(super) fn would_begin(record: &EntityRecord, needed: NeededSpace) -> bool {
    record.overflow.is_none() && needed.record_len + record.replies_len() > RECORD_LEN_MAX
}

/// Moves the oldest replies to rows, if the record is full or was so. Returns false if a commit has to come first.
pub(super) fn make_space(
    address: &EntityAddress,
    activation: &mut Activation,
    needed: NeededSpace,
) -> bool {
    let mut len = activation.record().replies_len();
    let fits = |len| needed.record_len + len <= RECORD_LEN_MAX;
    let keeps_all = activation.record().overflow.is_none() && !needed.overflows_early;
    // Replies move once they have twice the length that stays, so that not each call has to move one.
    if fits(len) && (keeps_all || len <= 2 * KEPT_LEN) {
        return activation.record().overflow.is_none() || fits_commit(activation, needed, len);
    }

    // The session of the caller stays, because the turn is about to change it.
    let own = needed.client.map(ReplyKey::Client);
    let others = activation.record().oldest_replies().filter(|key| Some(key) != own.as_ref());
    let mut others = others.peekable();
    while (len > KEPT_LEN || !fits(len))
        && has_spare_row(activation)
        && let Some(key) = others.next()
    {
        len -= move_reply(address, activation, &key, usize::MAX);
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
    let data_len = activation.record().data_len();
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

/// Does the next steps of the collection, if one is due.
pub(super) fn collect(
    id: &ActivationId,
    activation: &mut Activation,
    wall_ms: u64,
    outputs: &mut VecDeque<Output>,
) {
    let Some(ReplyOverflow { until_ms, collect_ms }) = activation.record().overflow else { return };
    let mut pass = match activation.reply_rows.collection.take() {
        Some(running) => running,
        None if collect_ms <= wall_ms => Box::new(ReplyCollection {
            began_ms: wall_ms,
            is_last: until_ms <= wall_ms,
            next: Some(rows::replies(&id.address)),
            ..ReplyCollection::default()
        }),
        None => return,
    };

    while !pass.expired.is_empty()
        && has_spare_row(activation)
        && let Some(key) = pass.expired.pop()
    {
        if !pass.rewritten.contains(&key) {
            activation.pending.set_row(key, None);
        }
    }

    let is_page_done = pass.expired.is_empty() && !pass.is_reading;
    if is_page_done {
        if pass.next.is_none() {
            let collect_ms =
                wall_ms + COLLECT_INTERVAL_MS.max(until_ms.saturating_sub(wall_ms) / 2);
            // The pass has deleted the rows that had expired when it began.
            let has_rows_left = until_ms > pass.began_ms;
            activation.record_mut().overflow =
                has_rows_left.then_some(ReplyOverflow { until_ms, collect_ms });
            return;
        }

        // The next page may show an expired value of a row whose new value is not committed yet.
        let written = activation.uncommitted().flat_map(|changes| &changes.rows);
        pass.rewritten = written.map(|(key, _)| key.clone()).collect();
        pass.is_reading = true;
        outputs.push_back(Output::range(RangePurpose::Replies(id.clone()), pass.next.take()));
    }
    activation.reply_rows.collection = Some(pass);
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
    let first = ReplyOverflow { until_ms, collect_ms: until_ms };
    let overflow = record.overflow.get_or_insert(first);
    overflow.until_ms = overflow.until_ms.max(until_ms);

    let key = row_key(address, key);
    let value = row.to_row();
    activation.reply_rows.note_write(&key, value.as_ref());
    activation.pending.set_row(key, value);
    row.replies_len()
}

fn has_spare_row(activation: &Activation) -> bool {
    activation.pending.has_capacity() && activation.pending.spare_rows() > CALL_ROWS
}

fn row_key(address: &EntityAddress, key: &ReplyKey) -> String {
    format!("{}{key}", rows::replies(address))
}
