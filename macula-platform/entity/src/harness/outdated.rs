//! Offers of hosts of releases before the previous one.

use macula_core::settings::secs;
use macula_core::wire;
use macula_platform_raft::harness::until;
use macula_platform_storage::harness::node;
use macula_platform_store::kv::command::LeaseId;
use serde::Serialize;

use super::SimulatedCluster;
use crate::EntityRuntimeInternals as _;
use crate::placement::table::{VersionStart, host_key};

/// Number of the node whose keys stand for an outdated host.
pub(crate) const OUTDATED: u8 = 99;

/// Offer as release 0.3.0 writes it. That of release 0.2.0 ends after `is_leaving`.
#[derive(Serialize)]
pub(crate) struct OutdatedOffer {
    version: &'static str,
    is_leaving: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<VersionStart>,
    #[serde(skip_serializing_if = "Option::is_none")]
    takes_batches: Option<bool>,
}

pub(crate) const OFFER_OF_0_2: OutdatedOffer =
    OutdatedOffer { version: "old", is_leaving: false, start: None, takes_batches: None };

pub(crate) const OFFER_OF_0_3: OutdatedOffer = OutdatedOffer {
    start: Some(VersionStart { revision: 1 << 40, hosts: 1, peak: (1, 1 << 40) }),
    takes_batches: Some(true),
    ..OFFER_OF_0_2
};

impl<P> SimulatedCluster<P> {
    /// Writes the offer of an outdated host, and returns its lease. That lasts for a minute.
    pub(crate) async fn add_offer(&self, kind: &str, offer: &OutdatedOffer) -> LeaseId {
        let kv = &self.caller.0.parts.kv;
        let lease = kv.grant(secs(60)).await.unwrap().lease;
        let key = host_key(kind, node(OUTDATED));
        kv.put(key, wire::encode(offer).unwrap()).lease(lease).await.unwrap();
        lease
    }

    /// Writes the offer of a host of release 0.3.0, and waits until all hosts know it.
    pub async fn add_outdated_host(&self, kind: &str) -> LeaseId {
        let lease = self.add_offer(kind, &OFFER_OF_0_3).await;
        until(|| self.hosts.values().all(|host| host.runtime.outdated_host().is_some())).await;
        lease
    }
}
