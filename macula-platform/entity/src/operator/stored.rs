//! Content of the store, for operators: one entity, the entities with waiting work, and all kinds.

use std::collections::BTreeSet;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;
use macula_platform_store::kv::limits::PAGE_MAX;

use super::entries::StoredCollection;
use crate::address::{EntityAddress, EntityAddressInternals as _};
use crate::error::Error;
use crate::limits::millis;
use crate::rows;
use crate::rows::record::failures::{CRASHES_MAX, EntityWork, WorkFailure};
use crate::rows::record::{EntityRecord, MessageRow};
use crate::runtime::EntityRuntime;
use crate::state_version::VersionedState;
use crate::store::EntityStore;
use crate::store::scan::RowScan;

/// Maximum number of kinds that a search of the store returns.
const KINDS_MAX: usize = 1_000;

/// Committed data of an entity. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredEntity {
    /// The state, in MessagePack. From version 2 on, the value is inside a map such as `{"macula.v2": VALUE}`.
    pub state: Option<Bytes>,
    /// Logs and maps to which the state refers.
    pub collections: Vec<StoredCollection>,
    /// The reminders.
    pub reminders: Vec<StoredReminder>,
    /// Time at which the entity is deleted.
    pub expires_ms: Option<u64>,
    /// Keys of the first 256 messages that wait for the entity.
    pub messages: Vec<String>,
    /// The same messages, with their content.
    pub inbox: Vec<InboxMessage>,
    /// Requests during whose calls hosts have ended, by name.
    pub crashed_calls: Vec<(String, StoredFailure)>,
    /// Last failure that the owner reports, if it responds. Only the owner knows of a commit that fails.
    pub problem: Option<String>,
}

/// Reminder of a stored entity.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredReminder {
    /// Name of the reminder.
    pub name: String,
    /// Name of its request.
    pub request: String,
    /// Time at which it fires next.
    pub due_ms: u64,
    /// The period, if it repeats.
    pub period_ms: Option<u64>,
    /// The request, in MessagePack.
    pub body: Bytes,
    /// The last failure, if the reminder is being repeated.
    pub failure: Option<StoredFailure>,
}

/// Message that waits for an entity.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct InboxMessage {
    /// Id of the message in its inbox.
    pub id: String,
    /// The entity that has sent it; `None` if the key is damaged.
    pub sender: Option<EntityAddress>,
    /// Time at which it was sent.
    pub sent_ms: u64,
    /// Name of its request; empty if the row cannot be decoded.
    pub request: String,
    /// The request in MessagePack, or the row that cannot be decoded.
    pub body: Bytes,
    /// The last failure, if the message is being repeated.
    pub failure: Option<StoredFailure>,
}

/// Last failure of a message, a reminder or a request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredFailure {
    /// Number of attempts that have failed, at least 1. Interruptions do not raise the number.
    pub attempts: u32,
    /// Beginning of the last error.
    pub error: String,
    /// Earliest time of the next attempt.
    pub retry_ms: u64,
    /// True if the work waits for hours, because its hosts keep ending.
    pub is_set_aside: bool,
}

/// Kind that has rows in the store, and no host.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnhostedKind {
    /// The kind.
    pub kind: String,
    /// True if messages, reminders or expiries wait for a host.
    pub has_work: bool,
}

impl StoredFailure {
    fn new(failure: &WorkFailure) -> Option<Self> {
        let WorkFailure { attempts, crashes, error, retry_ms, .. } = failure.clone();
        let used = failure.used_attempts().max(1);
        let is_set_aside = crashes >= CRASHES_MAX;
        (attempts > 0).then_some(Self { attempts: used, error, retry_ms, is_set_aside })
    }
}

impl StoredEntity {
    /// Returns the version in which the state is stored; `None` without a state.
    #[must_use]
    pub fn state_version(&self) -> Option<u32> {
        self.state.as_deref().map(|state| VersionedState::parse(state).version)
    }

    pub(super) async fn read(
        store: &dyn EntityStore,
        address: &EntityAddress,
    ) -> Result<Self, Error> {
        let record = read_record(store, address).await?;
        let messages = RowScan::of_prefix(store, &rows::inbox(address)).first_page().await?.rows;

        let collections = StoredCollection::all_of(&record);
        let failure = |work| record.failures.get(&work).and_then(StoredFailure::new);
        let reminders = record.reminders.into_iter().map(|(name, reminder)| StoredReminder {
            failure: failure(reminder.work(&name)),
            name,
            request: reminder.message.name,
            due_ms: reminder.due_ms,
            period_ms: reminder.period_ms,
            body: reminder.message.body,
        });
        let inbox = messages.iter().map(|(key, value)| {
            let row = wire::decode::<MessageRow>(value).ok();
            InboxMessage {
                id: rows::message_id(key).to_owned(),
                sender: rows::parse_sender(key),
                sent_ms: MessageRow::time_ms(key, row.as_ref()),
                body: row.as_ref().map_or(value, |row| &row.body).clone(),
                request: row.map(|row| row.name).unwrap_or_default(),
                failure: failure(EntityWork::Message(key.clone())),
            }
        });
        let calls = record.failures.iter().filter_map(|(work, failure)| match work {
            EntityWork::Call(name) => Some((name.clone(), StoredFailure::new(failure)?)),
            EntityWork::Message(_) | EntityWork::Reminder { .. } => None,
        });

        Ok(Self {
            state: record.state,
            collections,
            reminders: reminders.collect(),
            expires_ms: record.expires_ms,
            inbox: inbox.collect(),
            crashed_calls: calls.collect(),
            problem: None,
            messages: messages.into_iter().map(|(key, _)| key).collect(),
        })
    }
}

/// Reads the ids and states of a kind that have a prefix, or only those in the shards of this node.
///
/// Each state has the form of [`StoredEntity::state`]. A record that cannot be decoded has a state of zero bytes.
///
/// # Errors
///
/// [`Error::Forbidden`] without the right to all of them, or another [`Error`] if the store cannot be read.
pub async fn read_states(
    runtime: &EntityRuntime,
    kind: &str,
    prefix: &str,
    only_own: bool,
) -> Result<Vec<(String, Bytes)>, Error> {
    if only_own && runtime.0.reports.lock().get(kind).is_none_or(|report| report.shards == 0) {
        return Ok(Vec::new());
    }

    runtime.check_part(|| EntityAddress::access_pattern(kind, prefix))?;
    let table =
        if only_own { runtime.0.directory.view()? } else { runtime.read_table().await?.into() };
    let Some((marker, _)) = &table.marker else { return Ok(Vec::new()) };
    let store = runtime.0.parts.stores.open_marked(marker).await?;
    let states = rows::states(kind);

    let mut scan = RowScan::of_prefix(&*store, &format!("{states}{prefix}")).page_rows(PAGE_MAX);
    if only_own {
        // These states are for the node's findings and metrics, which should go on for the servers that work.
        scan = scan.available();
    }
    let mut found = Vec::new();
    while let Some(page) = scan.next_page().await? {
        for (key, row) in &page.rows {
            let address = EntityAddress::new(kind, key.strip_prefix(&states).unwrap_or(key))?;
            let is_own = table
                .assignment(address.shard())
                .is_some_and(|assignment| assignment.node == runtime.0.parts.node);
            if only_own && !is_own {
                continue;
            }
            let state = match EntityRecord::decode(&address, Some(row)) {
                Ok(record) => record.state,
                // No type decodes from zero bytes, so the caller sees an undecodable state, and not an absent one.
                Err(_) => Some(Bytes::new()),
            };
            found.extend(state.map(|state| (address.id().to_owned(), state)));
        }
    }
    Ok(found)
}

/// Returns the kinds in a table, with one read for each.
pub(super) async fn kinds_in(
    store: &dyn EntityStore,
    table: &str,
) -> Result<BTreeSet<String>, Error> {
    let mut kinds = BTreeSet::new();
    let mut scan = RowScan::of_prefix(store, table).page_rows(1);
    for _ in 0..KINDS_MAX {
        let Some(page) = scan.next_page().await? else { break };
        let Some(kind) = page.rows.first().and_then(|(key, _)| key.split('/').nth(1)) else {
            break;
        };
        scan.skip_prefix(&format!("{table}{kind}/"));
        kinds.insert(kind.to_owned());
    }
    Ok(kinds)
}

/// Returns the first entities after one that have messages: at least `count`, or all.
pub(super) async fn receivers(
    store: &dyn EntityStore,
    after: &EntityAddress,
    count: usize,
) -> Result<BTreeSet<EntityAddress>, Error> {
    let mut found = BTreeSet::new();
    let mut scan = RowScan::of_prefix(store, &rows::kind_inboxes(after.kind()));
    scan.skip_prefix(&rows::inbox(after));
    while let Some(page) = scan.next_page().await? {
        found.extend(page.rows.iter().filter_map(|(key, _)| rows::parse_message(key)));
        if found.len() >= count {
            break;
        }
        scan.skip_prefix(&rows::inbox(found.last().unwrap_or(after)));
    }
    Ok(found)
}

/// Returns the first `count` entities after one whose due time has passed.
pub(super) async fn overdue(
    store: &dyn EntityStore,
    after: &EntityAddress,
    count: usize,
) -> Result<BTreeSet<EntityAddress>, Error> {
    let mut found = BTreeSet::new();
    let mut scan =
        RowScan::between(store, rows::dues(after.shard()), rows::kind_own_rows(after.kind()));
    let now_ms = millis(TokioClock.since_epoch());
    while let Some(page) = scan.next_page().await? {
        let dues: Vec<_> = page.rows.iter().filter_map(|(key, _)| rows::parse_due(key)).collect();
        let due = dues.iter().filter(|(address, due_ms)| *due_ms < now_ms && address > after);
        found.extend(due.map(|(address, _)| address.clone()));
        found = found.into_iter().take(count).collect();

        // Within a shard, the rows are not in the order of their addresses. So only a later shard completes the result.
        let Some((last_read, due_ms)) = dues.last() else { break };
        let has_left_shard = found.last().is_none_or(|last| last.shard() < last_read.shard());
        if found.len() == count && has_left_shard {
            break;
        }
        if *due_ms >= now_ms {
            // The rest of this shard is not due yet.
            scan.skip_prefix(&rows::dues(last_read.shard()));
        }
    }
    Ok(found)
}

/// Reads the record of an entity. An entity without a row has the empty record.
pub(super) async fn read_record(
    store: &dyn EntityStore,
    address: &EntityAddress,
) -> Result<EntityRecord, Error> {
    let row = store.get(rows::state(address)).await?;
    EntityRecord::decode(address, row.as_deref())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{
        CRASHES_MAX, EntityAddress, EntityRecord, EntityWork, StoredEntity, StoredFailure,
        WorkFailure, overdue, rows,
    };
    use crate::harness::MemoryStore;
    use crate::rows::record::encode;

    #[tokio::test(start_paused = true)]
    async fn stored_entity_shows_only_the_calls_that_have_crashed() {
        let crashed = WorkFailure { attempts: 3, crashes: CRASHES_MAX, ..WorkFailure::default() };
        let running = WorkFailure { started_by: Some(1), ..WorkFailure::default() };
        let mut record = EntityRecord::default();
        record.failures.insert(EntityWork::Call("Pay".to_owned()), crashed);
        record.failures.insert(EntityWork::Call("Read".to_owned()), running);
        let address = EntityAddress::new("cart", "a").unwrap();
        let store = MemoryStore::default();
        store.rows.lock().insert(rows::state(&address), encode(&record));

        let stored = StoredEntity::read(&store, &address).await.unwrap();
        let shown =
            StoredFailure { attempts: 3, error: String::new(), retry_ms: 0, is_set_aside: true };
        assert_eq!(stored.crashed_calls, [("Pay".to_owned(), shown)]);
    }

    #[tokio::test(start_paused = true)]
    async fn page_of_overdue_entities_ends_within_its_count() {
        let [after, first, second] = [0, 1, 2].map(|shard| {
            let mut all = (0_u32..).map(|id| EntityAddress::new("cart", &id.to_string()).unwrap());
            all.find(|address| address.shard_number() == shard).unwrap()
        });
        let store = MemoryStore::default();
        store.rows.lock().extend([&first, &second].map(|it| (rows::due(it, 1), Bytes::new())));

        assert_eq!(Vec::from_iter(overdue(&store, &after, 1).await.unwrap()), [first]);
    }
}
