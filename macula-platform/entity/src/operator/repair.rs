//! Changes that operators make to an entity, from any node.
//!
//! A repair is a call with a reserved name, so it reaches the owner and is committed as any other call is. If no node can own
//! the entity, the operator's node takes an epoch of the shard, and writes to the store itself.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;
use macula_platform_store::kv::command::Revision;

use super::damaged_rows::delete_damaged_rows;
use super::unhosted::{UnhostedEpoch, commit_unhosted, is_unhosted, take_epoch};
use super::unhosted_erasure::erase_rows;
use super::unknown_kinds::check_known;
use crate::address::EntityAddress;
use crate::client::{EntityClient, EntityRequest};
use crate::draft::turn_changes::{TurnCause, TurnChanges, TurnFacts};
use crate::draft::{EntityDraft, repair};
use crate::error::{EntityStoreError, Error};
use crate::label_value::StateLabels;
use crate::limits::{RECORD_LEN_MAX, millis};
use crate::placement::complete_labels::withdraw;
use crate::placement::directory::TableView;
use crate::placement::table::PlacementTable;
use crate::rows;
use crate::rows::record::failures::EntityWork;
use crate::rows::record::{EntityRecord, encode};
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::store::EntityStore;
use crate::system_kind::KeeperText;
use crate::turn::TurnOutcome;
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
        let Some(UnhostedEpoch { epoch, table: later }) =
            take_epoch(self, table, &*store, to).await?
        else {
            return Ok(None);
        };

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
    let is_stored = row.is_some();
    let record = match EntityRecord::decode(address, row.as_deref()) {
        Err(_) if repair.overwrites_state() => EntityRecord::default(),
        decoded => decoded?,
    };
    let mut draft = EntityDraft::new(is_stored.then_some(record));
    let wall_ms = millis(TokioClock.since_epoch());

    let count = match repair {
        EntityRepair::DropMessages(ids) => drop_messages(store, address, &mut draft, ids).await?,
        EntityRepair::Retry => draft.record_mut().failures.retry_now(),
        EntityRepair::RemoveReminder(name) => {
            let is_found = draft.record().reminders.contains_key(&name);
            apply(address, &mut draft, repair::remove_reminder(&name), wall_ms)?;
            is_found.into()
        }
        EntityRepair::ReplaceState(_) if !is_stored => {
            let kind = address.kind();
            return Err(Error::Invalid(format!(
                "nothing is stored for {address}, and no node hosts the kind {kind:?}"
            )));
        }
        EntityRepair::ReplaceState(state) => {
            // The next host derives the labels of the new state.
            let labels = StateLabels::default();
            let outcome = repair::replace_state(draft.record(), state, labels, wall_ms);
            apply(address, &mut draft, outcome, wall_ms)?;
            1
        }
        EntityRepair::Delete => {
            apply(address, &mut draft, repair::reset(), wall_ms)?;
            is_stored.into()
        }
        EntityRepair::Erase => unreachable!("a final deletion has commits of its own"),
    };

    shorten_record(draft.record_mut(), wall_ms)?;
    match commit_unhosted(store, draft.take_commit(address, epoch, wall_ms)).await {
        Ok(()) => Ok(count),
        Err(error @ EntityStoreError::Failed(_)) => Err(Error::Unknown(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

fn apply(
    address: &EntityAddress,
    draft: &mut EntityDraft,
    outcome: TurnOutcome,
    wall_ms: u64,
) -> Result<(), Error> {
    let facts = TurnFacts { address, cause: TurnCause::Repair, is_volatile: false, wall_ms };
    TurnChanges::new(draft.record(), facts, Box::new(outcome))?.apply(address, draft, wall_ms);
    Ok(())
}

/// Deletes the stored messages that have one of these ids, and returns their number.
async fn drop_messages(
    store: &dyn EntityStore,
    address: &EntityAddress,
    draft: &mut EntityDraft,
    ids: Vec<String>,
) -> Result<usize, Error> {
    let mut count = 0;
    for id in BTreeSet::from_iter(ids) {
        let key = rows::inbox(address) + &id;
        let work = EntityWork::Message(key.clone());
        draft.record_mut().failures.retain(|other| *other != work);
        if store.get(key.clone()).await?.is_some() {
            draft.pending_mut().add_row(key, None);
            count += 1;
        }
    }
    Ok(count)
}

/// Removes from a record what no host is there to remove. Fails if the record stays too long, because only a host moves replies.
fn shorten_record(record: &mut EntityRecord, wall_ms: u64) -> Result<(), Error> {
    record.prune(wall_ms);
    // Only a host notes the keepers of the record for its kind.
    if record.obsolete_ms().is_some_and(|at_ms| at_ms <= wall_ms) && !record.has_keepers() {
        record.clear_history();
    }

    let len = record.data_len() + record.replies_len();
    if len > RECORD_LEN_MAX { Err(too_long(len)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{
        EntityAddress, EntityMessage, EntityRecord, EntityRepair, encode, rows, shorten_record,
    };
    use crate::limits::{SESSION_TTL, millis};
    use crate::placement::table::COPY_KEY;
    use crate::tests::cluster::AccountCluster;

    #[tokio::test(start_paused = true)]
    async fn repair_without_a_host_changes_nothing_if_a_copy_has_begun_meanwhile() {
        let mut cluster = AccountCluster::of(1).await;
        cluster.stop(11).await;
        let address = EntityAddress::new("account", "a").unwrap();
        let mut record = EntityRecord::default();
        record.state = Some(encode(&0));
        cluster.memory.rows.lock().insert(rows::state(&address), encode(&record));

        let operator = &cluster.caller;
        let earlier = operator.read_table().await.unwrap();
        operator.0.parts.kv.put(COPY_KEY, "").await.unwrap();
        let repair = operator.repair_unhosted(&earlier, &address, &EntityRepair::Delete);
        assert_eq!(Box::pin(repair).await, Ok(None));
        assert_eq!(cluster.memory.rows.lock()[&rows::state(&address)], encode(&record));
    }

    #[test]
    fn repair_without_a_host_drops_the_history_of_a_deleted_entity_once_it_is_obsolete() {
        let mut record = EntityRecord::default();
        let message = EntityMessage { name: "Op".to_owned(), body: Bytes::new() };
        record.next_message(message, 1);

        shorten_record(&mut record, millis(SESSION_TTL)).unwrap();
        assert_ne!(record, EntityRecord::default());
        shorten_record(&mut record, millis(SESSION_TTL) + 1).unwrap();
        assert_eq!(record, EntityRecord::default());
    }
}
