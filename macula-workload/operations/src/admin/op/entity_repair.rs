//! Operations that change an entity without its handlers.

use macula_core::error_code::ErrorCode;
use macula_core::wire;
use macula_platform::entity::{EntityAddress, EntityRepair};
use macula_platform::jobs::QUEUE_KIND;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::json_value::ExactValue;
use crate::admin::operation::Handler;
use crate::admin::scope::DataResource;

const RESET_NOTE: &str = "its waiting messages, stored replies and jobs stay, unlike with `macula entity delete KIND ID --final` \
                          or `DELETE /api/v1/entities/KIND/ID`";

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EntityRepairResult {
    /// The entity, as `KIND/ID`.
    pub entity: String,
    /// Number of messages, reminders or states that were changed.
    pub count: usize,
    /// Description of the data that a reset has left, and of the final deletion. Other repairs have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// Drop waiting messages of an entity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityDrop {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
    /// Ids of the messages, as `entity_get` shows them.
    pub messages: Vec<String>,
}

impl Handler for EntityDrop {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        repair(
            call,
            &self.kind,
            &self.id,
            EntityRepair::DropMessages(self.messages),
            "such message",
        )
        .await
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entities { kind: &self.kind, prefix: "" }]
    }
}

/// Repeat the failing messages and reminders of an entity now, also those that are set aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityRetry {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
}

impl Handler for EntityRetry {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        repair(call, &self.kind, &self.id, EntityRepair::Retry, "failing work").await
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entities { kind: &self.kind, prefix: "" }]
    }
}

/// Remove a reminder of an entity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityForget {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
    /// Name of the reminder.
    pub reminder: String,
}

impl Handler for EntityForget {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        repair(
            call,
            &self.kind,
            &self.id,
            EntityRepair::RemoveReminder(self.reminder),
            "such reminder",
        )
        .await
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entities { kind: &self.kind, prefix: "" }]
    }
}

/// Replace the state of an entity. Its owner refuses a state that it cannot decode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityReplace {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
    /// The new state, in the form of `entity_export`.
    pub state: Value,
}

impl Handler for EntityReplace {
    const UNAUDITED: &[&str] = &["state"];

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let state = wire::encode(&ExactValue(self.state)).map_err(RequestFailure::invalid)?;
        repair(call, &self.kind, &self.id, EntityRepair::ReplaceState(state), "state").await
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entities { kind: &self.kind, prefix: "" }]
    }
}

/// Reset an entity: delete its state, its reminders and its expiry. Its waiting messages, stored replies and jobs stay, and can
/// store it again. `entity_erase` is the final deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityDelete {
    /// The kind.
    pub kind: String,
    /// The id.
    pub id: String,
}

impl Handler for EntityDelete {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let subject = format!("state or reminder, and {RESET_NOTE}");
        let done = repair(call, &self.kind, &self.id, EntityRepair::Delete, &subject).await?;
        // A queue takes this repair only if it is damaged, and then loses all its rows.
        let note = (self.kind != QUEUE_KIND).then(|| RESET_NOTE.to_owned());
        Ok(EntityRepairResult { note, ..done })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entities { kind: &self.kind, prefix: "" }]
    }
}

/// Makes a repair, and fails if the entity lacks its `subject`.
async fn repair(
    call: &AdminCall<'_>,
    kind: &str,
    id: &str,
    repair: EntityRepair,
    subject: &str,
) -> Result<EntityRepairResult, RequestFailure> {
    let address = EntityAddress::new(kind, id)?;
    let count = Box::pin(call.node.entities.repair(&address, repair)).await?;
    if count == 0 {
        let reason = format!("{address} has no {subject}: see `macula entity get KIND ID`");
        return Err(RequestFailure::new(ErrorCode::NotFound, reason));
    }
    Ok(EntityRepairResult { entity: address.into(), count, note: None })
}
