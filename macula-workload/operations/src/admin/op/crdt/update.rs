//! Updates of replicated keys of all types.

use macula_core::error_code::ErrorCode;
use macula_platform::crdt::kind::Kind;
use macula_platform::crdt::proto::UpdateOutcome;
use macula_platform::crdt::types::{
    DwFlag, EwFlag, GCounter, GSet, LwwElementSet, LwwRegister, MvRegister, OrSet,
};
use macula_platform::crdt::{ConsistencyLevel, Crdt, Crdts, Error, ReplicatedKey, UpdateFailure};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::buckets::{ReplicationLevel, bucket_of, fetch, kinds_of, with_bucket};
use super::{bucket_resource, local};
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::json_value::ExactValue;
use crate::admin::operation::Handler;
use crate::admin::scope::DataResource;

/// Change a replicated key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CrdtChange {
    /// The key, as `BUCKET/NAME`.
    pub key: String,
    /// Type of a new key, such as `g-set`; by default `pn-counter`, `or-set` or `lww-register`, as the change needs.
    pub kind: Option<String>,
    /// The change, such as `{"do": "add", "value": "ada"}`.
    #[serde(rename = "deed")]
    pub update: CrdtUpdate,
    /// Members that take part: `local`, `majority`, `all` or a number.
    #[serde(default = "local")]
    pub level: String,
    /// Timeout in milliseconds, at most 50000; by default the setting `crdt.within`.
    pub within_ms: Option<u64>,
}

/// Update of a CRDT key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum CrdtUpdate {
    /// Adds to a counter.
    Count {
        /// Increment, which may be negative.
        by: i64,
    },
    /// Adds an element to a set.
    Add {
        /// The element.
        value: Value,
    },
    /// Sets a register or a flag.
    Set {
        /// The value.
        value: Value,
    },
    /// Removes an element from a set.
    Take {
        /// The element.
        value: Value,
    },
    /// Removes the key.
    Remove {},
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct CrdtChangeResult {
    /// Number of members that have the change.
    pub reached: usize,
    pub members: usize,
    /// Number of members that were requested, if fewer were reached. The change is stored all the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wanted: Option<usize>,
    /// For a removal: true if the key or the element existed.
    #[serde(rename = "was_there", skip_serializing_if = "Option::is_none")]
    pub existed: Option<bool>,
}

impl Handler for CrdtChange {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let crdts = &call.node.crdts;
        let level = ReplicationLevel::parse(&self.level, self.within_ms)?;
        crdts.check(&self.key)?;

        let key = NamedCrdtKey { crdts, key: &self.key, level };
        with_bucket(crdts, bucket_of(&self.key)?, key.apply(self.kind.as_deref(), self.update))
            .await
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![bucket_resource(&self.key)]
    }

    fn shortfall(
        CrdtChangeResult { reached, members, wanted, .. }: &CrdtChangeResult,
    ) -> Option<RequestFailure> {
        let reason = format!(
            "{reached} of {members} members were reached in time, and {} were requested. The change is stored on this node and will reach the others: do not repeat the request",
            (*wanted)?
        );
        Some(RequestFailure::new(ErrorCode::Failed, reason))
    }
}

impl CrdtUpdate {
    /// Returns the types that support the update. The first is the default.
    const fn kinds(&self) -> &'static [&'static str] {
        match self {
            Self::Count { .. } => &["pn-counter", "g-counter"],
            Self::Add { .. } => &["or-set", "g-set", "lww-element-set"],
            Self::Set { .. } => &["lww-register", "mv-register", "ew-flag", "dw-flag"],
            Self::Take { .. } => &["or-set", "lww-element-set"],
            Self::Remove {} => &[],
        }
    }

    /// Returns the type to update: the given one, or that of the existing key.
    fn kind(
        &self,
        requested: Option<&str>,
        existing: &[Kind],
    ) -> Result<&'static str, RequestFailure> {
        let kinds = self.kinds();
        let known = |name: &str| kinds.iter().find(|kind| **kind == name).copied();
        let (name, exists) = match (requested, existing.first()) {
            (Some(name), _) => (name, false),
            (None, Some(kind)) => (kind.as_str(), true),
            (None, None) => (kinds.first().copied().unwrap_or_default(), false),
        };

        known(name).ok_or_else(|| match exists {
            true => RequestFailure::new(
                ErrorCode::Conflict,
                format!("the key has type {name}; this change supports only {}", kinds.join(", ")),
            ),
            false => RequestFailure::invalid(format!(
                "invalid type (`kind`) for this change: use one of {}",
                kinds.join(", ")
            )),
        })
    }
}

/// Returns true if a set contains an element.
async fn contains(crdts: &Crdts, key: &str, kinds: &[Kind], value: &Value) -> Result<bool, Error> {
    let value = &ExactValue(value.clone());
    match kinds.first().map(Kind::as_str) {
        Some("or-set") => crdts.or_set(key).contains(value).await,
        Some("lww-element-set") => crdts.lww_set(key).contains(value).await,
        _ => Ok(false),
    }
}

/// Key of any CRDT type.
struct NamedCrdtKey<'a> {
    crdts: &'a Crdts,
    key: &'a str,
    level: ReplicationLevel,
}

impl NamedCrdtKey<'_> {
    async fn apply(
        &self,
        kind: Option<&str>,
        update: CrdtUpdate,
    ) -> Result<CrdtChangeResult, RequestFailure> {
        let Self { crdts, key, level } = *self;
        if matches!(update, CrdtUpdate::Remove {} | CrdtUpdate::Take { .. }) {
            fetch(crdts, key, ReplicationLevel { level: ConsistencyLevel::Local, ..level }).await?;
        }

        let existing = kinds_of(crdts, key).await?;
        let (kind, existed) = match &update {
            CrdtUpdate::Remove {} => ("", Some(!existing.is_empty())),
            CrdtUpdate::Take { value } => {
                let existed = contains(crdts, key, &existing, value).await?;
                (update.kind(kind, &existing)?, Some(existed))
            }
            _ => (update.kind(kind, &existing)?, None),
        };

        let done = match update {
            CrdtUpdate::Count { by } if kind == "pn-counter" => {
                level.apply_to(crdts.counter(key)).increment(by).await
            }
            CrdtUpdate::Count { by } => {
                let negative = |_less| {
                    RequestFailure::invalid("`by` is negative, and a g-counter cannot decrease")
                };
                let by = u64::try_from(by).map_err(negative)?;
                self.typed::<GCounter>()
                    .update(move |counter, write| counter.increment(by, write))
                    .await
            }
            CrdtUpdate::Add { value } => match (kind, &ExactValue(value)) {
                ("g-set", value) => self.typed::<GSet>().insert(value).await,
                ("lww-element-set", value) => self.typed::<LwwElementSet>().insert(value).await,
                (_, value) => self.typed::<OrSet>().insert(value).await,
            },
            CrdtUpdate::Set { value } => match (kind, &ExactValue(value)) {
                ("mv-register", value) => self.typed::<MvRegister>().set(value).await,
                ("lww-register", value) => self.typed::<LwwRegister>().set(value).await,
                (_, value) => self.set_flag(kind, parse_flag(&value.0)?).await,
            },
            CrdtUpdate::Take { value } if kind == "lww-element-set" => {
                self.typed::<LwwElementSet>().remove_element(&ExactValue(value)).await
            }
            CrdtUpdate::Take { value } => {
                self.typed::<OrSet>().remove_element(&ExactValue(value)).await
            }
            CrdtUpdate::Remove {} => self.typed::<EwFlag>().remove().await,
        };

        match done {
            Ok(UpdateOutcome { reached, members, .. }) => {
                Ok(CrdtChangeResult { reached, members, wanted: None, existed })
            }
            Err(Error::Failed(UpdateFailure::NotReached { reached, wanted, members })) => {
                Ok(CrdtChangeResult { reached, members, wanted: Some(wanted), existed })
            }
            Err(error) => Err(error.into()),
        }
    }

    fn typed<C: Crdt>(&self) -> ReplicatedKey<C, ExactValue> {
        self.level.apply_to(self.crdts.key(self.key))
    }

    async fn set_flag(&self, kind: &str, is_on: bool) -> Result<UpdateOutcome, Error> {
        match (kind, is_on) {
            ("dw-flag", true) => self.typed::<DwFlag>().update(|flag, _| Ok(flag.enable())).await,
            ("dw-flag", false) => self.typed::<DwFlag>().update(DwFlag::disable).await,
            (_, true) => self.typed::<EwFlag>().update(EwFlag::enable).await,
            (_, false) => self.typed::<EwFlag>().update(|flag, _| Ok(flag.disable())).await,
        }
    }
}

fn parse_flag(value: &Value) -> Result<bool, RequestFailure> {
    let is_on = value.as_bool().or_else(|| value.as_str()?.parse().ok());
    is_on.ok_or_else(|| RequestFailure::invalid("the value of a flag must be true or false"))
}
