//! Lookup of stored replies that have moved from the record to rows. `overflow` moves them, and the upkeep deletes them.
//!
//! A reply is stored so that a repeated call gets it again. A call can have two such rows: that of its client, and that of its key.
//! The *upkeep* is the work on an entity's rows that needs several commits.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::address::EntityAddress;
use crate::error::Error;
use crate::rows;
use crate::rows::own::RowWrite;
use crate::rows::record::EntityRecord;
use crate::rows::record::replies::ReplyKey;
use crate::store::RowPage;
use crate::wire::CallAttempt;

/// Knowledge of an entity about its rows with replies.
#[derive(Debug, Default)]
pub(super) struct ReplyRows {
    /// Rows that were read for the next call.
    known: BTreeMap<String, Option<Bytes>>,
    /// Key of the read in flight.
    reading: Option<String>,
}

/// Result of looking for the rows that may have the outcome of a call.
#[derive(Debug)]
pub(super) enum ReplyLookup {
    /// The replies to the caller in those rows; `None` if the entity has no such rows.
    Known(Option<Box<EntityRecord>>),
    /// The row with this key has to be read first.
    Read(String),
    /// An earlier read has to end first.
    Reading,
    /// A row cannot be decoded. The call may have been committed before, so it must not run.
    Damaged(Error),
}

impl ReplyRows {
    /// Looks for the replies to a call. `uncommitted` has the writes of the entity that the store may lack, the newest first.
    pub(super) fn look_up<'a>(
        &mut self,
        record: &EntityRecord,
        call: &CallAttempt,
        uncommitted: &(impl Iterator<Item = &'a RowWrite> + Clone),
    ) -> ReplyLookup {
        // The record has an `overflow` while rows may have replies.
        if record.overflow.is_none() {
            return ReplyLookup::Known(None);
        }
        if self.reading.is_some() {
            return ReplyLookup::Reading;
        }

        let missing = record.missing_replies(call);
        let keys: Vec<_> = missing.iter().map(|key| row_key(&call.to, key)).collect();
        // Rows that were read for an earlier call would only take memory.
        self.known.retain(|key, _| keys.contains(key));

        let mut found = EntityRecord::default();
        for key in keys {
            // A write that is not committed is newer than anything that the store has returned.
            let written = uncommitted.clone().find(|(known, _)| *known == key);
            let written = written.map(|(_, value)| value);
            let Some(value) = written.or_else(|| self.known.get(&key)).cloned() else {
                self.reading = Some(key.clone());
                return ReplyLookup::Read(key);
            };

            if let Some(value) = &value {
                let Some(row) = EntityRecord::from_reply_row(value) else {
                    // The next call reads the row again, which an operator may have deleted by then.
                    self.known.remove(&key);
                    return ReplyLookup::Damaged(undecodable(&call.to, &key));
                };
                found.add_replies(row);
            }
            self.known.insert(key, value);
        }
        ReplyLookup::Known(Some(Box::new(found)))
    }

    /// Ends the read in flight. `page` is `None` if the read has failed.
    pub(super) fn finish_read(&mut self, page: Option<RowPage>) {
        debug_assert!(self.reading.is_some(), "a reply row has come that was not requested");
        if let Some(key) = self.reading.take()
            && let Some(mut page) = page
        {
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

pub(super) fn row_key(address: &EntityAddress, key: &ReplyKey) -> String {
    format!("{}{key}", rows::replies(address))
}

fn undecodable(address: &EntityAddress, key: &str) -> Error {
    Error::Undecodable(format!(
        "the stored reply {key:?} cannot be decoded, so its call is not handled again: \
         wait until the replies of {address} expire, or use `macula entity delete`"
    ))
}
