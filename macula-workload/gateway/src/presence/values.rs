//! Values that the present users of one entity have attached, such as their cursors.
//!
//! The kind is volatile, so no value reaches a disk. When the entity moves, it loses all values. Each gateway follows it while it
//! has values, sees that loss, and sends them again.

use std::collections::BTreeMap;

use macula_workload::entity;
use serde::{Deserialize, Serialize};

/// Values by the number of a gateway's lease, and by user.
pub(super) type GatewayValues = BTreeMap<u64, BTreeMap<String, UserValue>>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct UserValue {
    /// Number that orders the values of a user who is connected to several gateways.
    pub(super) serial: u64,
    pub(super) json: String,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct PresenceValues {
    last_serial: u64,
    gateways: GatewayValues,
}

#[entity(kind = "macula-presence-values")]
impl PresenceValues {
    /// Sets or removes the values of some users of a gateway.
    pub(super) async fn change(&mut self, gateway: u64, changes: BTreeMap<String, Option<String>>) {
        let values = self.gateways.entry(gateway).or_default();
        for (user, json) in changes {
            let Some(json) = json else {
                values.remove(&user);
                continue;
            };

            let is_repeated = values.get(&user).is_some_and(|value| value.json == json);
            if !is_repeated {
                self.last_serial += 1;
                values.insert(user, UserValue { serial: self.last_serial, json });
            }
        }

        if values.is_empty() {
            self.gateways.remove(&gateway);
        }
    }

    pub(super) async fn all(&self) -> GatewayValues {
        self.gateways.clone()
    }

    #[request(private)]
    pub(super) async fn drop_gateway(&mut self, gateway: u64) {
        self.gateways.remove(&gateway);
    }
}
