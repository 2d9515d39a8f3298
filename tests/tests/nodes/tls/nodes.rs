//! Whole nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_core::identity::{Authority, Validity};
use macula_core::supervision::{RunningTree, Supervisor, TreeOptions};
use macula_infra::remote::CallError;
use macula_infra::stack::{self, Infrastructure};
use macula_infra::transport::tls::{
    Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust,
};
use macula_tests::nodes::{Request, Wait, responder};

use crate::tls::pki::{self, NOW};

/// A whole node that serves an echo.
pub(crate) struct Node {
    seed: u8,
    pub(crate) root: RunningTree,
    pub(crate) infra: Infrastructure,
}

impl Node {
    pub(crate) async fn start(seed: u8, credentials: Credentials, lifetime: Duration) -> Self {
        let mut config = stack::Config::new(credentials, 1);
        config.pool.lifetime = lifetime;
        let (spec, infra) = stack::spec(config).unwrap();
        let (worker, echo) = responder("echo", |number| number).split();
        let root = Supervisor::new("root").unwrap().child(spec).child(worker);
        let root = root.start(TreeOptions::default()).await.unwrap();
        infra.mesh.register("echo", &echo, Request).scoped().unwrap().keep();
        Self { seed, root, infra }
    }

    pub(crate) async fn call(&self, other: &Self, number: u64) -> Result<u64, CallError> {
        self.infra.mesh.remote(other.infra.mesh.node()).handle("echo").call(&number).await
    }

    /// Dials another node, and waits until one connection is left and no dial is in progress. The other node may dial
    /// back before its pool knows of the connection. One of the two connections is then closed as `Done`.
    pub(crate) async fn connect(&self, other: &Self) {
        self.infra.mesh.add_address(other.infra.mesh.node(), other.infra.mesh.listening());
        assert_eq!(self.call(other, 1).await, Ok(1));
        let is_settled = |node: &Self| {
            let stats = node.infra.mesh.pool_stats();
            (stats.dialling, stats.live) == (0, 1)
                && matches!(&*node.infra.mesh.links(), [link] if !link.is_draining())
        };
        Wait::LONG
            .until("one connection is left", async || is_settled(other) && is_settled(self))
            .await;
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        self.infra.mesh.credentials()
    }

    /// Replaces the node's certificate with one of an authority, and its trust.
    pub(crate) fn replace(&self, by: &Authority, trust: Trust) {
        let (key_and_chain, enforcement) =
            (key_and_chain(self.seed, by, NOW, 3_600), Enforcement::Enforce);
        self.credentials().replace(&key_and_chain, trust, enforcement).unwrap();
    }

    pub(crate) fn link_ids(&self) -> BTreeSet<macula_infra::pool::proto::ConnId> {
        self.infra.mesh.links().iter().map(|link| link.id).collect()
    }
}

pub(crate) fn key_and_chain(seed: u8, by: &Authority, now: Duration, seconds: u64) -> KeyAndChain {
    let key = pki::key(seed);
    let valid = Validity::from_now(now, Duration::from_secs(seconds));
    let chain = vec![by.issue(key.node_id(), valid, &[]).unwrap()];
    KeyAndChain { key, chain }
}

pub(crate) fn realm(authorities: &[&Authority], revocation_lists: Vec<Vec<u8>>) -> Trust {
    let authorities = authorities.iter().map(|by| by.certificate().clone()).collect();
    Trust::Realm(RealmAuthorities { authorities, revocation_lists })
}
