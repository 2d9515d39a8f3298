//! Actors with several types of request under one name, and policies for many actors.

use std::collections::BTreeSet;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde::{Deserialize, Serialize};

use crate::path::ChildId;
use crate::prelude::*;
use crate::singleton::Singleton;
use crate::test::{self, LocalMesh};
use crate::{Config, ErrorCode};

#[derive(Serialize, Deserialize)]
struct Add(u64);

impl ServiceRequest for Add {
    const NAME: &str = "add";
    type Reply = u64;
}

#[derive(Serialize, Deserialize)]
struct Locate;

impl ServiceRequest for Locate {
    const NAME: &str = "locate";
    type Reply = NodeId;
}

enum Message {
    Add(Add, ReplyTo<u64>),
    Locate(Locate, ReplyTo<NodeId>),
}

struct Counter(NodeId);

impl Actor for Counter {
    type Msg = Message;
    type State = u64;
    type Arguments = ();

    async fn pre_start(
        &self,
        _myself: ActorRef<Message>,
        (): (),
    ) -> Result<u64, ActorProcessingErr> {
        Ok(0)
    }

    async fn handle(
        &self,
        _myself: ActorRef<Message>,
        message: Message,
        sum: &mut u64,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Message::Add(Add(number), reply) => {
                *sum = sum.checked_add(number).ok_or("overflow")?;
                drop(reply.send(*sum));
            }
            Message::Locate(Locate, reply) => drop(reply.send(self.0)),
        }
        Ok(())
    }
}

fn counter(id: &str, node: NodeId) -> Worker<Counter> {
    Worker::new(id, move || (Counter(node), ())).unwrap()
}

fn is_served(node: &Node) -> bool {
    node.mesh().served().iter().any(|served| served.name == "counter")
}

#[tokio::test]
async fn service_has_its_name_from_first_start_until_removal() {
    let node = Node::start().await.unwrap();
    let service = node.service("counter").on(Message::Add);
    let child = service.attach(counter("first", node.id()));
    assert!(!is_served(&node));
    node.spawn_child(child).await.unwrap();
    let client = node.client("counter").timeout(Duration::MAX);
    assert_eq!((client.call(&Add(1)).await, client.call(&Add(2)).await), (Ok(1), Ok(3)));
    assert_eq!(client.call(&Locate).await.unwrap_err().code(), ErrorCode::Unsupported);
    assert!(client.call(&Add(u64::MAX)).await.unwrap_err().may_have_run());
    assert_eq!(client.wait_for_ready().call(&Add(5)).await, Ok(5));

    let taken = node.spawn_child(service.attach(counter("second", node.id()))).await.unwrap_err();
    assert!(taken.to_string().contains("already serves"), "{taken}");
    node.workload().terminate_child(ChildId::new("first").unwrap()).await.unwrap();
    node.spawn_child(service.attach(counter("second", node.id()))).await.unwrap();
    assert_eq!(client.call(&Add(7)).await, Ok(7));
    node.shutdown().await.unwrap();
}

#[test]
fn call_skips_nodes_that_do_not_know_its_type() -> test::Result {
    LocalMesh::simulated(2).run(async |mesh| {
        let (old, new) = (mesh.node(0), mesh.node(1));
        old.spawn_child(old.service("counter").on(Message::Add).attach(counter("a", old.id())))
            .await?;
        let service = new.service("counter").on(Message::Add).on(Message::Locate);
        new.spawn_child(service.attach(counter("a", new.id()))).await?;
        let client = old.client("counter");
        assert_eq!(mesh.until_ok(async || client.call(&Locate).await).await?, new.id());
        Ok(())
    })
}

#[test]
fn singleton_is_served_by_each_of_its_leaders_only() -> test::Result {
    let start = async |node: Node| {
        let (service, id) = (node.service("counter").on(Message::Locate), node.id());
        let child = move |_leadership| Ok(service.attach(counter("counter", id)));
        node.spawn_singleton(Singleton::new("counter", node.elections(), "counter", child))
            .await
            .map(drop)
    };
    LocalMesh::simulated(3).program(start).run(async |mesh| {
        let client =
            mesh.node(0).client("counter").timeout(Duration::from_secs(20)).wait_for_ready();
        let mut leaders = BTreeSet::new();
        // More rounds than nodes, so that a node leads for a second time.
        for _ in 0..5 {
            let leader = client.call(&Locate).await?;
            let serving: Vec<_> =
                mesh.nodes().into_iter().filter(is_served).map(|node| node.id()).collect();
            assert_eq!(serving, [leader]);
            leaders.insert(leader);
            mesh.node(0).elections().resign("counter").await?;
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        assert!(leaders.len() > 1, "the leader has never changed");

        let crashed = mesh.leader_of("counter").await?;
        assert!(is_served(&mesh.node(crashed)));
        mesh.crash(crashed).await;
        assert_ne!(mesh.leader_of("counter").await?, crashed);
        Ok(())
    })
}

#[tokio::test]
async fn policy_with_a_pattern_applies_to_all_fitting_children() {
    let sets = [
        "supervision.\"workload/matches/*\".restart=\"transient\"",
        "supervision.\"workload/matches/b\".restart=\"temporary\"",
    ];
    let config = Config::load(None, [], &sets.map(str::to_owned)).unwrap();
    let node = Node::builder().config(config).start().await.unwrap();
    let matches = node.spawn_supervisor(Supervisor::dynamic("matches", 9).unwrap()).await.unwrap();
    for id in ["a", "b"] {
        matches.start_child(counter(id, node.id())).await.unwrap();
    }
    let tree = node.snapshot().await;
    let restart = |path| tree.find(&crate::path::Path::parse(path).unwrap()).unwrap().restart;
    assert_eq!(
        ["root/workload/matches", "workload/matches/a", "workload/matches/b"].map(restart),
        [Restart::Permanent, Restart::Transient, Restart::Temporary]
    );
    assert!(node.supervisor("root").is_some());
    node.shutdown().await.unwrap();
}
