//! Usage in its first version: one number for all days.

use macula_workload::entity::{Entity, EntityContext};
use macula_workload::{Result, entity};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Usage {
    tokens: u64,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct Tokens {
    total: u64,
}

#[entity(kind = "usage")]
impl Usage {
    #[request(private)]
    async fn add(&mut self, tokens: u64) {
        self.tokens += tokens;
    }

    pub(crate) async fn tokens(&self) -> Tokens {
        Tokens { total: self.tokens }
    }
}

pub(crate) fn count(tokens: u64, cx: &EntityContext<impl Entity>) -> Result<()> {
    Ok(cx.tell(&format!("{}/usage", cx.tenant()), &UsageAdd { tokens })?)
}
