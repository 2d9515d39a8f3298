//! The DHT of a single node, as the directory in tests of other services.

#![expect(clippy::unwrap_used, reason = "only tests use it")]

use macula_core::random::SeededRng;
use macula_infra_peers::harness::{PoolNode, PoolNodeParts};
use macula_infra_peers::outbound::FrameSender;
use macula_infra_transport::contact::Contact;

use crate::dht::key::RealmId;
use crate::dht::proto::node::{Config, DhtMode};
use crate::dht::proto::table::RoutingSnapshot;
use crate::dht::validation::{Limits, RecordPolicy, Validators};
use crate::dht::{self, Dht, DhtInternals as _, DhtParts};

/// Returns the handle to a DHT whose actor does not run yet.
pub fn dht_of(PoolNodeParts { credentials, book, sockets, .. }: &PoolNodeParts) -> Dht {
    let (realm, config) = (RealmId::named("default"), Config::default());
    let rules =
        RecordPolicy { realm, limits: Limits::default(), validators: Validators::default() };
    let (own, saved) =
        (Contact::new(credentials.node(), sockets.listening()), RoutingSnapshot::default());
    let dht = Dht::new(credentials.clone(), own, rules, saved, book.clone(), config.query_timeout);
    dht.quota().set_max(config.published.count_max.min(config.providers.node_count_max));
    dht
}

/// Starts the actor of a DHT, which knows no other node.
pub async fn start_dht(node: &PoolNode, dht: &Dht) {
    let parts = DhtParts {
        dht: dht.clone(),
        frames: FrameSender::paced(node.pool.clone()),
        own: Contact::new(node.pool.node(), node.listening()),
        mode: DhtMode::Server,
        config: Config::default(),
        members: Box::new(Vec::new),
    };
    node.spawn(dht::worker(parts, SeededRng::from_process).unwrap()).await;
}
