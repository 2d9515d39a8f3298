//! Final deletion of an entity, as its record stores it.
//!
//! 1. The deleting commit removes the data, and *closes* the entity. A closed entity runs no turn.
//! 2. The closed entity drops all its messages, and asks each keeper that it may have used to remove its items. Messages of one sender
//!    keep their order, so that request is behind all old items, and before all new ones.
//! 3. The entity opens as a new one. Until the first receipt of a keeper, the entity drops the reports of that keeper. That
//!    receipt is behind all old reports, and before all new ones.
//! 4. The deletion ends when each keeper has confirmed that the items are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::failures::WorkFailures;
use super::{EntityRecord, encode};
use crate::address::{EntityAddress, SYSTEM_KIND};
use crate::limits::{RETRY_WINDOW, millis};
use crate::rows;
use crate::wire::EntityMessage;
use crate::wire::erasure::{ERASE_ITEMS_REQUEST, ErasureReceipt};

/// Length of the names of keepers that a row takes beside the longest record, in bytes. Release 0.4.0 notes no further ones.
const KEEPERS_SPARE_LEN: usize = 4 << 10;

/// Bytes that a keeper counts beside its name.
const KEEPER_OVERHEAD: usize = 32;

/// Time after which a deletion ends without a receipt. A keeper may have lost its record, or lack the right to answer.
const RECEIPT_TIMEOUT: Duration = Duration::from_hours(24);

/// Due time of a closed entity, which has passed by any clock.
const CLOSED_DUE_MS: u64 = 1;

/// Work that is left of a deletion.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PendingDeletion {
    is_closed: bool,
    #[serde(rename = "queues")]
    keepers: BTreeMap<String, KeeperErasure>,
    /// Time at which the wait for receipts ends.
    until_ms: u64,
}

/// Progress of one keeper. The number is the stamp of the request, which tells its receipts from those of an earlier deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum KeeperErasure {
    Unsent,
    Sent(u64),
    Accepted(u64),
}

/// Row of a message that asks a keeper to remove items.
pub(crate) struct ErasureRow {
    pub(crate) keeper: EntityAddress,
    pub(crate) key: String,
    pub(crate) value: Bytes,
}

impl EntityRecord {
    /// Returns true until a deletion has emptied the inbox, and all keepers have removed the items.
    pub(crate) const fn is_being_deleted(&self) -> bool {
        self.deletion.is_some()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.deletion.as_ref().is_some_and(|deletion| deletion.is_closed)
    }

    /// Returns true if the record has more than an earlier deletion has left.
    pub(crate) fn has_content(&self) -> bool {
        let has_replies = match self.deleted_ms {
            Some(_) => self.has_reply_content(),
            None => self.reply_count() > 0 || self.overflow.is_some(),
        };
        self.data_len() > 0 || self.has_keepers() || has_replies
    }

    pub(crate) fn has_keepers(&self) -> bool {
        !self.keepers.is_empty()
    }

    pub(crate) fn keepers(&self) -> impl Iterator<Item = &str> {
        self.keepers.iter().map(String::as_str)
    }

    /// Returns the keepers whose last receipt a deletion still lacks.
    pub(crate) fn awaited_keepers(&self) -> impl Iterator<Item = &str> {
        self.deletion.iter().flat_map(|deletion| deletion.keepers.keys()).map(String::as_str)
    }

    /// Returns the length of the names of keepers that counts against the limit of the record, once some further ones are noted.
    pub(crate) fn keepers_excess_len<'a>(
        &self,
        further: impl IntoIterator<Item = &'a str>,
    ) -> usize {
        let new: BTreeSet<_> =
            further.into_iter().filter(|name| !self.keepers.contains(*name)).collect();
        let known = self.keepers().chain(self.awaited_keepers());
        (names_len(known) + names_len(new.into_iter())).saturating_sub(KEEPERS_SPARE_LEN)
    }

    /// Returns true if the entity has no data, and a caller may still retry a call from before its deletion.
    pub(crate) fn was_just_deleted(&self, now_ms: u64) -> bool {
        let is_recent = |at_ms| now_ms.saturating_sub(at_ms) < millis(RETRY_WINDOW);
        self.deleted_ms.is_some_and(is_recent) && self.data_len() == 0
    }

    pub(crate) fn deletion_due_ms(&self) -> Option<u64> {
        let deletion = self.deletion.as_ref()?;
        Some(if deletion.is_closed { CLOSED_DUE_MS } else { deletion.until_ms })
    }

    /// Notes that the entity has sent an item to a keeper.
    pub(crate) fn note_keeper(&mut self, keeper: &str) {
        if !self.keepers.contains(keeper) {
            self.keepers.insert(keeper.to_owned());
        }
    }

    /// Removes the keepers that a deletion finds without the record.
    pub(crate) fn forget_keepers(&mut self, is_known: impl Fn(&str) -> bool) {
        self.keepers.retain(|keeper| !is_known(keeper));
    }

    /// Makes a record without data last as long as after a message.
    pub(crate) fn renew_stamp(&mut self, now_ms: u64) {
        self.stamp = self.stamp.max(now_ms.saturating_mul(1_000));
    }

    /// Removes all data but the labels, whose rows the caller deletes, and closes the entity.
    pub(crate) fn begin_deletion(&mut self, now_ms: u64) {
        self.delete();
        self.erase_replies();
        self.failures = WorkFailures::default();

        // The stamp gives the record a time at which it is obsolete.
        self.renew_stamp(now_ms);
        self.deleted_ms = Some(now_ms);

        let deletion = self.deletion.get_or_insert_default();
        deletion.is_closed = true;
        for keeper in std::mem::take(&mut self.keepers) {
            deletion.keepers.insert(keeper, KeeperErasure::Unsent);
        }
    }

    /// Returns the request to the next keeper that has got none. The row belongs into one commit with the record.
    pub(crate) fn next_erasure(&mut self, from: &EntityAddress, now_ms: u64) -> Option<ErasureRow> {
        let keepers = self.deletion.as_ref()?.keepers.iter();
        let keeper = keepers
            .filter(|(_, progress)| **progress == KeeperErasure::Unsent)
            .find_map(|(name, _)| EntityAddress::new(SYSTEM_KIND, name).ok())?;

        // The name is the request. The body is a request without an effect, as in the rows that are stored already.
        let message = EntityMessage { name: ERASE_ITEMS_REQUEST.to_owned(), body: encode(&"wait") };
        let (stamp, value) = self.next_message(message, now_ms);

        let deletion = self.deletion.as_mut()?;
        deletion.keepers.insert(keeper.id().to_owned(), KeeperErasure::Sent(stamp));
        deletion.until_ms = now_ms.saturating_add(millis(RECEIPT_TIMEOUT));
        Some(ErasureRow { key: rows::message(&keeper, stamp, from), keeper, value })
    }

    /// Opens the entity, after its inbox was emptied and all keepers were asked.
    pub(crate) fn reopen(&mut self) {
        if let Some(deletion) = &mut self.deletion {
            deletion.is_closed = false;
        }
        self.deletion.take_if(|deletion| deletion.keepers.is_empty());
    }

    /// Ends the deletion without the receipts that are missing.
    pub(crate) fn abandon_receipts(&mut self) {
        self.deletion = None;
    }

    /// Applies the receipt in the message with a key. Returns true if the record has changed.
    pub(crate) fn apply_receipt(&mut self, key: &str, receipt: ErasureReceipt) -> bool {
        let Some(deletion) = &mut self.deletion else { return false };
        let Some(keeper) = sending_keeper(key) else { return false };
        let Some(progress) = deletion.keepers.get_mut(keeper.id()) else { return false };
        let accepted = KeeperErasure::Accepted(receipt.stamp);
        if *progress != KeeperErasure::Sent(receipt.stamp) && *progress != accepted {
            return false;
        }

        *progress = accepted;
        if receipt.is_complete {
            deletion.keepers.remove(keeper.id());
        }
        self.deletion.take_if(|deletion| !deletion.is_closed && deletion.keepers.is_empty());
        true
    }

    /// Returns true if the message with a key is the report of an item from before a deletion.
    pub(crate) fn is_stale_report(&self, key: &str) -> bool {
        if self.deleted_ms.is_none() && !self.is_being_deleted() {
            return false;
        }
        let Some(keeper) = sending_keeper(key) else { return false };

        let progress =
            self.deletion.as_ref().and_then(|deletion| deletion.keepers.get(keeper.id()));
        let is_before_receipt = matches!(progress, Some(KeeperErasure::Sent(_)));
        // A stored record may lack the names of its keepers, so the deletion may have missed this one. But the new entity has not used it.
        let is_unused = self.deleted_ms.is_some()
            && !self.keepers.contains(keeper.id())
            && names_len(self.keepers()) < KEEPERS_SPARE_LEN;
        is_before_receipt || is_unused
    }
}

fn sending_keeper(key: &str) -> Option<EntityAddress> {
    rows::parse_sender(key).filter(EntityAddress::is_keeper)
}

fn names_len<'a>(keepers: impl Iterator<Item = &'a str>) -> usize {
    keepers.map(|name| name.len() + KEEPER_OVERHEAD).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Deletes an entity that has used the keeper `mail`, and returns the stamp of its request.
    fn delete(record: &mut EntityRecord) -> u64 {
        record.note_keeper("mail");
        record.begin_deletion(5);
        let row = record.next_erasure(&EntityAddress::new("chat", "a").unwrap(), 5).unwrap();
        record.reopen();
        rows::parse_stamp(&row.key).unwrap()
    }

    #[test]
    fn keepers_are_stored_under_their_released_names() {
        #[derive(Deserialize)]
        struct ReleasedRecord {
            queues: Vec<String>,
            deletion: ReleasedDeletion,
        }
        #[derive(Deserialize)]
        struct ReleasedDeletion {
            queues: BTreeMap<String, BTreeMap<String, u64>>,
        }

        let mut record = EntityRecord::default();
        let stamp = delete(&mut record);
        record.note_keeper("post");

        let stored: ReleasedRecord = macula_core::wire::decode(&encode(&record)).unwrap();
        assert_eq!(stored.queues, ["post"]);
        assert_eq!(stored.deletion.queues["mail"]["sent"], stamp);
    }

    #[test]
    fn reports_are_stale_until_the_receipt_of_the_last_deletion() {
        let key = "inbox/chat/000/a\t01-macula-jobs/mail";
        let mut record = EntityRecord::default();
        let earlier = delete(&mut record);
        let stamp = delete(&mut record);
        record.note_keeper("mail");

        record.apply_receipt(key, ErasureReceipt { stamp: earlier, is_complete: true });
        assert!(record.is_stale_report(key));

        record.apply_receipt(key, ErasureReceipt { stamp, is_complete: false });
        assert!(!record.is_stale_report(key) && record.is_being_deleted());

        record.apply_receipt(key, ErasureReceipt { stamp, is_complete: true });
        assert!(!record.is_being_deleted());
        assert!(record.is_stale_report("inbox/chat/000/a\t01-macula-jobs/unused"));
    }
}
