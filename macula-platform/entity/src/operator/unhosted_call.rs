//! Calls to a keeper that no node hosts. The caller's node runs the turn, and uses the store itself.
//!
//! A change takes an epoch of the shard before its first read, as a repair does. So its commit fails if a host or another
//! operator has come since. Reminders and waiting messages stay for the next host.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use tokio::time::timeout;

use super::repair::is_unhosted;
use super::stored::read_record;
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::limits::millis;
use crate::rows;
use crate::rows::own::OwnRows;
use crate::rows::record::EntityRecord;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::store::{EntityStore, StoreCommit};
use crate::turn::{CommitBarrier, EntityBehavior, EntityTurn, TurnOutcome};
use crate::wire::EntityMessage;

/// Time in which the voters have to tell that a kind has no host.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Call to an entity whose kind has own rows, no labels, and no code of the program.
#[derive(Debug)]
pub struct UnhostedCall<'a> {
    /// Handlers of the kind.
    pub behavior: &'a dyn EntityBehavior,
    /// The entity.
    pub to: &'a EntityAddress,
    /// The request.
    pub message: EntityMessage,
    /// True if nothing is committed. Such a call takes no epoch, so that it fails no change.
    pub is_read: bool,
    /// Time limit of the reads and the commit.
    pub timeout: Duration,
}

impl UnhostedCall<'_> {
    /// Returns the reply; `None` if the call needs an owner: a host may exist, the entity has no state, or this node may not host it.
    ///
    /// # Errors
    ///
    /// The errors of a call.
    pub async fn run(self, runtime: &EntityRuntime) -> Result<Option<Bytes>, Error> {
        let to = self.to;
        let has_host = timeout(LOOKUP_TIMEOUT, runtime.has_host(to.kind())).await;
        if !matches!(has_host, Ok(Ok(false))) || runtime.check_kind_access(to.kind()).is_err() {
            return Ok(None);
        }

        let _lock = if self.is_read { None } else { Some(runtime.0.unhosted_changes.lock().await) };
        let result = timeout(self.timeout, Box::pin(self.run_in_store(runtime))).await;
        result.unwrap_or_else(|_elapsed| {
            let reason = format!("no node hosts {to}, and the store has not responded in time");
            Err(if self.is_read { Error::Unavailable(reason) } else { Error::Unknown(reason) })
        })
    }

    async fn run_in_store(&self, runtime: &EntityRuntime) -> Result<Option<Bytes>, Error> {
        let table = runtime.read_table().await?;
        let Some((marker, _)) = &table.marker else { return Ok(None) };
        if !is_unhosted(&table, self.to) {
            return Ok(None);
        }
        let store = runtime.0.parts.stores.open_marked(marker).await?;

        let mut epoch = None;
        if !self.is_read {
            epoch = Some(store.acquire(vec![rows::fence(self.to.shard())]).await?);
            // A host that comes after this check takes a later epoch.
            let later = runtime.read_table().await?;
            if later.marker != table.marker || !is_unhosted(&later, self.to) {
                return Ok(None);
            }
        }

        let record = read_record(&*store, self.to).await?;
        if record.state.is_none() {
            return Ok(None);
        }
        let turn = self.turn(&record, Arc::clone(&store));
        let outcome = self.behavior.instantiate().handle(turn).await?;
        let reply = outcome.reply.clone();

        let Some(epoch) = epoch else { return Ok(Some(reply)) };
        match store.commit(commit_of(self.to, epoch, record, outcome)).await {
            Ok(()) => Ok(Some(reply)),
            // Nothing is stored, so the host that has just taken the shard can serve the call.
            Err(EntityStoreError::Fenced)
                if !is_unhosted(&runtime.read_table().await?, self.to) =>
            {
                Ok(None)
            }
            Err(error @ EntityStoreError::Failed(_)) => Err(Error::Unknown(error.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    fn turn(&self, record: &EntityRecord, store: Arc<dyn EntityStore>) -> EntityTurn {
        let collections = record.rows.collections.clone();
        let mut own = OwnRows::new(rows::own_rows(self.to), collections, std::iter::empty(), false);
        own.store = Some(store);

        EntityTurn {
            address: self.to.clone(),
            message: self.message.clone(),
            state: record.state.clone(),
            attempt: 1,
            barrier: CommitBarrier::default(),
            user: None,
            rows: Some(Arc::new(own)),
            free_collections: 0,
            has_earlier_state: !record.is_strict,
            origin: None,
            further: Vec::new(),
            number: 0,
            chain: Vec::new(),
            deadline: Some(TokioClock.now() + self.timeout),
        }
    }
}

fn commit_of(
    address: &EntityAddress,
    epoch: u64,
    mut record: EntityRecord,
    outcome: TurnOutcome,
) -> StoreCommit {
    let TurnOutcome { state, actions, .. } = outcome;
    let now_ms = millis(TokioClock.since_epoch());
    let mut writes = record.without_due_rows(address);

    let own = actions.rows.unwrap_or_default();
    let is_deletion = own.growth <= 0 && !own.needs_space;
    let prefix = rows::own_rows(address);
    writes.extend(own.writes.into_iter().map(|(key, value)| (format!("{prefix}{key}"), value)));

    // The hosts of the receivers find these messages by their sweeps.
    for (to, message) in actions.messages {
        let (stamp, value) = record.next_message(message, now_ms);
        writes.insert(rows::message(&to, stamp, address), Some(value));
    }

    if state.is_some() {
        record.set_state(state);
    }
    for (name, reminder) in actions.reminders {
        match reminder {
            Some(reminder) => record.reminders.insert(name, reminder),
            None => record.reminders.remove(&name),
        };
    }
    record.expires_ms = actions.expiry.unwrap_or(record.expires_ms);
    if record.expires_ms.is_some_and(|at_ms| at_ms <= now_ms) {
        record.delete();
    }

    record.prune(now_ms);
    record.prune_failures();
    record.plan_cleanup(now_ms);
    writes.extend(record.due_rows(address));
    writes.insert(rows::state(address), record.to_row(address));

    let fences = vec![(rows::fence(address.shard()), epoch)];
    StoreCommit { fences, writes: Vec::from_iter(writes), is_deletion }
}
