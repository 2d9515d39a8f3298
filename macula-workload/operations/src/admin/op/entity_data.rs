//! Operations that read the stored data of entities.

use futures_util::{FutureExt as _, StreamExt as _, stream};
use macula_core::error_code::ErrorCode;
use macula_core::wire;
use macula_platform::entity::{
    EntityAddress, InboxMessage, StoredCollection, StoredEntity, StoredFailure, StoredReminder,
    read_entries,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::count;
use super::entity::to_json;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::json_value::ExactValue;
use crate::admin::operation::Handler;
use crate::admin::scope::DataResource;

/// Number of entities on a page of those with waiting work.
const WAITING_MAX: usize = 100;

/// Number of these entities that are read at the same time. Each read may wait for an owner that does not respond.
const READS_MAX: usize = 10;

/// Committed state of an entity, read from the store. The entity is not started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityGet {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EntityData {
    /// Null if the entity has the default state of its kind, which is not stored.
    pub state: Value,
    /// True if no state is stored. A volatile kind stores none, whatever its entities have in memory.
    pub has_default_state: bool,
    /// Length of the stored state without the entries of its collections.
    pub state_bytes: Option<usize>,
    /// Logs and maps to which the state refers.
    #[serde(default)]
    pub collections: Vec<CollectionStatus>,
    pub reminders: Vec<ReminderStatus>,
    /// Time at which the entity is deleted, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// Keys of the first messages that wait for the entity.
    pub messages: Vec<String>,
    /// The same messages, with their content.
    pub inbox: Vec<InboxMessageStatus>,
    /// Requests during whose calls hosts have ended.
    pub crashed_calls: Vec<CrashedCallStatus>,
    /// Last failure that the owner reports, such as a commit that fails.
    pub problem: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct CollectionStatus {
    /// Value of `collection` for `entity_entries`.
    pub id: String,
    /// Text that stands for the collection in the state.
    pub reference: String,
    /// Index of the oldest entry of a log; null for a map.
    pub first_index: Option<u64>,
    /// Number of entries.
    pub entries: u64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ReminderStatus {
    pub name: String,
    pub request: String,
    /// The request; null if it has no form in JSON.
    pub body: Value,
    /// Milliseconds since the Unix epoch.
    pub due_ms: u64,
    pub period_ms: Option<u64>,
    pub failure: Option<WorkFailureStatus>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct InboxMessageStatus {
    pub id: String,
    /// The entity that has sent the message, as `KIND/ID`.
    pub sender: Option<String>,
    /// Milliseconds since the Unix epoch.
    pub sent_ms: u64,
    pub request: String,
    /// The request; null if it has no form in JSON.
    pub body: Value,
    pub failure: Option<WorkFailureStatus>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct CrashedCallStatus {
    pub request: String,
    pub failure: WorkFailureStatus,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WorkFailureStatus {
    /// Number of attempts that have failed.
    pub attempts: u32,
    /// Beginning of the last error.
    pub error: String,
    /// Earliest time of the next attempt, in milliseconds since the Unix epoch.
    pub retry_ms: u64,
    /// True if the work waits for hours, because its hosts keep ending.
    pub set_aside: bool,
}

impl Handler for EntityGet {
    const HAS_USER_DATA: bool = true;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let stored = read(call, &self.kind, &self.id).await?;

        let body = |bytes: &[u8]| to_json(bytes, ErrorCode::Undecodable).unwrap_or_default();
        let reminder = |reminder: StoredReminder| ReminderStatus {
            name: reminder.name,
            request: reminder.request,
            body: body(&reminder.body),
            due_ms: reminder.due_ms,
            period_ms: reminder.period_ms,
            failure: reminder.failure.map(failure_status),
        };
        let message = |message: InboxMessage| InboxMessageStatus {
            id: message.id,
            sender: message.sender.map(String::from),
            sent_ms: message.sent_ms,
            request: message.request,
            body: body(&message.body),
            failure: message.failure.map(failure_status),
        };
        let crashed =
            |(request, failure)| CrashedCallStatus { request, failure: failure_status(failure) };
        let collection = |collection: StoredCollection| CollectionStatus {
            id: format!("{:016x}", collection.id),
            reference: collection.reference,
            first_index: collection.first_index,
            entries: collection.len,
        };

        Ok(EntityData {
            has_default_state: stored.state.is_none(),
            state_bytes: Some(stored.state.as_ref().map_or(0, |state| state.len())),
            collections: stored.collections.into_iter().map(collection).collect(),
            state: stored
                .state
                .map_or(Ok(Value::Null), |state| to_json(&state, ErrorCode::Undecodable))?,
            reminders: stored.reminders.into_iter().map(reminder).collect(),
            expires_ms: stored.expires_ms,
            messages: stored.messages,
            inbox: stored.inbox.into_iter().map(message).collect(),
            crashed_calls: stored.crashed_calls.into_iter().map(crashed).collect(),
            problem: stored.problem,
        })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entity { kind: &self.kind, id: &self.id }]
    }
}

/// Entries of a log or a map of an entity, in their order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityEntries {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
    /// Id of the collection, as `entity_get` shows it.
    pub collection: String,
    /// `next` of the previous page, or any index of a log; by default the first page is sent.
    pub after: Option<String>,
    /// Maximum number of entries. A page has at most 1000, and fewer if they are large.
    #[serde(default = "count::<100>")]
    pub max: usize,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct CollectionEntryPage {
    entries: Vec<CollectionEntryFields>,
    /// Value of `after` for the next page; null on the last page.
    next: Option<String>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct CollectionEntryFields {
    /// Key in a map, or index in a log.
    key: Value,
    /// The entry; null if it has no form in JSON.
    value: Value,
}

impl Handler for EntityEntries {
    const HAS_USER_DATA: bool = true;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let address = EntityAddress::new(&self.kind, &self.id)?;
        let id = u64::from_str_radix(&self.collection, 16).map_err(|error| {
            RequestFailure::invalid(format!("`collection` is no id of a collection: {error}"))
        })?;

        let read = read_entries(&call.node.entities, &address, id, self.after.as_deref(), self.max);
        let Some(page) = Box::pin(read).await? else {
            let reason = format!("{address} has no collection {}", self.collection);
            return Err(RequestFailure::new(ErrorCode::NotFound, reason));
        };

        let json = |bytes: &[u8]| to_json(bytes, ErrorCode::Undecodable).unwrap_or_default();
        let entries = page.entries.iter();
        let entries = entries
            .map(|(key, value)| CollectionEntryFields { key: json(key), value: json(value) });
        Ok(CollectionEntryPage { entries: entries.collect(), next: page.next })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entity { kind: &self.kind, id: &self.id }]
    }
}

/// Committed state of an entity, as JSON that loses nothing. `entity_replace` takes this form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityExport {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
    /// Give the references to collections in place of their entries; by default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub references: bool,
}

impl Handler for EntityExport {
    const HAS_USER_DATA: bool = true;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let mut state = read(call, &self.kind, &self.id).await?.state;
        if !self.references {
            let address = EntityAddress::new(&self.kind, &self.id)?;
            state = Box::pin(call.node.entities.export(&address)).await?;
        }

        let Some(state) = state else {
            let reason = "the entity has the default state of its kind, which is not stored";
            return Err(RequestFailure::new(ErrorCode::NotFound, reason));
        };
        let state = wire::decode(&state).map(|ExactValue(value)| value);
        state.map_err(|error| RequestFailure::new(ErrorCode::Undecodable, error))
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entity { kind: &self.kind, id: &self.id }]
    }
}

/// Entities of a kind that have waiting messages or are overdue, 100 on a page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityWaiting {
    /// The kind.
    pub kind: String,
    /// `next` of the previous page; by default the first page is sent.
    #[serde(default)]
    pub after: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WaitingEntityPage {
    pub entities: Vec<WaitingEntity>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WaitingEntity {
    pub id: String,
    /// Number of waiting messages, counted up to 256.
    pub messages: usize,
    /// Last error of a message or a reminder, or the reason why the entity cannot be read.
    pub error: Option<String>,
}

impl Handler for EntityWaiting {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let runtime = &call.node.entities;
        let mut entities = Vec::new();
        if let Some(id) = &self.after {
            // With a kind that is valid, an error is about the id.
            EntityAddress::new("any", id)
                .map_err(|error| RequestFailure::from(error).of_field("after"))?;
        }

        let found = runtime.waiting(&self.kind, self.after.as_deref(), WAITING_MAX).await?;
        let reads: Vec<_> = found.iter().map(|address| runtime.stored(address).boxed()).collect();
        let mut reads = stream::iter(reads).buffered(READS_MAX).boxed();
        let mut addresses = found.iter();
        while let Some((stored, address)) = reads.next().await.zip(addresses.next()) {
            let (messages, error) = match stored {
                Ok(Some(StoredEntity { inbox, reminders, problem, .. })) => {
                    let of_messages = inbox.iter().map(|message| &message.failure);
                    let of_reminders = reminders.iter().map(|reminder| &reminder.failure);
                    let first = of_messages.chain(of_reminders).flatten().next();
                    (inbox.len(), first.map(|failure| failure.error.clone()).or(problem))
                }
                Ok(None) => continue,
                Err(macula_platform::entity::Error::Undecodable(reason)) => (0, Some(reason)),
                Err(error) => return Err(error.into()),
            };
            entities.push(WaitingEntity { id: address.id().to_owned(), messages, error });
        }

        // Only a full page can have a successor.
        let next = found.get(WAITING_MAX - 1).map(|last| last.id().to_owned());
        Ok(WaitingEntityPage { entities, next })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entities { kind: &self.kind, prefix: "" }]
    }
}

async fn read(call: &AdminCall<'_>, kind: &str, id: &str) -> Result<StoredEntity, RequestFailure> {
    let address = EntityAddress::new(kind, id)?;
    let missing =
        || RequestFailure::new(ErrorCode::NotFound, format!("nothing is stored for {address}"));
    call.node.entities.stored(&address).await?.ok_or_else(missing)
}

fn failure_status(failure: StoredFailure) -> WorkFailureStatus {
    let StoredFailure { attempts, error, retry_ms, is_set_aside, .. } = failure;
    WorkFailureStatus { attempts, error, retry_ms, set_aside: is_set_aside }
}
