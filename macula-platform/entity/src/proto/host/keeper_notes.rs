//! Part of a host that keeps [the keepers of its kinds](crate::placement::keeper_notes) known.
//!
//! A record forgets a keeper only after the table has shown a note for it.
//!
//! A *keeper* is an entity of the system kind that keeps items for other entities. The deletion of an entity has to ask its
//! keepers, so its record names them. Items can outlast that record. So a *note* in the placement *table* names the keeper for the
//! whole kind. A record without state and reminders is *obsolete* once its replies and the stamp of its last message have expired.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::messages::Output;
use crate::address::EntityAddress;
use crate::draft::EntityDraft;
use crate::placement::keeper_notes::{KeeperNote, KeeperNotes};

/// Time after which a note is written again that the table does not show.
const REWRITE_DELAY: Duration = Duration::from_secs(10);

/// Function that returns the keepers which the deletion of an entity asks, from the notes and from all else that the node knows.
pub(crate) type KeeperFinder =
    Box<dyn Fn(&EntityAddress, &KeeperNotes) -> Vec<EntityAddress> + Send>;

#[derive(derive_more::Debug, Default)]
pub(crate) struct HostKeeperNotes {
    pub(super) stored: KeeperNotes,
    /// Times at which notes were written that the table did not show then.
    written: BTreeMap<(Arc<str>, KeeperNote), Instant>,
    /// Without this function, a deletion asks the noted keepers.
    #[debug(skip)]
    pub(crate) finder: Option<KeeperFinder>,
}

impl HostKeeperNotes {
    /// Returns the keepers that the deletion of an entity asks beside those in its record.
    pub(super) fn of_entity(&self, entity: &EntityAddress) -> Vec<EntityAddress> {
        match &self.finder {
            Some(find) => find(entity, &self.stored),
            None => self.stored.of_entity(entity).collect(),
        }
    }

    /// Notes the keepers of an entity without data, and empties its record once that is obsolete.
    ///
    /// A keeper for which the kind has no space stays in the record, until the entity is deleted.
    pub(super) fn retire(
        &mut self,
        now: Instant,
        wall_ms: u64,
        address: &EntityAddress,
        draft: &mut EntityDraft,
        outputs: &mut VecDeque<Output>,
    ) {
        // An entity with a state or reminders has no such time, and keeps its record.
        let Some(obsolete_ms) = draft.record().obsolete_ms() else { return };

        let mut awaits_note = false;
        for keeper in draft.record().keepers() {
            let note = KeeperNote::of(address, keeper);
            if self.lacks(address.kind(), &note) {
                awaits_note = true;
                self.write(now, address, note, outputs);
            }
        }
        if obsolete_ms > wall_ms {
            return;
        }

        // A newer stamp postpones the end of the record, so that the table has time to show the note.
        if awaits_note {
            draft.record_mut().renew_stamp(wall_ms);
            return;
        }
        let is_noted =
            |keeper: &str| self.stored.contains(address.kind(), &KeeperNote::of(address, keeper));
        // If that leaves the record empty, the commit deletes its row.
        draft.shrink_record(|record| {
            record.clear_history();
            record.forget_keepers(is_noted);
        });
    }

    /// Returns true if the table lacks a note, and has space for it.
    fn lacks(&self, kind: &str, note: &KeeperNote) -> bool {
        !self.stored.contains(kind, note) && note.fits_beside(self.stored.notes(kind).count())
    }

    /// Writes a note that the table lacks, unless that is under way, or the notes under way have taken its space.
    fn write(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        note: KeeperNote,
        outputs: &mut VecDeque<Output>,
    ) {
        let kind = &address.shard().kind;
        let stored_count = self.stored.notes(kind).count();
        self.written.retain(|(kind, note), at| {
            now < *at + REWRITE_DELAY && !self.stored.contains(kind, note)
        });
        let written_count = self.written.keys().filter(|(other, _)| other == kind).count();
        let has_space = note.fits_beside(stored_count + written_count);

        let key = note.key(kind);
        let entry = (Arc::clone(kind), note);
        if has_space && !self.written.contains_key(&entry) {
            self.written.insert(entry, now);
            outputs.push_back(Output::NoteKeeper(key));
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};

    use super::*;
    use crate::rows::record::EntityRecord;

    #[test]
    fn obsolete_record_stays_while_the_table_lacks_the_note_of_its_keeper() {
        let address = EntityAddress::new("cart", "a").unwrap();
        let mut record = EntityRecord::default();
        record.note_keeper("mail");
        record.renew_stamp(1);
        let wall_ms = record.obsolete_ms().unwrap();

        let mut draft = EntityDraft::new(Some(record));
        let mut outputs = VecDeque::new();
        HostKeeperNotes::default().retire(
            TokioClock.now(),
            wall_ms,
            &address,
            &mut draft,
            &mut outputs,
        );

        assert!(matches!(outputs.make_contiguous(), [Output::NoteKeeper(_)]), "{outputs:?}");
        assert_eq!(Vec::from_iter(draft.record().keepers()), ["mail"]);
        assert!(draft.record().obsolete_ms().unwrap() > wall_ms);
        assert!(draft.pending().has_record(), "the later time is not committed");
    }
}
