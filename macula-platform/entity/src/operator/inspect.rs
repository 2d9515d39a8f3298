//! Views for operators: the placement, stored entities, and the kinds of this node.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_platform_store::kv::limits::PAGE_MAX;

use super::copy::{CopyReport, copy};
use super::stored::{StoredEntity, UnhostedKind, kinds_in, overdue, receivers};
use super::unknown_kinds::check_known;
use crate::address::{EntityAddress, EntityAddressInternals as _, ShardId, check_kind};
use crate::error::Error;
use crate::limits::SHARDS;
use crate::placement::table::{KindTable, PlacementTable, ShardMove};
use crate::rows::record::EntityRecord;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::store::scan::RowScan;
use crate::wire::{Request, Response};
use crate::{rows, service};

/// Time for which the read of an entity waits for the report of its owner.
const OWNER_TIMEOUT: Duration = Duration::from_millis(400);

/// Placement of all kinds in a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EntityPlacement {
    /// Name of the store; `None` before the first host has started.
    pub store: Option<String>,
    /// True while the entities are copied to another store.
    pub is_copying: bool,
    /// Kinds that have a host.
    pub kinds: Vec<KindShards>,
    /// Latest moves that this node has seen, the oldest first.
    pub moves: Vec<ShardMove>,
}

/// Placement of a kind.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KindShards {
    /// The kind.
    pub kind: String,
    /// Nodes that host the kind.
    pub hosts: Vec<HostShards>,
    /// Number of shards without an owner.
    pub free: usize,
    /// Names of its labels: those that are complete, and those of the program on this node.
    pub labels: Vec<String>,
}

/// Node that hosts a kind.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostShards {
    /// The node.
    pub node: NodeId,
    /// Version of its program.
    pub version: String,
    /// True if it hands its shards over, because it drains or cannot work.
    pub is_leaving: bool,
    /// Reason why it cannot work.
    pub problem: Option<String>,
    /// Number of its shards.
    pub shards: usize,
}

/// Kind on this node, as of at most two seconds ago.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KindStatus {
    /// The kind.
    pub kind: String,
    /// Number of entities in memory.
    pub active: usize,
    /// Entities that fail, each with the reason.
    pub failing: Vec<(EntityAddress, String)>,
    /// Entities near the limit of their size, each with the bytes of its state and reminders.
    pub nearly_full: BTreeMap<EntityAddress, usize>,
}

/// Ids of stored entities, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EntityPage {
    /// The ids. A page may be empty although more follow.
    pub ids: Vec<String>,
    /// Id or cursor after which the next page begins; `None` on the last page.
    pub next: Option<String>,
    /// True if the list may lack entities, because a worker of Citus is down. A list by label may also lack entities or have wrong
    /// ones if the label is new or has changed, or the kind has no host.
    pub is_partial: bool,
}

fn kind_shards(kind: &str, table: &KindTable, labels: Vec<String>) -> KindShards {
    let hosts = table.hosts.iter().map(|(node, host)| HostShards {
        node: *node,
        version: host.offer.version.clone(),
        is_leaving: host.offer.is_leaving,
        problem: host.offer.problem.clone(),
        shards: table.assignments.values().filter(|assignment| assignment.node == *node).count(),
    });
    KindShards {
        kind: kind.to_owned(),
        hosts: hosts.collect(),
        free: usize::from(SHARDS) - table.assignments.len(),
        labels,
    }
}

impl EntityRuntime {
    /// Reads the placement of all kinds.
    ///
    /// # Errors
    ///
    /// [`Error`] if the store of the cluster cannot be read.
    pub async fn placement(&self) -> Result<EntityPlacement, Error> {
        let table = self.read_table().await?;
        let hosted = table.kinds.iter().filter(|(_, kind)| !kind.hosts.is_empty());
        let shards =
            hosted.map(|(kind, hosts)| kind_shards(kind, hosts, self.label_names(&table, kind)));
        Ok(EntityPlacement {
            store: table.marker.as_ref().map(|(marker, _)| marker.name.clone()),
            is_copying: table.is_copying,
            kinds: shards.collect(),
            moves: self
                .0
                .directory
                .view()
                .map(|seen| seen.moves.clone().into())
                .unwrap_or_default(),
        })
    }

    /// Reads which node owns the shard of an entity; `None` if the shard is free.
    ///
    /// # Errors
    ///
    /// As [`placement`](Self::placement), and [`Error::Unavailable`] for a kind without hosts and stored data.
    pub async fn owner(&self, address: &EntityAddress) -> Result<Option<NodeId>, Error> {
        let owner =
            self.read_table().await?.assignment(address.shard()).map(|assignment| assignment.node);
        if owner.is_none() {
            check_known(self, address.kind()).await?;
        }
        Ok(owner)
    }

    /// Reads an entity from the store, without starting it; `None` if nothing is stored for it.
    ///
    /// # Errors
    ///
    /// [`Error`] if the kind is unknown, the store cannot be read, or the record cannot be decoded.
    pub async fn stored(&self, address: &EntityAddress) -> Result<Option<StoredEntity>, Error> {
        self.check_access(address)?;
        let table = self.read_table().await?;
        let Some((marker, _)) = &table.marker else { return Ok(None) };
        let store = self.0.parts.stores.open_marked(marker).await?;

        let mut stored = StoredEntity::read(&*store, address).await?;
        if stored == StoredEntity::default() {
            return check_known(self, address.kind()).await.map(|()| None);
        }

        if let Some(owner) = table.assignment(address.shard())
            && let Response::Refused(Error::Failed(reason)) =
                service::request(self, owner.node, Request::Problem(address.clone()), OWNER_TIMEOUT)
                    .await
        {
            stored.problem = Some(reason);
        }
        Ok(Some(stored))
    }

    /// Reads at most `max` ids of a kind that have a prefix, and come after an id.
    ///
    /// # Errors
    ///
    /// [`Error`] if the kind is invalid or unknown, or the store cannot be read.
    pub async fn list(
        &self,
        kind: &str,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<EntityPage, Error> {
        check_kind(kind)?;
        self.check_part(|| EntityAddress::access_pattern(kind, prefix))?;
        let Some(store) = self.current_store().await? else { return Ok(EntityPage::default()) };

        let states = rows::states(kind);
        let mut scan = RowScan::of_prefix(&*store, &format!("{states}{prefix}"));
        if let Some(id) = after {
            scan = scan.after(&format!("{states}{id}"));
        }
        let mut scan = scan.page_rows(max.clamp(1, PAGE_MAX)).available();
        let page = scan.next_page().await?.unwrap_or_default();
        if page.rows.is_empty() {
            check_known(self, kind).await?;
        }

        let id = |(key, _): &(String, Bytes)| key.strip_prefix(&states).map(str::to_owned);
        // An entity that has expired keeps its replies for some minutes.
        let exists = |(_, value): &&(String, Bytes)| {
            EntityRecord::from_row(value)
                .map_or(true, |record| record.state.is_some() || !record.reminders.is_empty())
        };
        let next = if page.has_more { page.rows.last().and_then(id) } else { None };
        let ids = page.rows.iter().filter(exists).filter_map(id).collect();
        Ok(EntityPage { ids, next, is_partial: scan.is_partial() })
    }

    /// Reads the kinds that have rows and no host.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`] without the right to all entities, or another [`Error`] if the store cannot be read.
    pub async fn unhosted_kinds(&self) -> Result<Vec<UnhostedKind>, Error> {
        self.check_part(|| "**".to_owned())?;
        let Some(store) = self.current_store().await? else { return Ok(Vec::new()) };

        let table = self.read_table().await?;
        let mut busy = kinds_in(&*store, "inbox/").await?;
        for kind in kinds_in(&*store, "due/").await? {
            // The marks of projections come last. They are no work of an entity, and its deletion leaves them.
            let work = RowScan::between(&*store, rows::kind_dues(&kind), rows::kind_marks(&kind));
            if work.has_rows().await? {
                busy.insert(kind);
            }
        }
        let all = &kinds_in(&*store, "state/").await? | &busy;

        let is_unhosted =
            |kind: &String| table.kinds.get(kind.as_str()).is_none_or(|kind| kind.hosts.is_empty());
        let unhosted = all.into_iter().filter(is_unhosted);
        Ok(unhosted.map(|kind| UnhostedKind { has_work: busy.contains(&kind), kind }).collect())
    }

    /// Reads at most `max` entities of a kind that have waiting messages or are overdue, in the order of their addresses.
    ///
    /// The next page begins `after` the id of the last one.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`] without the right to the whole kind, or another [`Error`] if the store cannot be read.
    pub async fn waiting(
        &self,
        kind: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<EntityAddress>, Error> {
        check_kind(kind)?;
        self.check_kind_access(kind)?;
        check_known(self, kind).await?;
        let after = match after {
            Some(id) => EntityAddress::new(kind, id)?,
            None => EntityAddress::before(&ShardId { number: 0, kind: kind.into() }),
        };

        let Some(store) = self.current_store().await? else { return Ok(Vec::new()) };
        let mut found = receivers(&*store, &after, max).await?;
        found.extend(overdue(&*store, &after, max).await?);
        Ok(found.into_iter().take(max).collect())
    }

    /// Copies all entities into the store with this name, which the cluster uses from then on. Calls wait meanwhile.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] if that store has entities and the copy is not forced. After any error but [`Error::Unknown`], the
    /// cluster continues with its old store.
    pub async fn copy_to(&self, store: &str, is_forced: bool) -> Result<CopyReport, Error> {
        copy(self, store, is_forced).await
    }

    /// Returns the kinds of which this node has had shards.
    #[must_use]
    pub fn local_kinds(&self) -> Vec<KindStatus> {
        let reports = self.0.reports.lock();
        let status = reports.values().map(|report| KindStatus {
            kind: report.kind.to_string(),
            active: report.active,
            failing: report.problems.clone(),
            nearly_full: report.nearly_full.clone(),
        });
        status.collect()
    }

    /// Returns the reason why this node, as a host, cannot use the store of the entities or keep its lease.
    #[must_use]
    pub fn store_problem(&self) -> Option<String> {
        self.0.condition.lock().problem()
    }

    fn label_names(&self, table: &PlacementTable, kind: &str) -> Vec<String> {
        let hosted = self.0.kinds.read().get(kind).cloned();
        let mut versions = hosted.map(|it| it.behavior.label_versions()).unwrap_or_default();
        if let Some(complete) = table.labels.get(kind) {
            versions.extend(complete.versions.clone());
        }
        versions.into_keys().collect()
    }
}
