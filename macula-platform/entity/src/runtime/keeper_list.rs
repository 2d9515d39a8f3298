//! List of the [keepers](crate::system_kind) that have items, by which a deletion finds those that the record of its entity does not name.
//!
//! An item can outlast the record of its entity, but that record names the keeper for ten minutes after the item was sent. An older
//! item is a message to its keeper, or the state of the keeper names the kind of its entity. So the record and a recent list
//! together name all keepers of an entity, also after a restore, and whichever host has dropped the record.
//!
//! A node without the right to all keepers has no list, and relies on [the notes of the kind](crate::placement::keeper_notes).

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
use crate::forwarding::{SettledMessages, settle};
use crate::placement::keeper_notes::KeeperNotes;
use crate::rows;
use crate::rows::record::EntityRecord;
use crate::store::EntityStore;
use crate::store::scan::RowScan;
use crate::store::selection::EntityStores;
use crate::system_kind::{KeeperContent, KeeperText, SenderKinds, SystemKind};
use crate::wire::StoreMarker;

/// Time for which a list serves further deletions. Records expire by the wall clock, so that clock measures this time too.
const AGE_MAX: Duration = Duration::from_secs(30);

/// Maximum number of the keepers of other tenants that a deletion asks because of the list.
const FOREIGN_KEEPERS_MAX: usize = 256;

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
    /// Senders of each keeper that has items; `None` if they are unknown.
    keepers: BTreeMap<EntityAddress, Option<SenderKinds>>,
}

impl KeeperListCache {
    /// Reads the list, unless a recent one is there.
    pub(super) async fn refresh(
        &self,
        system: &dyn SystemKind,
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
        let mut list = KeeperList { read_at, store: chosen, keepers: BTreeMap::new() };
        // A message may become an item meanwhile, so the messages are read first.
        Box::pin(settle(&*store, SettledMessages::All)).await?;
        let messages = read_messages(system, &*store).await?;
        list.read_states(system, &*store).await?;
        for (keeper, senders) in messages {
            list.add_messages(keeper, senders);
        }

        *self.latest.lock() = Some(Arc::new(list));
        Ok(())
    }

    /// Drops the list of a node that may not read it, and warns once.
    pub(super) fn abandon(&self, system: &dyn SystemKind) {
        *self.latest.lock() = None;
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!("{}", system.describe(KeeperText::DeniedList));
        }
    }

    /// Returns the keepers that may have items of an entity, by the latest list and the notes of its kind.
    pub(super) fn keepers_of(
        &self,
        system: &dyn SystemKind,
        entity: &EntityAddress,
        notes: &KeeperNotes,
    ) -> BTreeSet<EntityAddress> {
        let noted = notes.of_entity(entity);
        let Some(list) = self.latest.lock().clone() else { return noted.collect() };

        let mut keepers = BTreeSet::new();
        let mut foreign = Vec::new();
        for (keeper, senders) in &list.keepers {
            if senders.as_ref().is_some_and(|it| !it.may_contain(keeper.id(), entity)) {
                continue;
            }
            if SenderKinds::is_foreign(keeper.id(), entity) {
                foreign.push(keeper);
            } else {
                keepers.insert(keeper.clone());
            }
        }

        if foreign.len() <= FOREIGN_KEEPERS_MAX {
            keepers.extend(foreign.into_iter().cloned());
        } else {
            let text = system.describe(KeeperText::SkippedKeepers);
            tracing::warn!(%entity, count = foreign.len(), "{text}");
            keepers.extend(noted.filter(|keeper| list.keepers.contains_key(keeper)));
        }
        keepers
    }
}

impl KeeperList {
    async fn read_states(
        &mut self,
        system: &dyn SystemKind,
        store: &dyn EntityStore,
    ) -> Result<(), Error> {
        let states = rows::states(SYSTEM_KIND);
        let visit = |key: &str, row: &Bytes| {
            let name = key.strip_prefix(&states).unwrap_or(key);
            let Ok(keeper) = EntityAddress::new(SYSTEM_KIND, name) else { return };
            let content = EntityRecord::from_row(row).map_or(KeeperContent::Unknown, |record| {
                KeeperContent::of(system, record.state.as_deref())
            });

            let senders = match content {
                KeeperContent::Empty => return,
                KeeperContent::Of(senders) => Some(senders),
                KeeperContent::Unknown => None,
            };
            self.keepers.insert(keeper, senders);
        };
        Ok(RowScan::of_prefix(store, &states).for_each(visit).await?)
    }

    fn add_messages(&mut self, keeper: EntityAddress, senders: Option<Vec<EntityAddress>>) {
        let Some(senders) = senders else {
            self.keepers.insert(keeper, None);
            return;
        };

        let listed =
            self.keepers.entry(keeper.clone()).or_insert_with(|| Some(SenderKinds::default()));
        if let Some(known) = listed {
            senders.iter().for_each(|sender| known.insert(keeper.id(), sender));
        }
    }
}

/// Returns the senders of the items that are on their way to each keeper; `None` for a keeper with a page of messages or more.
async fn read_messages(
    system: &dyn SystemKind,
    store: &dyn EntityStore,
) -> Result<BTreeMap<EntityAddress, Option<Vec<EntityAddress>>>, Error> {
    let mut found = BTreeMap::new();
    let mut inboxes = RowScan::of_prefix(store, &rows::kind_inboxes(SYSTEM_KIND));
    while let Some(page) = inboxes.next_page().await? {
        // A full keeper can have any number of messages, and a deletion must not wait for a read of them all.
        let receiver = |(key, _): &(String, Bytes)| rows::parse_message(key);
        if page.has_more
            && let Some(keeper) = page.rows.first().and_then(receiver)
            && page.rows.last().and_then(receiver).as_ref() == Some(&keeper)
        {
            inboxes.skip_prefix(&rows::inbox(&keeper));
            found.insert(keeper, None);
            continue;
        }

        for (key, row) in &page.rows {
            if let Some((keeper, sender)) = rows::parse_message(key).zip(rows::parse_sender(key))
                && wire::decode(row).is_ok_and(|message| system.is_item(&message))
                && let Some(senders) = found.entry(keeper).or_insert_with(|| Some(Vec::new()))
            {
                senders.push(sender);
            }
        }
    }
    Ok(found)
}
