//! Part of a host that keeps [the queues of its kinds](crate::placement::kind_queues) known.
//!
//! A record forgets a queue only after the table has shown a note for it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::activation::Activation;
use super::messages::Output;
use crate::address::EntityAddress;
use crate::placement::kind_queues::{KindQueues, NotedQueue};

/// Time after which a note is written again that the table does not show.
const REWRITE_DELAY: Duration = Duration::from_secs(10);

/// Function that returns the queues which the deletion of an entity asks, from the notes and from all else that the node knows.
pub(crate) type QueueFinder = Box<dyn Fn(&EntityAddress, &KindQueues) -> Vec<EntityAddress> + Send>;

#[derive(derive_more::Debug, Default)]
pub(crate) struct HostQueueNotes {
    pub(super) stored: KindQueues,
    /// Times at which notes were written that the table did not show then.
    written: BTreeMap<(Arc<str>, NotedQueue), Instant>,
    /// Without this function, a deletion asks the noted queues.
    #[debug(skip)]
    pub(crate) finder: Option<QueueFinder>,
}

impl HostQueueNotes {
    /// Returns the queues that the deletion of an entity asks beside those in its record.
    pub(super) fn of_entity(&self, entity: &EntityAddress) -> Vec<EntityAddress> {
        match &self.finder {
            Some(find) => find(entity, &self.stored),
            None => self.stored.of_entity(entity).collect(),
        }
    }

    /// Notes the queues of an entity without data, and empties its record once that is obsolete.
    ///
    /// A queue for which the kind has no space stays in the record, until the entity is deleted.
    pub(super) fn retire(
        &mut self,
        now: Instant,
        wall_ms: u64,
        address: &EntityAddress,
        activation: &mut Activation,
        outputs: &mut VecDeque<Output>,
    ) {
        let Some(obsolete_ms) = activation.record().obsolete_ms() else { return };

        let mut awaits_note = false;
        for queue in activation.record().used_queues() {
            awaits_note |= self.write(now, address, NotedQueue::of(address, queue), outputs);
        }
        if obsolete_ms > wall_ms {
            return;
        }

        if awaits_note {
            activation.record_mut().renew_stamp(wall_ms);
            return;
        }
        let is_noted =
            |queue: &str| self.stored.contains(address.kind(), &NotedQueue::of(address, queue));
        // If that leaves the record empty, the commit deletes its row.
        activation.shrink_record(|record| {
            record.clear_history();
            record.forget_queues(is_noted);
        });
    }

    /// Writes a note, unless that is under way. Returns true if the table lacks the note, and has space for it.
    fn write(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        note: NotedQueue,
        outputs: &mut VecDeque<Output>,
    ) -> bool {
        let kind = &address.shard().kind;
        if self.stored.contains(kind, &note) {
            return false;
        }
        let stored_count = self.stored.notes(kind).count();
        if !note.fits_beside(stored_count) {
            return false;
        }

        self.written.retain(|(kind, note), at| {
            now < *at + REWRITE_DELAY && !self.stored.contains(kind, note)
        });
        let written_count = self.written.keys().filter(|(other, _)| other == kind).count();
        let has_space = note.fits_beside(stored_count + written_count);

        let key = note.key(kind);
        let entry = (Arc::clone(kind), note);
        if has_space && !self.written.contains_key(&entry) {
            self.written.insert(entry, now);
            outputs.push_back(Output::NoteQueue(key));
        }
        true
    }
}
