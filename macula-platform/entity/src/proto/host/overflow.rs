//! Move of stored replies from the record to rows of their own, so that the record stays short and has space for the state.
//!
//! A reply is stored so that a repeated call gets it again: in the *session* of its client, and also under the *key* of a call that
//! has one. The *pending* commit is the next one of the entity. A *pass* of the upkeep deletes the expired rows.

use super::awaited::{Awaited, Step};
use super::entity_upkeep::EntityUpkeep;
use super::reply_rows::{ReplyRows, row_key};
use crate::address::EntityAddress;
use crate::draft::EntityDraft;
use crate::draft::changes::{CALL_ROWS, COMMIT_DATA_LEN_MAX};
use crate::draft::turn_changes::TurnCost;
use crate::limits::RECORD_LEN_MAX;
use crate::rows::record::EntityRecord;
use crate::rows::record::replies::{ReplyKey, ReplyOverflow};

/// Length of the replies that stay in a record, in bytes. Each commit writes them again, but a session there saves a read for
/// each call of its client.
const KEPT_LEN: usize = 32 << 10;

/// Length of the replies with a key among them, in bytes. A key is seldom used again, so few are worth their writes.
const KEPT_KEYED_LEN: usize = 1 << 10;

/// Space that the result of a turn needs, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct NeededSpace {
    /// Length of the record after the turn, without the replies that it has now.
    pub(super) record_len: usize,
    pub(super) messages_len: usize,
    /// Client whose session the turn changes.
    pub(super) client: Option<u64>,
}

impl NeededSpace {
    pub(super) const fn of_turn(cost: TurnCost) -> Self {
        let record_len = cost.data_len + cost.keepers_len;
        Self { record_len, messages_len: cost.messages_len, client: None }
    }

    /// Returns the space for a turn that leaves the data of a record as it is.
    pub(super) fn of_record(record: &EntityRecord) -> Self {
        let record_len = record.data_len() + record.keepers_excess_len([]);
        Self { record_len, messages_len: 0, client: None }
    }
}

/// Parts of an entity that a moved reply concerns.
pub(super) struct ReplyMover<'a> {
    pub(super) address: &'a EntityAddress,
    pub(super) draft: &'a mut EntityDraft,
    pub(super) reply_rows: &'a mut ReplyRows,
    pub(super) upkeep: &'a mut EntityUpkeep,
}

impl ReplyMover<'_> {
    /// Moves the oldest replies to rows, until the record and the pending commit have the space for a result.
    pub(super) fn make_space(&mut self, needed: NeededSpace) -> Step {
        let record = self.draft.record();
        let mut len = record.replies_len();
        let mut keyed_len = record.keyed_replies_len();
        let fits_record = |len| needed.record_len + len <= RECORD_LEN_MAX;

        // Replies move once they have twice the length that stays, so that not each call has to move one.
        if fits_record(len) && len <= 2 * KEPT_LEN && keyed_len <= 2 * KEPT_KEYED_LEN {
            // Without moved replies, a commit that had the capacity to start the turn also has it for the result.
            return if record.overflow.is_none() {
                Step::Done
            } else {
                self.fit_commit(needed, len)
            };
        }

        // The session of the caller stays, because the turn is about to change it.
        let own = needed.client.map(ReplyKey::Client);
        let mut others = record.oldest_replies().filter(|key| Some(key) != own.as_ref()).peekable();
        while (len > KEPT_LEN || keyed_len > KEPT_KEYED_LEN || !fits_record(len))
            && self.draft.pending().has_spare_row()
            && let Some(key) = others.next()
        {
            let moved_len = self.move_reply(&key, usize::MAX);
            len -= moved_len;
            // The replies with a key move first.
            keyed_len = keyed_len.saturating_sub(moved_len);
        }

        // If no other reply is left, `move_excess` moves the new outcome itself.
        if !fits_record(len) && others.peek().is_some() {
            return Step::Wait(Awaited::Commit);
        }
        self.fit_commit(needed, len)
    }

    /// Moves the outcome of the last call to rows, as far as it does not fit into the record by itself.
    pub(super) fn move_excess(&mut self) {
        let data_len = NeededSpace::of_record(self.draft.record()).record_len;
        let free_in_record = RECORD_LEN_MAX.saturating_sub(data_len);

        loop {
            let used_len = data_len + self.draft.pending().rows_len();
            let free_in_commit = COMMIT_DATA_LEN_MAX.saturating_sub(used_len);
            let record = self.draft.record();
            if record.replies_len() <= free_in_commit.min(free_in_record) {
                return;
            }

            let Some(key) = record.oldest_replies().next() else {
                debug_assert!(false, "a record without replies has a length of replies");
                return;
            };
            self.move_reply(&key, free_in_commit.min(RECORD_LEN_MAX));
        }
    }

    /// Waits unless the pending commit can take a result. Without rows it has to, because a wait would free nothing.
    fn fit_commit(&self, needed: NeededSpace, replies_len: usize) -> Step {
        let pending = self.draft.pending();
        let len = pending.rows_len() + needed.record_len + needed.messages_len + replies_len;
        let fits = pending.spare_rows() >= CALL_ROWS && len <= COMMIT_DATA_LEN_MAX;
        if fits || pending.rows().is_empty() { Step::Done } else { Step::Wait(Awaited::Commit) }
    }

    /// Moves one entry to its row, and returns its length.
    fn move_reply(&mut self, key: &ReplyKey, session_len_max: usize) -> usize {
        let record = self.draft.record_mut();
        let row = record.take_reply(key, session_len_max);
        let until_ms = row.replies_until_ms().unwrap_or_default();
        let first = ReplyOverflow { until_ms, collect_ms: until_ms, has_only_keys: true };
        record.overflow.get_or_insert(first).add_row(key, until_ms);

        // A lookup or a pass may have read an older value of the row.
        let key = row_key(self.address, key);
        let value = row.to_row(self.address);
        self.reply_rows.note_write(&key, value.as_ref());
        self.upkeep.note_write(&key);
        self.draft.pending_mut().set_row(key, value);
        row.replies_len()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use macula_core::clock::{Clock as _, TokioClock};

    use super::*;
    use crate::proto::host::activation::Activation;
    use crate::proto::host::entity_upkeep::UpkeepTarget;
    use crate::store::RowPage;
    use crate::wire::{CallAttempt, EntityCallId, EntityMessage};

    /// Time at which the replies from the time zero have expired.
    const WALL_MS: u64 = 1_000_000;

    fn address() -> EntityAddress {
        EntityAddress::new("cart", "a").unwrap()
    }

    /// Returns a record in which each client has got one reply at a time.
    fn record_with_replies(clients: Range<u64>, reply_len: usize, at_ms: u64) -> EntityRecord {
        let mut record = EntityRecord::default();
        for client in clients {
            let message = EntityMessage { name: "call".to_owned(), body: "".into() };
            let call = CallAttempt::new(address(), message, EntityCallId { client, serial: 1 });
            record.store_outcome(&call, &Ok(vec![0; reply_len].into()), at_ms, 0);
        }
        record
    }

    fn loaded(record: EntityRecord) -> Activation {
        let mut entity = Activation::new(1, TokioClock.now());
        entity.finish_load(EntityDraft::new(Some(record)));
        entity
    }

    fn advance_upkeep(entity: &mut Activation) -> Option<Range<String>> {
        let address = address();
        let target = UpkeepTarget {
            address: &address,
            draft: &mut entity.draft,
            commits: &entity.commits,
            reply_rows: &mut entity.reply_rows,
            rows_max: None,
            takes_wide_commits: false,
        };
        entity.upkeep.advance(TokioClock.now(), WALL_MS, target)
    }

    #[test]
    fn turn_waits_if_one_commit_cannot_move_enough_replies() {
        let mut entity = loaded(record_with_replies(0..100, 1, WALL_MS));
        let needed = NeededSpace { record_len: RECORD_LEN_MAX, messages_len: 0, client: None };
        assert_eq!(entity.reply_mover(&address()).make_space(needed), Step::Wait(Awaited::Commit));

        let moved = entity.draft.pending().rows().len();
        assert!((1..100).contains(&moved), "{moved} replies have moved");
        assert_eq!(entity.record().reply_count(), 100 - moved);
    }

    #[test]
    fn upkeep_keeps_a_reply_that_has_replaced_an_expired_row_during_the_read() {
        let address = address();
        let mut record = record_with_replies(0..1, 2 * KEPT_LEN + 1, WALL_MS);
        record.overflow = Some(ReplyOverflow { until_ms: 1, collect_ms: 1, has_only_keys: false });
        let needed = NeededSpace::of_record(&record);
        let mut entity = loaded(record);
        assert!(advance_upkeep(&mut entity).is_some(), "the upkeep does not read");

        assert_eq!(entity.reply_mover(&address).make_space(needed), Step::Done);
        let moved = entity.draft.pending().rows().to_vec();
        let key = row_key(&address, &ReplyKey::Client(0));
        assert!(matches!(moved.as_slice(), [(written, Some(_))] if *written == key));

        let expired = record_with_replies(0..1, 1, 0).to_row(&address).unwrap();
        let page = RowPage { rows: vec![(key, expired)], has_more: false };
        entity.upkeep.finish_read(TokioClock.now(), &address, Some(page)).unwrap();
        assert_eq!(advance_upkeep(&mut entity), None);
        assert_eq!(entity.draft.pending().rows(), moved.as_slice());
    }
}
