//! Whole tiers, two in one process, over real QUIC on the loopback interface.

mod access;
mod compat;
mod debug;
mod discovery;
mod frame_rights;
mod frames;
mod link;
mod liveness;
mod memory;
mod names;
mod ports;
mod pubsub;
mod relay;
mod remote;
mod rpc;
mod streams;

use std::time::Duration;

use macula_core::identity::{Authority, Keypair};
use macula_core::supervision::{Handle, RunningTree, Supervisor, TreeOptions, Worker};
use macula_infra_calls::remote::{CallError, DownReason, ReplyTo, Unavailability};
use ractor::{Actor, ActorProcessingErr, ActorRef};

use super::{Config, Infrastructure, spec, transport};
use macula_infra_transport::harness::{NOW, authority, believing, credentials, credentials_with};

pub(crate) enum Ask {
    Add(u64, ReplyTo<u64>),
    Panic(ReplyTo<u64>),
    Slow(ReplyTo<u64>),
}

struct Counter;

impl Actor for Counter {
    type Msg = Ask;
    type State = u64;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Ask>, (): ()) -> Result<u64, ActorProcessingErr> {
        Ok(0)
    }

    async fn handle(
        &self,
        _: ActorRef<Ask>,
        ask: Ask,
        sum: &mut u64,
    ) -> Result<(), ActorProcessingErr> {
        match ask {
            Ask::Add(number, reply) => {
                *sum += number;
                drop(reply.send(*sum));
            }
            Ask::Panic(_reply) => panic!("asked to"),
            Ask::Slow(reply) => reply.cancelled().await,
        }
        Ok(())
    }
}

pub(crate) struct Node {
    pub(crate) root: RunningTree,
    pub(crate) infra: Infrastructure,
    pub(crate) counter: Handle<Ask>,
}

#[tokio::test]
async fn invalid_configuration_is_reported_before_start() {
    let told = |change: &dyn Fn(&mut crate::stack::Discovery)| {
        let mut config = Config::new(credentials(&authority(), 1), 1);
        change(&mut config.discovery);
        spec(config).map(drop).unwrap_err().to_string()
    };
    let all = [
        told(&|discovery| discovery.membership.relays = 0),
        told(&|discovery| discovery.dht.lookup.alpha = 0),
        told(&|discovery| discovery.limits.provider_ttl_max = Duration::from_secs(1)),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    membership: relays is 0, and has to be 1 to 16
    dht: alpha is 0, and has to be 1 to 16
    dht: provider_ttl_max is 1s, and has to be 1m to 1day
    ");
}

async fn node(authority: &Authority, seed: u8) -> Node {
    node_with(authority, seed, transport::Config::default()).await
}

pub(crate) async fn node_with(
    authority: &Authority,
    seed: u8,
    transport: transport::Config,
) -> Node {
    node_of(Config { transport, ..Config::new(credentials(authority, seed), 1) }).await
}

async fn node_of(config: Config) -> Node {
    let (spec, infra) = spec(config).unwrap();
    let (worker, counter) = Worker::new("counter", || (Counter, ())).unwrap().split();
    let root = Supervisor::new("root").unwrap().intensity(100, Duration::from_secs(1));
    let root = root.child(spec).child(worker).start(TreeOptions::default()).await.unwrap();
    infra.mesh.register("counter", &counter, Ask::Add).scoped().unwrap().keep();
    infra
        .mesh
        .register("panic", &counter, |(): (), reply| Ask::Panic(reply))
        .scoped()
        .unwrap()
        .keep();
    infra
        .mesh
        .register("slow", &counter, |(): (), reply| Ask::Slow(reply))
        .scoped()
        .unwrap()
        .keep();
    Node { root, infra, counter }
}

pub(crate) async fn pair() -> (Node, Node) {
    let authority = authority();
    let (one, two) = (node(&authority, 1).await, node(&authority, 2).await);
    one.infra.mesh.add_address(two.infra.mesh.node(), two.infra.mesh.listening());
    (one, two)
}

/// Waits until a node has one connection: on a slow machine several dials race for a while.
pub(crate) async fn one_link(node: &Node) {
    while node.infra.mesh.links().len() != 1 {
        tokio::time::sleep(discovery::POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn actor_on_another_node_responds() {
    let (one, two) = pair().await;
    let remote = one.infra.mesh.remote(two.infra.mesh.node());
    let counter = remote.handle::<u64, u64>("counter");
    assert_eq!(counter.call(&3).await, Ok(3));
    assert_eq!(counter.call(&4).await, Ok(7));
    // And the other way round, over the same connection.
    let back = two.infra.mesh.remote(one.infra.mesh.node()).handle::<u64, u64>("counter");
    assert_eq!(back.call(&1).await, Ok(1));
    one_link(&one).await;
    one_link(&two).await;
    let itself = one.infra.mesh.remote(one.infra.mesh.node()).handle::<u64, u64>("counter");
    assert_eq!(itself.call(&1).await, Ok(2));
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_failure_has_specific_error() {
    let (one, two) = pair().await;
    let remote = one.infra.mesh.remote(two.infra.mesh.node());
    let nothing = remote.handle::<u64, u64>("nothing").call(&1).await;
    let not_served = Unavailability::NotServed("nothing".to_owned());
    assert_eq!(nothing, Err(CallError::Unavailable(not_served)));
    let other = remote.handle::<String, u64>("counter").call(&"x".to_owned()).await;
    assert!(matches!(other, Err(CallError::Unsupported(_))), "{other:?}");
    let slow = remote.handle::<(), u64>("slow");
    let within = Duration::from_millis(50);
    assert_eq!(slow.timeout(within).call(&()).await, Err(CallError::TimedOut { within }));
    // The handler was cancelled, or the actor would not answer any more.
    assert_eq!(remote.handle::<u64, u64>("counter").call(&1).await, Ok(1));
    let panic = remote.handle::<(), u64>("panic").call(&()).await;
    assert_eq!(panic, Err(CallError::RemotePanic));
    two.counter.wait_restarted(1).await;
    assert_eq!(remote.handle::<u64, u64>("counter").call(&1).await, Ok(1));
    let long = remote.handle::<String, u64>("counter").call(&"x".repeat(100 << 20)).await;
    assert!(matches!(long, Err(CallError::TooLarge { what: "question", .. })), "{long:?}");
    let nobody = Keypair::from_seed([7; 32]).node_id();
    let nobody = one.infra.mesh.remote(nobody).handle::<u64, u64>("counter").call(&1).await;
    assert_eq!(nobody, Err(CallError::Unavailable(Unavailability::NoAddress)));
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn monitor_reports_end_of_actor_or_node_once() {
    let (one, two) = pair().await;
    let counter = one.infra.mesh.remote(two.infra.mesh.node()).handle::<u64, u64>("counter");
    let mut first = counter.monitor().await.unwrap();
    assert_eq!(first.incarnation(), 1);
    two.counter.actor_ref().unwrap().kill();
    let down = first.down().await.unwrap();
    assert_eq!(down.incarnation, 1);
    assert!(matches!(&down.reason, DownReason::Ended { kind, .. } if kind == "killed"), "{down:?}");
    assert_eq!(first.down().await, None);
    two.counter.wait_restarted(1).await;
    let mut second = counter.monitor().await.unwrap();
    assert_eq!(second.incarnation(), 2);
    two.root.stop().await;
    let down = second.down().await.unwrap();
    assert_eq!(down.incarnation, 2);
    one.root.stop().await;
}
