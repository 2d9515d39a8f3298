//! A node that only helps others to find each other.

use macula_tests::nodes::{Request, Responder, Wait, config_with_seed, responder, start_node};
use macula_workload::config::Config;
use macula_workload::identity::EphemeralRealm;
use macula_workload::membership::update::MemberRole;
use macula_workload::node::Error;
use macula_workload::prelude::*;
use macula_workload::remote::ServeError;
use macula_workload::supervision::{AdminError, Handle};

fn doubler() -> Worker<Responder<impl Fn(u64) -> u64 + Send + Sync>> {
    responder("doubler", |number| number * 2)
}

fn bootstrap_config() -> Config {
    let mut config = Config::default();
    config.mesh.role = MemberRole::Bootstrap;
    config
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_node_connects_others_and_refuses_workloads() {
    let realm = EphemeralRealm::new().unwrap();
    let bootstrap = start_node(&realm, bootstrap_config()).await;
    let tiers: Vec<String> =
        bootstrap.snapshot().await.children.iter().map(|child| child.path.to_string()).collect();
    assert_eq!(tiers, ["infrastructure"]);
    let refused = bootstrap.spawn(doubler()).await;
    assert!(matches!(refused, Err(AdminError::Refused(_))), "{refused:?}");

    let server = || {
        let mut config = config_with_seed(&bootstrap);
        config.mesh.role = MemberRole::Server;
        start_node(&realm, config)
    };
    let one = server().await;
    let two = server().await;
    let actor: Handle<Request> = one.spawn(doubler()).await.unwrap();
    let refused = bootstrap.register("doubler", &actor, Request).scoped();
    assert_eq!(refused.err(), Some(ServeError::Bootstrap));
    let _serving = one.register("workload/doubler", &actor, Request).scoped().unwrap();
    Wait::SHORT.run("the name is announced", one.mesh().announced()).await;
    let doubler = two.named::<u64, u64>("workload/doubler").wait_for_ready();
    assert_eq!(doubler.timeout(Wait::SHORT.timeout).call(&21).await, Ok(42));
    for node in [two, one, bootstrap] {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn bootstrap_node_does_not_start_with_declared_workloads() {
    let realm = EphemeralRealm::new().unwrap();
    let builder = Node::builder().credentials(realm.issue().unwrap()).workload(doubler());
    let started = builder.config(bootstrap_config()).start().await;
    let error = started.err().unwrap();
    assert!(matches!(error, Error::Workloads(1)), "{error}");
}
