//! Operations on entities.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Duration;

use macula_core::error_code::ErrorCode;
use macula_core::wire;
use macula_platform::entity::{
    CallOrigin, EntityAddress, EntityClient, EntityMessage, EntityRequest, EntityRuntime,
    HostShards, KindShards, KindStatus, ShardMove, check_spelling, find_by_label,
};
use macula_platform::jobs::QUEUE_KIND;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{count, number, timeout, user};
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::json_value::AnyValue;
use crate::admin::operation::Handler;
use crate::admin::scope::{AdminScope, DataResource};

/// Time for which the list of kinds waits for the store. The placement is also of use while the store hangs.
const UNHOSTED_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn to_json(bytes: &[u8], code: ErrorCode) -> Result<Value, RequestFailure> {
    let value = wire::decode(bytes).map(|AnyValue(value)| value);
    value.map_err(|error| {
        RequestFailure::new(code, format!("the value has no form in JSON: {error}"))
    })
}

/// Kinds of entities, their hosts, and the latest moves of shards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityKinds {}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EntityKindList {
    /// `embedded` or `postgres`; null before the first host has started.
    pub store: Option<String>,
    /// True while the entities are copied to another store.
    pub copying: bool,
    pub kinds: Vec<EntityKindStatus>,
    /// The latest moves that this node has seen since it first hosted or called an entity, the oldest first.
    pub moves: Vec<ShardMoveStatus>,
    /// Kinds that have stored data and no host; null if the node cannot read all of the store.
    pub unhosted: Option<Vec<UnhostedKindStatus>>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct UnhostedKindStatus {
    pub kind: String,
    /// True if messages, reminders or expiries wait for a host.
    pub has_work: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EntityKindStatus {
    pub kind: String,
    pub hosts: Vec<EntityHostStatus>,
    /// Number of the 128 shards that have no owner.
    pub free_shards: usize,
    /// Names of the labels of the kind.
    #[serde(default)]
    pub labels: Vec<String>,
    /// Number of entities in the memory of this node.
    pub active_here: usize,
    /// Entities that fail on this node.
    pub failing_here: Vec<FailingEntity>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EntityHostStatus {
    pub node: String,
    #[serde(skip_serializing)]
    pub node_name: Option<String>,
    pub version: String,
    /// True if the node hands its shards over, because it drains or cannot use the store.
    pub leaving: bool,
    /// Reason why the node cannot work.
    pub problem: Option<String>,
    pub shards: usize,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct FailingEntity {
    pub id: String,
    pub reason: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ShardMoveStatus {
    pub kind: String,
    pub shard: u8,
    pub from: MoveEnd,
    pub to: MoveEnd,
    pub at_ms: u64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct MoveEnd {
    pub node: String,
}

fn kind_status(kind: KindShards, local: &[KindStatus]) -> EntityKindStatus {
    let local = local.iter().find(|local| local.kind == kind.kind);
    let failing = local.iter().flat_map(|local| &local.failing);
    let failing = failing.map(|(entity, reason)| FailingEntity {
        id: entity.id().to_owned(),
        reason: reason.clone(),
    });
    let host = |host: HostShards| EntityHostStatus {
        node: host.node.to_string(),
        node_name: None,
        version: host.version,
        leaving: host.is_leaving,
        problem: host.problem,
        shards: host.shards,
    };

    EntityKindStatus {
        kind: kind.kind,
        hosts: kind.hosts.into_iter().map(host).collect(),
        free_shards: kind.free,
        labels: kind.labels,
        active_here: local.map_or(0, |local| local.active),
        failing_here: failing.collect(),
    }
}

impl Handler for EntityKinds {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let placement = call.node.entities.placement().await?;
        let local = call.node.entities.local_kinds();
        let status = |moved: ShardMove| ShardMoveStatus {
            kind: moved.kind,
            shard: moved.shard,
            from: MoveEnd { node: moved.from.to_string() },
            to: MoveEnd { node: moved.to.to_string() },
            at_ms: moved.at_ms,
        };

        let unhosted = Box::pin(call.node.entities.unhosted_kinds());
        let unhosted = tokio::time::timeout(UNHOSTED_TIMEOUT, unhosted).await;
        let unhosted = unhosted.ok().and_then(Result::ok).map(|all| {
            all.into_iter()
                .map(|kind| UnhostedKindStatus { kind: kind.kind, has_work: kind.has_work })
        });

        Ok(EntityKindList {
            unhosted: unhosted.map(Iterator::collect),
            store: placement.store,
            copying: placement.is_copying,
            kinds: placement.kinds.into_iter().map(|kind| kind_status(kind, &local)).collect(),
            moves: placement.moves.into_iter().map(status).collect(),
        })
    }
}

/// Ids of the stored entities of a kind, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityList {
    /// The kind.
    pub kind: String,
    /// Only ids that begin with this text.
    #[serde(default)]
    pub prefix: String,
    /// Only ids after this one: `next` of the previous page; by default the first page is sent.
    #[serde(default)]
    pub after: Option<String>,
    /// Maximum number of ids. A page has at most 1000.
    #[serde(default = "count::<100>")]
    pub max: usize,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EntityIdPage {
    pub ids: Vec<String>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
    /// True if entities may be missing, because a worker of Citus is down.
    #[serde(default)]
    pub partial: bool,
}

impl Handler for EntityList {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let page = call
            .node
            .entities
            .list(&self.kind, &self.prefix, self.after.as_deref(), self.max)
            .await?;
        Ok(EntityIdPage { ids: page.ids, next: page.next, partial: page.is_partial })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entities { kind: &self.kind, prefix: &self.prefix }]
    }
}

/// Ids of the entities with a label, in the order of its values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityFind {
    /// The kind.
    pub kind: String,
    /// Name of the label.
    pub label: String,
    /// First parts of the values, separated by commas; by default none. A backslash escapes the next character. The other conditions
    /// apply to the next part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// List the greatest values first; by default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reverse: bool,
    /// Also send the values and the summaries; by default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rows: bool,
    /// Only this value, with commas between its parts; by default all values.
    pub equals: Option<String>,
    /// Only values from this one on; by default from the least.
    pub from: Option<String>,
    /// Only values before this one; by default up to the greatest.
    pub before: Option<String>,
    /// `next` of the previous page; by default the first page is sent.
    pub after: Option<String>,
    /// Maximum number of ids. A page has at most 1000.
    #[serde(default = "count::<100>")]
    pub max: usize,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct FoundEntityPage {
    pub ids: Vec<String>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
    /// True if entities may be missing or wrong, because the label is new or has changed, the kind has no host, or a worker of Citus is down.
    pub partial: bool,
    /// Only if the request asks for rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rows: Option<Vec<FoundEntityRow>>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct FoundEntityRow {
    pub id: String,
    /// Parts of the label's value, each as text.
    pub parts: Vec<String>,
    /// Null for a label without a summary.
    pub summary: Value,
}

/// Splits a text at the commas that no backslash escapes.
fn split_parts(text: &str) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match next {
            ',' => parts.push(std::mem::take(&mut part)),
            '\\' => part.push(chars.next().unwrap_or(next)),
            _ => part.push(next),
        }
    }
    parts.push(part);
    parts
}

impl Handler for EntityFind {
    const HAS_USER_DATA: bool = true;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let page = Box::pin(self.clone().search(&call.node.entities)).await?;

        // A text may contain commas. So `equals` stands for several parts only if no such text is found.
        let is_empty = page.ids.is_empty() && page.next.is_none();
        let has_range = self.from.is_some() || self.before.is_some();
        match &self.equals {
            Some(parts) if is_empty && !has_range && parts.contains(',') => {
                let all: Vec<_> = self.prefix.iter().chain([parts]).cloned().collect();
                let by_parts = Self { prefix: Some(all.join(",")), equals: None, ..self };
                Box::pin(by_parts.search(&call.node.entities)).await
            }
            _ => Ok(page),
        }
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entities { kind: &self.kind, prefix: "" }]
    }
}

impl EntityFind {
    async fn search(self, entities: &EntityRuntime) -> Result<FoundEntityPage, RequestFailure> {
        let mut query = find_by_label(entities, self.kind, self.label).max(self.max);
        for part in self.prefix.as_deref().map(split_parts).unwrap_or_default() {
            query = query.prefix(part);
        }
        if self.reverse {
            query = query.reverse();
        }
        if let Some(value) = self.equals {
            query = query.equals(value);
        }
        let start = self.from.map_or(Unbounded, Included);
        let end = self.before.map_or(Unbounded, Excluded);
        query = query.range((start, end));
        if let Some(cursor) = self.after {
            query = query.after(cursor);
        }

        if !self.rows {
            let page = query.await?;
            let partial = page.is_partial;
            return Ok(FoundEntityPage { ids: page.ids, next: page.next, partial, rows: None });
        }

        let page = query.rows::<AnyValue>().await?;
        let ids = page.rows.iter().map(|row| row.id.clone()).collect();
        let rows = page.rows.into_iter().map(|row| FoundEntityRow {
            id: row.id,
            parts: row.parts.iter().map(ToString::to_string).collect(),
            summary: row.summary.0,
        });
        Ok(FoundEntityPage {
            ids,
            next: page.next,
            partial: page.is_partial,
            rows: Some(rows.collect()),
        })
    }
}

/// Shard of an entity, and the node that owns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityWhere {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EntityOwner {
    pub shard: u8,
    /// Null while the shard has no owner.
    pub node: Option<String>,
    #[serde(skip_serializing)]
    pub node_name: Option<String>,
}

impl Handler for EntityWhere {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let address = EntityAddress::new(&self.kind, &self.id)?;
        let node = call.node.entities.owner(&address).await?.map(|node| node.to_string());
        Ok(EntityOwner { shard: address.shard_number(), node, node_name: None })
    }
}

/// Call an entity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityInvoke {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
    /// Stored name of the request, such as `AddItem` for the method `add_item`.
    pub request: String,
    /// The request; by default one without fields.
    #[serde(default)]
    pub body: Value,
    /// Key of the request. A later call with the same key gets the same reply, and is not handled; by default each call is handled.
    #[serde(default)]
    pub once: Option<String>,
    /// Timeout in milliseconds, at most 50000.
    #[serde(default = "number::<10_000>")]
    pub within_ms: u64,
    /// Id of the user on whose behalf the call is made, which needs the scope `operate` too; by default none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Claims of that user, such as roles; by default none. The id and the claims have at most 2 KiB.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub claims: Map<String, Value>,
}

impl Handler for EntityInvoke {
    const HAS_USER_DATA: bool = true;
    const UNAUDITED: &[&str] = &["body"];

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        // Such a call could change a queue without the scope `operate`, and without the audit.
        if self.kind == QUEUE_KIND {
            let reason = "a queue cannot be called as an entity: see `macula job --help`";
            return Err(RequestFailure::new(ErrorCode::Forbidden, reason));
        }

        let user = user::encode(call, self.user.as_deref(), &self.claims)?;
        let origin = user.map(|user| Box::new(CallOrigin { user: user.into(), session: None }));
        let body = wire::encode(&AnyValue(self.body)).map_err(RequestFailure::invalid)?;
        let request = EntityRequest {
            to: EntityAddress::new(&self.kind, &self.id)?,
            message: EntityMessage { name: self.request, body },
            once: self.once,
            timeout: timeout(self.within_ms)?,
        };

        check_spelling(&call.node.entities, &self.kind).await?;
        let reply = EntityClient::new(&call.node.entities).call_from(origin, request).await?;
        to_json(&reply, ErrorCode::Unknown)
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entity { kind: &self.kind, id: &self.id }]
    }

    fn is_audited(&self, _scope: AdminScope) -> bool {
        self.user.is_some()
    }
}

/// Copy all entities to another store, which the cluster uses from then on. Calls wait during the copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityCopy {
    /// `embedded`, `postgres`, or `postgres-next` for the database of `entities.postgres_next_url_file`.
    pub to: String,
    /// Delete the entities of that store first.
    #[serde(default)]
    pub force: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EntityCopyResult {
    pub from: String,
    pub to: String,
    pub entities: u64,
    pub messages: u64,
    /// Hosts whose release cannot say whether they reach the new store.
    #[serde(default)]
    pub unchecked_hosts: Vec<String>,
}

impl Handler for EntityCopy {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let copied = call.node.entities.copy_to(&self.to, self.force).await?;
        Ok(EntityCopyResult {
            from: copied.from,
            to: self.to,
            entities: copied.entities,
            messages: copied.messages,
            unchecked_hosts: copied.unchecked_hosts.iter().map(ToString::to_string).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{ErrorCode, to_json};

    #[test]
    fn entity_value_with_an_extension_type_fails_with_the_given_code() {
        let failure = to_json(&[0xd4, 1, 2], ErrorCode::Undecodable).unwrap_err();
        assert_eq!(failure.code, ErrorCode::Undecodable);
        assert!(failure.message.starts_with("the value has no form in JSON: "), "{failure:?}");
    }
}
