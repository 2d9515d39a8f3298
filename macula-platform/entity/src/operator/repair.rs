//! Changes that operators make to an entity, from any node.
//!
//! A repair is a call with a reserved name, so it reaches the owner and is committed as any other call is. If no node can own
//! the entity, the operator's node takes an epoch of the shard, and writes to the store itself.

use std::pin::pin;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;
use macula_platform_store::kv::command::Revision;

use super::damaged_rows::delete_damaged_rows;
use super::unhosted_erasure::erase_rows;
use super::unknown_kinds::check_known;
use crate::address::EntityAddress;
use crate::client::{EntityClient, EntityRequest};
use crate::error::{EntityStoreError, Error};
use crate::limits::{RECORD_LEN_MAX, millis};
use crate::placement::complete_labels::withdraw;
use crate::placement::directory::TableView;
use crate::placement::table::PlacementTable;
use crate::rows;
use crate::rows::record::failures::EntityWork;
use crate::rows::record::{EntityRecord, encode};
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::store::{EntityStore, StoreCommit};
use crate::system_kind::KeeperText;
use crate::wire::repair::{DROPS_MAX, EntityRepair};
use crate::wire::{EntityMessage, REPAIR_REQUEST};

/// Time limit of a repair, which waits for a running handler.
const TIMEOUT: Duration = Duration::from_secs(45);

impl EntityRuntime {
    /// Repairs an entity, and returns the number of messages, reminders or states that the repair has found.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`] without the right to all entities of the kind, and the errors of a call.
    pub async fn repair(
        &self,
        address: &EntityAddress,
        repair: EntityRepair,
    ) -> Result<usize, Error> {
        self.check_kind_access(address.kind())?;
        check_known(self, address.kind()).await?;

        let was_damaged = Box::pin(delete_damaged_rows(self, address, &repair)).await?;
        if was_damaged && address.is_keeper() {
            return Ok(1);
        }

        let steps = match repair {
            EntityRepair::DropMessages(ids) => {
                ids.chunks(DROPS_MAX).map(|ids| EntityRepair::DropMessages(ids.into())).collect()
            }
            EntityRepair::ReplaceState(state) if state.len() > RECORD_LEN_MAX => {
                return Err(too_long(state.len()));
            }
            repair if address.is_keeper() && repair != EntityRepair::Retry => {
                return Err(Error::Invalid(
                    self.system().describe(KeeperText::RefusedRepair(address)),
                ));
            }
            repair => vec![repair],
        };

        let mut count = 0;
        for step in steps {
            match Box::pin(self.repair_once(address, step)).await {
                Ok(found) => count += found,
                Err(error) if count == 0 => return Err(error),
                Err(error) => {
                    let reason = format!("{count} messages were dropped, and then: {error}");
                    return Err(Error::Unknown(reason));
                }
            }
        }
        Ok(count.max(was_damaged.into()))
    }

    async fn repair_once(&self, to: &EntityAddress, repair: EntityRepair) -> Result<usize, Error> {
        let table = self.read_table().await?;
        if repair == EntityRepair::Erase {
            table.check_hosts("a final deletion")?;
        }
        if let Some(count) = self.repair_unhosted(&table, to, &repair).await? {
            return Ok(count);
        }

        self.repair_at_owner(to, repair, table.revision).await
    }

    /// Writes a repair to the store. Returns `None` if a host can own the entity, and changes nothing in that case.
    async fn repair_unhosted(
        &self,
        table: &PlacementTable,
        to: &EntityAddress,
        repair: &EntityRepair,
    ) -> Result<Option<usize>, Error> {
        let Some((marker, _)) = &table.marker else { return Ok(None) };
        if !is_unhosted(table, to) {
            return Ok(None);
        }

        let store = self.0.parts.stores.open_marked(marker).await?;
        let epoch = store.acquire(vec![rows::fence(to.shard())]).await?;
        // A host that comes after this check takes a later epoch.
        let later = self.read_table().await?;
        if later.marker != table.marker || !is_unhosted(&later, to) {
            return Ok(None);
        }

        if *repair == EntityRepair::Erase {
            return erase_rows(self, &*store, epoch, to, &later).await.map(Some);
        }
        // Only a host can derive the labels of a new state.
        if repair.overwrites_state() && later.labels.contains_key(to.kind()) {
            Box::pin(withdraw(&self.0.parts.kv, to.kind(), &|_| true)).await?;
        }
        repair_rows(&*store, epoch, to, repair.clone()).await.map(Some)
    }

    /// Sends a repair to the owner, or writes it to the store if the last host ends after the revision `hosted_at`.
    ///
    /// A host that has crashed stays in the placement until its lease ends.
    pub(super) async fn repair_at_owner(
        &self,
        to: &EntityAddress,
        repair: EntityRepair,
        mut hosted_at: Revision,
    ) -> Result<usize, Error> {
        let mut call = pin!(self.call_owner(to, &repair));
        let mut view = self.0.directory.subscribe();
        loop {
            let has_no_host = |view: &TableView| {
                view.as_ref().is_ok_and(|it| it.revision > hosted_at && is_unhosted(it, to))
            };
            let unhosted = async { view.wait_for(has_no_host).await.is_ok() };
            tokio::select! {
                biased;
                result = &mut call => return result,
                true = unhosted => {}
            }

            // The host may have made the repair before it ended.
            let unknown = |error: Error| match error {
                Error::Unknown(_) => error,
                _ => Error::Unknown(format!("the last host of {to} has ended, and then: {error}")),
            };
            let table = self.read_table().await.map_err(unknown)?;
            let repaired = Box::pin(self.repair_unhosted(&table, to, &repair)).await;
            if let Some(count) = repaired.map_err(unknown)? {
                return Ok(count);
            }
            hosted_at = table.revision;
        }
    }

    async fn call_owner(&self, to: &EntityAddress, repair: &EntityRepair) -> Result<usize, Error> {
        let message = EntityMessage { name: REPAIR_REQUEST.to_owned(), body: encode(repair) };
        let request = EntityRequest { to: to.clone(), message, once: None, timeout: TIMEOUT };
        let reply = EntityClient::new(self).call_with_retries(None, request).await?;
        wire::decode(&reply).map_err(|error| Error::Unknown(error.to_string()))
    }
}

/// Returns true if no node owns an entity, or is about to.
pub(super) fn is_unhosted(table: &PlacementTable, address: &EntityAddress) -> bool {
    let mut hosts =
        table.kinds.get(address.kind()).into_iter().flat_map(|kind| kind.hosts.values());
    !table.is_copying
        && table.assignment(address.shard()).is_none()
        && hosts.all(|host| host.offer.is_leaving)
}

pub(super) fn too_long(len: usize) -> Error {
    Error::Full(format!(
        "the entity would have {len} bytes, and at most {RECORD_LEN_MAX} are allowed"
    ))
}

/// Repairs an entity without an owner, in one commit.
async fn repair_rows(
    store: &dyn EntityStore,
    epoch: u64,
    address: &EntityAddress,
    repair: EntityRepair,
) -> Result<usize, Error> {
    let row = store.get(rows::state(address)).await?;
    let mut record = match EntityRecord::decode(address, row.as_deref()) {
        Err(_) if repair.overwrites_state() => EntityRecord::default(),
        decoded => decoded?,
    };

    // The old rows in the index are deleted, unless the repaired record has the same ones.
    let mut writes = record.without_due_rows(address);
    let now_ms = millis(TokioClock.since_epoch());
    // The next host derives the labels of a new state.
    if repair.overwrites_state() {
        writes.extend(record.clear_labels(address));
    }

    let count = match repair {
        EntityRepair::DropMessages(ids) => {
            let before = writes.len();
            for key in ids.iter().map(|id| rows::inbox(address) + id) {
                record.failures.retain(|work| *work != EntityWork::Message(key.clone()));
                if store.get(key.clone()).await?.is_some() {
                    writes.insert(key, None);
                }
            }
            writes.len() - before
        }
        EntityRepair::Retry => record.failures.retry_now(),
        EntityRepair::RemoveReminder(name) => record.reminders.remove(&name).is_some().into(),
        EntityRepair::ReplaceState(_) if row.is_none() => {
            let kind = address.kind();
            return Err(Error::Invalid(format!(
                "nothing is stored for {address}, and no node hosts the kind {kind:?}"
            )));
        }
        EntityRepair::ReplaceState(state) => {
            rows::reference::check_replacement(record.state.as_deref(), &state)?;
            record.set_repaired_state(state);
            record.expires_ms.take_if(|at_ms| *at_ms <= now_ms);
            1
        }
        EntityRepair::Delete => {
            record.delete();
            row.is_some().into()
        }
        EntityRepair::Erase => unreachable!("a final deletion has commits of its own"),
    };

    record.prune(now_ms);
    record.prune_failures();
    // Only a host notes the keepers of the record for its kind.
    if record.obsolete_ms().is_some_and(|at_ms| at_ms <= now_ms) && !record.has_keepers() {
        record.clear_history();
    }
    let len = record.data_len() + record.replies_len();
    if len > RECORD_LEN_MAX {
        return Err(too_long(len));
    }

    record.plan_cleanup(now_ms);
    writes.extend(record.due_rows(address));
    writes.insert(rows::state(address), record.to_row(address));
    let fences = vec![(rows::fence(address.shard()), epoch)];
    let writes = Vec::from_iter(writes);
    match store.commit(StoreCommit { fences, writes, is_deletion: false }).await {
        Ok(()) => Ok(count),
        Err(error @ EntityStoreError::Failed(_)) => Err(Error::Unknown(error.to_string())),
        Err(error) => Err(error.into()),
    }
}
