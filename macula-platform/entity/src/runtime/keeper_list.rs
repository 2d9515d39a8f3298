//! List of the queues that have jobs, by which a deletion finds those that the record of its entity does not name.
//!
//! A job can outlast the record of its entity, but that record names the queue for ten minutes after the job was sent. An older
//! job is a message to its queue, or the state of the queue names the kind of its entity. So the record and a recent list
//! together name all queues of an entity, also after a restore, and whichever host has dropped the record.
//!
//! A node without the right to all queues has no list, and relies on [the notes of the kind](crate::placement::keeper_notes).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;
use macula_platform_store::kv::command::Revision;
use parking_lot::Mutex;

use crate::address::{EntityAddress, SYSTEM_KIND};
use crate::error::Error;
use crate::limits::PAGE_ROWS;
use crate::placement::keeper_notes::KeeperNotes;
use crate::rows;
use crate::rows::record::EntityRecord;
use crate::store::selection::EntityStores;
use crate::store::{EntityStore, for_each_row};
use crate::wire::StoreMarker;
use crate::wire::erasure::{QueueContent, QueueSenders, has_job, is_foreign};

/// Time for which a list serves further deletions. Records expire by the wall clock, so that clock measures this time too.
const AGE_MAX: Duration = Duration::from_secs(30);

/// Maximum number of the queues of other tenants that a deletion asks because of the list.
const FOREIGN_QUEUES_MAX: usize = 256;

/// Latest list of a node.
#[derive(Debug, Default)]
pub(crate) struct KeeperListCache {
    /// Lock for the read, which concurrent deletions share.
    reading: tokio::sync::Mutex<()>,
    latest: Mutex<Option<Arc<KeeperList>>>,
    has_warned: AtomicBool,
}

#[derive(Debug)]
struct KeeperList {
    /// Wall clock at the beginning of the read.
    read_at: Duration,
    /// Revision at which the store was chosen.
    store: Revision,
    /// Senders of each queue that has jobs; `None` if they are unknown.
    queues: BTreeMap<EntityAddress, Option<QueueSenders>>,
}

impl KeeperListCache {
    /// Reads the list, unless a recent one is there.
    pub(super) async fn refresh(
        &self,
        stores: &EntityStores,
        marker: &StoreMarker,
        chosen: Revision,
    ) -> Result<(), Error> {
        let wanted_at = TokioClock.since_epoch();
        let _reading = self.reading.lock().await;
        let is_recent = |list: &Arc<KeeperList>| {
            list.store == chosen && list.read_at.abs_diff(wanted_at) < AGE_MAX
        };
        if self.latest.lock().as_ref().is_some_and(is_recent) {
            return Ok(());
        }

        let store = stores.open_marked(marker).await?;
        let read_at = TokioClock.since_epoch();
        let mut list = KeeperList { read_at, store: chosen, queues: BTreeMap::new() };
        // A message may become a job meanwhile, so the messages are read first.
        let messages = read_messages(&*store).await?;
        list.read_states(&*store).await?;
        for (queue, senders) in messages {
            list.add_messages(queue, senders);
        }

        *self.latest.lock() = Some(Arc::new(list));
        Ok(())
    }

    /// Drops the list of a node that may not read it, and warns once.
    pub(super) fn abandon(&self) {
        *self.latest.lock() = None;
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "this node may not use all queues, so its final deletions can miss jobs in the denied ones, and jobs from before a \
                 restore or an upgrade: to remove those too, delete the id as a prefix on a node with all rights"
            );
        }
    }

    /// Returns the queues that may have jobs of an entity, by the latest list and the notes of its kind.
    pub(super) fn keepers_of(
        &self,
        entity: &EntityAddress,
        notes: &KeeperNotes,
    ) -> BTreeSet<EntityAddress> {
        let noted = notes.of_entity(entity);
        let Some(list) = self.latest.lock().clone() else { return noted.collect() };

        let mut queues = BTreeSet::new();
        let mut foreign = Vec::new();
        for (queue, senders) in &list.queues {
            if senders.as_ref().is_some_and(|it| !it.may_contain(queue.id(), entity)) {
                continue;
            }
            if is_foreign(queue.id(), entity) {
                foreign.push(queue);
            } else {
                queues.insert(queue.clone());
            }
        }

        if foreign.len() <= FOREIGN_QUEUES_MAX {
            queues.extend(foreign.into_iter().cloned());
        } else {
            tracing::warn!(
                %entity,
                queues = foreign.len(),
                "a deletion skips queues of other tenants that neither its record nor a note names: \
                 if the entity has used those, also delete its id as a prefix"
            );
            queues.extend(noted.filter(|queue| list.queues.contains_key(queue)));
        }
        queues
    }
}

impl KeeperList {
    async fn read_states(&mut self, store: &dyn EntityStore) -> Result<(), Error> {
        let states = rows::states(SYSTEM_KIND);
        let visit = |key: &str, row: &Bytes| {
            let name = key.strip_prefix(&states).unwrap_or(key);
            let Ok(queue) = EntityAddress::new(SYSTEM_KIND, name) else { return };
            let content = EntityRecord::from_row(row)
                .map_or(QueueContent::Unknown, |record| QueueContent::of(record.state.as_deref()));

            let senders = match content {
                QueueContent::Empty => return,
                QueueContent::Of(senders) => Some(senders),
                QueueContent::Unknown => None,
            };
            self.queues.insert(queue, senders);
        };
        Ok(for_each_row(store, states.clone(), visit).await?)
    }

    fn add_messages(&mut self, queue: EntityAddress, senders: Option<Vec<EntityAddress>>) {
        let Some(senders) = senders else {
            self.queues.insert(queue, None);
            return;
        };

        let listed =
            self.queues.entry(queue.clone()).or_insert_with(|| Some(QueueSenders::default()));
        if let Some(known) = listed {
            senders.iter().for_each(|sender| known.insert(queue.id(), sender));
        }
    }
}

/// Returns the senders of the jobs that are on their way to each queue; `None` for a queue with a page of messages or more.
async fn read_messages(
    store: &dyn EntityStore,
) -> Result<BTreeMap<EntityAddress, Option<Vec<EntityAddress>>>, Error> {
    let inboxes = rows::kind_inboxes(SYSTEM_KIND);
    let end = rows::end_of(&inboxes);

    let mut found = BTreeMap::new();
    let mut next = Some(inboxes);
    while let Some(from) = next {
        let page = store.range(from, end.clone(), PAGE_ROWS).await?;
        next = page.next_key();

        // A full queue can have any number of messages, and a deletion must not wait for a read of them all.
        let receiver = |(key, _): &(String, Bytes)| rows::parse_message(key);
        if page.has_more
            && let Some(queue) = page.rows.first().and_then(receiver)
            && page.rows.last().and_then(receiver).as_ref() == Some(&queue)
        {
            next = Some(rows::end_of(&rows::inbox(&queue)));
            found.insert(queue, None);
            continue;
        }

        for (key, row) in &page.rows {
            if let Some((queue, sender)) = rows::parse_message(key).zip(rows::parse_sender(key))
                && wire::decode(row).is_ok_and(|message| has_job(&queue, &message))
                && let Some(senders) = found.entry(queue).or_insert_with(|| Some(Vec::new()))
            {
                senders.push(sender);
            }
        }
    }
    Ok(found)
}
