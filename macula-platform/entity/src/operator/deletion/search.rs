//! Search for all traces of the entities with a prefix.
//!
//! A search is no snapshot. A message may become a state while the search runs, so the inboxes of all kinds are read before
//! any state. The search then sees the message, or the state that has followed from it. For the same reason, the messages between
//! the servers of a store are forwarded first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::wire;

use crate::address::{EntityAddress, SYSTEM_KIND, check_kind, check_name};
use crate::error::Error;
use crate::forwarding::{SettledMessages, settle};
use crate::operator::stored::{kinds_in, read_record};
use crate::operator::unknown_kinds::check_known;
use crate::placement::keeper_notes::KeeperNote;
use crate::placement::table::PlacementTable;
use crate::rows::record::EntityRecord;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::store::EntityStore;
use crate::store::scan::RowScan;
use crate::system_kind::EntitySelection;
use crate::wire::erasure::ErasureReceipt;
use crate::wire::{EntityMessage, Request, Response, VolatileQuery};
use crate::{rows, service};

/// Time for which a search waits for a page of the volatile entities of a host.
const HOST_TIMEOUT: Duration = Duration::from_secs(3);

/// Entities that one read has found.
#[derive(Debug, Default)]
pub(super) struct TracePage {
    /// Entities with content, and keepers with rows.
    pub(super) live: Vec<EntityAddress>,
    /// Entities whose hosts still have work to do for the deletion.
    pub(super) unfinished: Vec<EntityAddress>,
    /// Host that has not said which volatile entities it has.
    pub(super) silent_host: Option<NodeId>,
    /// True if the records of all these entities are known to be decodable.
    pub(super) is_intact: bool,
}

/// Result of the search for the keepers that a deletion has to ask.
pub(super) enum KeeperSearch {
    Found(Vec<EntityAddress>),
    /// An item of a selected entity is still a message to this keeper.
    ItemOnItsWay(EntityAddress),
}

/// Place that a search has yet to read.
enum TraceSource {
    Inboxes { kind: String, from: String },
    Memory { host: NodeId, query: VolatileQuery },
    Records { kind: String, from: String },
}

/// Single pass over the store and the hosts.
pub(super) struct PrefixSearch {
    runtime: EntityRuntime,
    store: Arc<dyn EntityStore>,
    /// The placement when the search began.
    pub(super) table: PlacementTable,
    prefix: String,
    sources: VecDeque<TraceSource>,
}

impl EntitySelection {
    pub(super) fn new(prefix: &str) -> Result<Self, Error> {
        if prefix.is_empty() {
            let reason = "the prefix is empty, and would match all entities. Nothing was deleted";
            return Err(Error::Invalid(reason.to_owned()));
        }
        check_name("the prefix", prefix)?;
        Ok(Self { prefix: prefix.to_owned(), kinds: BTreeSet::new() })
    }

    fn contains(&self, entity: &EntityAddress) -> bool {
        entity.id().starts_with(&self.prefix)
            && (self.kinds.is_empty() || self.kinds.contains(entity.kind()))
    }

    /// Checks the kinds, and the rights of this node.
    pub(super) async fn check(&self, runtime: &EntityRuntime) -> Result<(), Error> {
        if self.kinds.is_empty() {
            return runtime.check_part(|| "**".to_owned());
        }
        for kind in &self.kinds {
            check_kind(kind)?;
            runtime.check_kind_access(kind)?;
            check_known(runtime, kind).await?;
        }
        Ok(())
    }

    /// Returns the selected kinds, with or without a host.
    pub(super) async fn find_kinds(
        &self,
        store: &dyn EntityStore,
        table: &PlacementTable,
    ) -> Result<BTreeSet<String>, Error> {
        if !self.kinds.is_empty() {
            return Ok(self.kinds.clone());
        }

        let mut kinds = kinds_in(store, "inbox/").await?;
        kinds.append(&mut kinds_in(store, "state/").await?);
        kinds.extend(table.hosted_kinds().map(str::to_owned));

        // The prefix `acme/ma` of a user must not match `acme/mail`, a keeper of the whole tenant.
        let is_tenant = self.prefix.split_once('/').is_some_and(|(_, rest)| rest.is_empty());
        if !is_tenant {
            kinds.remove(SYSTEM_KIND);
        }
        Ok(kinds)
    }
}

impl PrefixSearch {
    /// Begins a search; `None` if the cluster has never had an entity.
    pub(super) async fn begin(
        runtime: &EntityRuntime,
        selection: &EntitySelection,
    ) -> Result<Option<Self>, Error> {
        let table = runtime.read_table().await?;
        let Some((marker, _)) = &table.marker else { return Ok(None) };
        let store = runtime.0.parts.stores.open_marked(marker).await?;
        Box::pin(settle(&*store, SettledMessages::All)).await?;
        let kinds = selection.find_kinds(&*store, &table).await?;
        let prefix = selection.prefix.clone();

        let mut sources = VecDeque::new();
        for kind in kinds {
            let from = rows::kind_inboxes(&kind);
            sources.push_front(TraceSource::Inboxes { kind: kind.clone(), from });

            for host in owners(&table, &kind)? {
                let query =
                    VolatileQuery { kind: kind.clone(), prefix: prefix.clone(), after: None };
                sources.push_back(TraceSource::Memory { host, query });
            }

            let from = rows::states(&kind) + prefix.as_str();
            sources.push_back(TraceSource::Records { kind, from });
        }
        Ok(Some(Self { runtime: runtime.clone(), store, table, prefix, sources }))
    }

    /// Reads the next page. An entity can be on one page of each source.
    pub(super) async fn next_page(&mut self) -> Result<Option<TracePage>, Error> {
        let page = match self.sources.pop_front() {
            None => return Ok(None),
            Some(TraceSource::Inboxes { kind, from }) => self.read_inboxes(kind, from).await,
            Some(TraceSource::Memory { host, query }) => Box::pin(self.ask_host(host, query)).await,
            Some(TraceSource::Records { kind, from }) => self.read_records(kind, from).await,
        };
        page.map(Some)
    }

    /// Looks for the keepers that may have items of the selected entities.
    pub(super) async fn into_keepers(
        mut self,
        selection: &EntitySelection,
    ) -> Result<KeeperSearch, Error> {
        let reads_all = self.runtime.check_kind_access(SYSTEM_KIND).is_ok();
        let noted = if reads_all { BTreeSet::new() } else { self.noted_keepers(selection)? };

        let all_inboxes = reads_all.then(|| rows::kind_inboxes(SYSTEM_KIND));
        for inbox in noted.iter().map(rows::inbox).chain(all_inboxes) {
            if let Some(keeper) = self.find_item_on_its_way(inbox, selection).await? {
                return Ok(KeeperSearch::ItemOnItsWay(keeper));
            }
        }

        let mut keepers = Vec::new();
        for keeper in noted {
            if read_record(&*self.store, &keeper).await?.state.is_some() {
                keepers.push(keeper);
            }
        }
        if reads_all {
            self.prefix.clear();
            let from = rows::states(SYSTEM_KIND);
            self.sources = [TraceSource::Records { kind: SYSTEM_KIND.to_owned(), from }].into();
            while let Some(page) = self.next_page().await? {
                keepers.extend(page.live);
            }
        }

        if !keepers.is_empty() {
            self.table.check_hosts("a final deletion")?;
        }
        Ok(KeeperSearch::Found(keepers))
    }

    /// Returns the keepers with the items of entities whose records are gone, for a node that cannot list the keepers.
    fn noted_keepers(&self, selection: &EntitySelection) -> Result<BTreeSet<EntityAddress>, Error> {
        let tenant = selection.prefix.split_once('/').map(|(tenant, _)| tenant);
        let mut keepers = BTreeSet::new();
        for note in selection.kinds.iter().flat_map(|kind| self.table.keeper_notes.notes(kind)) {
            if tenant.is_none() && matches!(note, KeeperNote::OfTenant(_)) {
                // The prefix matches several tenants, whose keepers only a list shows.
                self.runtime.check_kind_access(SYSTEM_KIND)?;
            }
            keepers.extend(note.address(tenant.unwrap_or_default()));
        }

        keepers.iter().try_for_each(|keeper| self.runtime.check_access(keeper))?;
        Ok(keepers)
    }

    /// Returns a keeper whose messages, below a prefix of keys, have an item of a selected entity.
    async fn find_item_on_its_way(
        &self,
        inbox: String,
        selection: &EntitySelection,
    ) -> Result<Option<EntityAddress>, Error> {
        let mut found = None;
        let visit = |key: &str, row: &Bytes| {
            if rows::parse_sender(key).is_some_and(|sender| selection.contains(&sender))
                && let Some(keeper) = rows::parse_message(key)
                && wire::decode(row).is_ok_and(|message| self.runtime.system().is_item(&message))
            {
                found = Some(keeper);
            }
        };
        RowScan::of_prefix(&*self.store, &inbox).for_each(visit).await?;
        Ok(found)
    }

    /// Counts the entities with content, by kind.
    pub(super) async fn count(mut self) -> Result<BTreeMap<String, u64>, Error> {
        let mut counts = BTreeMap::<String, u64>::new();
        let mut seen = BTreeSet::new();
        loop {
            // The records are the last source of their kind, and by far the largest, so they are not remembered.
            let is_last = matches!(self.sources.front(), Some(TraceSource::Records { .. }));
            let Some(page) = self.next_page().await? else { return Ok(counts) };
            if let Some(host) = page.silent_host {
                let reason = format!("the host {} does not respond: try again", host.short());
                return Err(Error::Unavailable(reason));
            }

            for address in page.live {
                if !seen.contains(&address) {
                    *counts.entry(address.kind().to_owned()).or_default() += 1;
                }
                if !is_last {
                    seen.insert(address);
                }
            }
        }
    }

    /// Reads receivers of messages. Their keys begin with the shard, so a prefix of ids is no range.
    async fn read_inboxes(&mut self, kind: String, from: String) -> Result<TracePage, Error> {
        let end = rows::end_of(&rows::kind_inboxes(&kind));
        let read = RowScan::between(&*self.store, from, end).first_page().await?;

        if let Some(next) = read.next_key() {
            let last = read.rows.last().and_then(|(key, _)| rows::parse_message(key));
            let after_inbox = last.map(|last| rows::end_of(&rows::inbox(&last)));
            let from = next.max(after_inbox.unwrap_or_default());
            self.sources.push_front(TraceSource::Inboxes { kind, from });
        }

        let mut page = TracePage::default();
        for (key, row) in &read.rows {
            let Some(address) = rows::parse_message(key) else { continue };
            if !address.id().starts_with(&self.prefix) {
                continue;
            }

            // A receipt belongs to a deletion. A keeper turns its messages into items, which a later search finds.
            let message = wire::decode::<EntityMessage>(row).ok();
            let is_receipt = message.as_ref().and_then(ErasureReceipt::in_message).is_some();
            if is_receipt || address.is_keeper() {
                page.unfinished.push(address);
            } else {
                page.live.push(address);
            }
        }
        page.live.dedup();
        page.unfinished.dedup();
        Ok(page)
    }

    async fn ask_host(&mut self, host: NodeId, query: VolatileQuery) -> Result<TracePage, Error> {
        let request = Request::Volatile(query.clone());
        let reply = match service::request(&self.runtime, host, request, HOST_TIMEOUT).await {
            Response::Done(Ok(reply)) => reply,
            Response::Refused(error) => return Err(error),
            _ => return Ok(TracePage { silent_host: Some(host), ..TracePage::default() }),
        };
        let mut live: Vec<EntityAddress> =
            wire::decode(&reply).map_err(|error| Error::Undecodable(error.to_string()))?;
        // A host must not choose what this node deletes with its own rights.
        live.retain(|address| query.matches(address));

        if let Some(last) = live.last() {
            let query = VolatileQuery { after: Some(last.clone()), ..query };
            self.sources.push_front(TraceSource::Memory { host, query });
        }
        Ok(TracePage { live, is_intact: true, ..TracePage::default() })
    }

    async fn read_records(&mut self, kind: String, from: String) -> Result<TracePage, Error> {
        let states = rows::states(&kind);
        let end = rows::end_of(&format!("{states}{}", self.prefix));
        let read = RowScan::between(&*self.store, from, end).first_page().await?;

        let mut page = TracePage { is_intact: true, ..TracePage::default() };
        for (key, row) in &read.rows {
            let address = EntityAddress::new(&kind, key.strip_prefix(&states).unwrap_or(key))?;
            if address.is_keeper() {
                if RowScan::of_prefix(&*self.store, &rows::own_rows(&address)).has_rows().await? {
                    page.live.push(address);
                }
                continue;
            }

            match EntityRecord::from_row(row) {
                Ok(record) if record.has_content() || record.keyed_replies_len() > 0 => {
                    page.live.push(address);
                }
                Ok(record) if is_unfinished(&record) => page.unfinished.push(address),
                // The record only stops retries of earlier calls, and expires.
                Ok(_) => {}
                Err(_) => {
                    page.is_intact = false;
                    page.live.push(address);
                }
            }
        }

        if let Some(from) = read.next_key() {
            self.sources.push_front(TraceSource::Records { kind, from });
        }
        Ok(page)
    }
}

/// Returns true while a host still has to delete rows or items of an entity.
pub(super) fn is_unfinished(record: &EntityRecord) -> bool {
    record.is_being_deleted() || record.rows.has_work()
}

/// Returns the nodes that have shards of a kind. Fails beside an outdated host, which can neither list nor delete its entities.
fn owners(table: &PlacementTable, kind: &str) -> Result<BTreeSet<NodeId>, Error> {
    table.check_hosts("a final deletion")?;
    let Some(placed) = table.kinds.get(kind) else { return Ok(BTreeSet::new()) };
    Ok(placed.assignments.values().map(|assignment| assignment.node).collect())
}
