//! Operations on the database of the entities.

use macula_platform::entity::{StoreFinding, adopt_store, diagnose_store};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::Handler;

const STORE: &str = "postgres";

/// Take the PostgreSQL database over from another cluster, whose entities stop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityAdopt {
    /// Confirm the adoption. Otherwise it fails, and names the owner of the database.
    #[serde(default)]
    pub force: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EntityAdoptResult {
    /// Store of the cluster: `embedded` or `postgres`.
    pub store: String,
}

impl Handler for EntityAdopt {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        Ok(EntityAdoptResult {
            store: Box::pin(adopt_store(&call.node.entities, STORE, self.force)).await?,
        })
    }
}

/// Check the connection to PostgreSQL, the rights, the settings for durability, and the owner of the database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EntityDiagnose {}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseReport {
    pub findings: Vec<DatabaseFinding>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseFinding {
    /// True if entities do not work, or can lose commits.
    pub is_error: bool,
    pub found: String,
    pub advice: String,
}

impl Handler for EntityDiagnose {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        Ok(DatabaseReport::new(Box::pin(diagnose_store(&call.node.entities, STORE)).await?))
    }
}

impl DatabaseReport {
    pub fn new(findings: Vec<StoreFinding>) -> Self {
        let convert = |StoreFinding { is_error, found, advice, .. }| DatabaseFinding {
            is_error,
            found,
            advice,
        };
        Self { findings: findings.into_iter().map(convert).collect() }
    }
}
