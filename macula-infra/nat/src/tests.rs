//! A node whose connections have the sessions of relays and of NAT traversal.

use std::sync::Arc;

use macula_infra_discovery::harness::dht_of;
use macula_infra_discovery::membership::{self, Membership, MembershipInternals as _};
use macula_infra_peers::access::RuleSet;
use macula_infra_peers::harness::{PoolNode, PoolNodeParts};
use macula_infra_peers::link::ProtocolHandlers;
use macula_infra_transport::overlay::Overlay;

use crate::nat::{Nat, NatInternals as _, NatService};
use crate::relay::{Config, Relay, RelayInternals as _, RelayService};

pub(crate) async fn lone_node() -> (PoolNode, Relay) {
    lone_node_with(Config::default(), RuleSet::default()).await
}

pub(crate) async fn lone_node_with(config: Config, rules: RuleSet) -> (PoolNode, Relay) {
    let parts = PoolNodeParts::new(1);
    parts.access.replace(rules);
    let overlay = Overlay::new(parts.credentials.node());
    let relay = Relay::new(overlay, dht_of(&parts), parts.access.clone(), config, true);
    let members =
        Membership::new(parts.credentials.clone(), Vec::new(), &membership::Config::default());
    let services = ProtocolHandlers::default()
        .with(Arc::new(RelayService(relay.clone())))
        .with(Arc::new(NatService(Nat::new(relay.clone(), members, true))));
    let node = parts.start(services).await;
    relay.connect(node.pool.clone());
    (node, relay)
}
