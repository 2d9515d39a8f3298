//! Nodes in one process: what users have of them.

mod audited;
mod buckets;
mod clients;
mod denials;
mod deploys;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, RequestClient, RequestClientError, RequestHandler};
use macula_core::supervision::Handle;
use macula_core::supervision::{RunningTree, Supervisor, TreeOptions};
use macula_platform_storage::harness::node;
use macula_platform_storage::media::{FileStorage, Memory};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::bucket_store::{BucketStore, ReplicaOrigin};
use super::config::{Config, ReplicationConfig};
use super::limits::{Limits, UpdateRefused};
use super::state::Kinds;
use super::tree::ReplicationTransport;
use super::types::{OrSet, PnCounter};
use super::{ConsistencyLevel, Crdts, DeltaBuilder, Error, Session, UpdateFailure, actor, service};

const SOON: Duration = Duration::from_millis(200);

/// The ways between nodes, of which some are cut.
#[derive(Debug, Default)]
struct Wires {
    services: Mutex<BTreeMap<NodeId, Arc<dyn RequestHandler>>>,
    cut: Mutex<BTreeSet<NodeId>>,
}

#[derive(Debug)]
struct From(Arc<Wires>, NodeId);

impl RequestClient for From {
    fn call<'a>(
        &'a self,
        to: NodeId,
        request: Bytes,
        _within: Duration,
    ) -> BoxedFuture<'a, Result<Bytes, RequestClientError>> {
        let cut = self.0.cut.lock();
        let service = self.0.services.lock().get(&to).cloned();
        let service = service.filter(|_| !cut.contains(&to) && !cut.contains(&self.1));
        let from = self.1;
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let service =
                service.ok_or_else(|| RequestClientError::Unreachable("cut".to_owned()))?;
            service.serve(from, request).await.map_err(RequestClientError::Refused)
        })
    }
}

pub(crate) struct Node {
    pub(crate) root: RunningTree,
    pub(crate) crdts: Crdts,
    actor: Handle<macula_core::supervision::RunTask>,
}

#[derive(Default)]
pub(crate) struct Mesh {
    wires: Arc<Wires>,
    starts: u64,
    disks: BTreeMap<u8, Memory>,
}

pub(crate) fn settings() -> ReplicationConfig {
    let bucket = Config { greet_ms: 50, greet_ms_max: 500, sync_ms: 500, ..Config::default() };
    ReplicationConfig {
        durable: vec!["disk".to_owned()],
        within_ms: 2_000,
        bucket,
        ..ReplicationConfig::default()
    }
}

impl Mesh {
    pub(crate) async fn start(&mut self, number: u8, settings: ReplicationConfig) -> Node {
        self.starts += 1;
        let origin = ReplicaOrigin { node: node(number), new_life: self.starts, seed: self.starts };
        let disk = self.disks.entry(number).or_default().clone();
        let settings = ReplicationConfig { folder: Some("unused".into()), ..settings };
        let store =
            BucketStore::with_storage(settings, Kinds::default(), origin, Some(&disk)).unwrap();
        let near = (1..=3).map(node).collect();
        let transport = ReplicationTransport {
            call: Arc::new(From(Arc::clone(&self.wires), node(number))),
            near: watch::channel(near).1,
            knows_mesh: watch::channel(true).1,
        };
        let (spec, actor) = actor::worker(store.clone(), transport).unwrap().split();
        let service = Arc::new(service::BucketFrameHandler(store.clone()));
        self.wires.services.lock().insert(node(number), service);
        let root = Supervisor::new("root").unwrap().intensity(100, Duration::from_secs(1));
        let root = root.child(spec).start(TreeOptions::default()).await.unwrap();
        Node { root, crdts: Crdts(store), actor }
    }

    async fn three(&mut self) -> [Node; 3] {
        let nodes = [
            self.start(1, settings()).await,
            self.start(2, settings()).await,
            self.start(3, settings()).await,
        ];
        for bucket in ["lobby", "disk"] {
            for node in &nodes {
                node.crdts.open(bucket).await.unwrap();
            }
            for node in &nodes {
                until(async || node.crdts.stats(bucket).await.unwrap().in_touch == 2).await;
            }
        }
        nodes
    }

    pub(crate) fn cut(&self, number: u8) {
        self.wires.cut.lock().insert(node(number));
    }

    pub(crate) fn join(&self, number: u8) {
        self.wires.cut.lock().remove(&node(number));
    }

    pub(crate) fn mend(&self) {
        self.wires.cut.lock().clear();
    }
}

/// Waits until a condition holds, for at most a minute.
pub(crate) async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let all = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), all).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_reaches_all_members_and_reports_consistency_level() {
    let mut mesh = Mesh::default();
    let nodes = mesh.three().await;
    let players = |at: usize| nodes[at].crdts.or_set::<String>("lobby/players");
    let done =
        players(0).with_level(ConsistencyLevel::All).insert(&"ada".to_owned()).await.unwrap();
    assert_eq!((done.reached, done.members), (3, 3));
    assert_eq!(players(2).elements().await.unwrap(), ["ada"]);
    assert!(players(1).contains(&"ada".to_owned()).await.unwrap());
    players(2).with_level(ConsistencyLevel::All).remove_element(&"ada".to_owned()).await.unwrap();
    assert!(players(0).elements().await.unwrap().is_empty());
    let keys = nodes[1].crdts.keys("lobby", "").await.unwrap();
    assert!(keys.is_empty());
    // A node is disconnected: the error contains the number of nodes reached, and the write is
    // kept.
    mesh.cut(3);
    let late = players(0)
        .with_level(ConsistencyLevel::All)
        .timeout(SOON)
        .insert(&"ben".to_owned())
        .await
        .unwrap_err();
    assert_eq!(
        late,
        Error::Failed(UpdateFailure::NotReached { reached: 2, wanted: 3, members: 3 }),
        "{late}"
    );
    let late =
        players(0).with_level(ConsistencyLevel::All).timeout(SOON).elements().await.unwrap_err();
    assert!(matches!(late, Error::Failed(UpdateFailure::NotReached { reached: 2, .. })), "{late}");
    assert_eq!(
        players(1).with_level(ConsistencyLevel::Majority).elements().await.unwrap(),
        ["ben"]
    );
    mesh.mend();
    until(async || players(2).elements().await.unwrap() == ["ben"]).await;
    for node in nodes {
        node.root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_operations_report_type_or_limit_and_change_no_data() {
    let mut mesh = Mesh::default();
    let limits = Limits { element_len_max: 8, ..Limits::default() };
    let bucket = Config { limits, ..settings().bucket };
    let node = mesh.start(1, ReplicationConfig { bucket, ..settings() }).await;
    let crdts = &node.crdts;
    let set = crdts.or_set::<String>("lobby/players");
    set.insert(&"ada".to_owned()).await.unwrap();
    let refused = set.insert(&"a name that is long".to_owned()).await.unwrap_err();
    assert_eq!(refused.to_string(), "the element has 20 bytes, and at most 8 are allowed");
    let other = crdts.counter("lobby/players").increment(1).await.unwrap_err();
    assert!(
        matches!(other, Error::Failed(UpdateFailure::Refused(UpdateRefused::OtherKind { .. }))),
        "{other}"
    );
    let other = crdts.counter("lobby/players").value().await.unwrap_err();
    assert_eq!(
        other.to_string(),
        r#""lobby/players" is of type or-set, not of the requested type pn-counter"#
    );
    let unread = crdts.or_set::<u64>("lobby/players").elements().await.unwrap_err();
    assert!(matches!(unread, Error::Decode { .. }), "{unread}");
    let nowhere = crdts.counter("score").increment(1).await.unwrap_err();
    assert!(matches!(nowhere, Error::NoBucket { .. }), "{nowhere}");
    assert_eq!(set.elements().await.unwrap(), ["ada"]);
    // A bucket that is not the first segment.
    let score = crdts.key_in::<PnCounter, ()>("lobby", "score");
    score.increment(5).await.unwrap();
    score.increment(-7).await.unwrap();
    assert_eq!(score.value().await.unwrap(), -2);
    // All or nothing.
    let raw = crdts.key::<OrSet, ()>("lobby/raw");
    let refused = raw.update(|set, write| {
        let mut changes = DeltaBuilder::of(set);
        changes.make(|set| set.add(*b"one", write))?;
        changes.make(|set| set.add(*b"far too long", write))?;
        Ok(changes.finish())
    });
    refused.await.unwrap_err();
    assert!(raw.read(OrSet::is_empty).await.unwrap());
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn replicas_lose_no_writes_when_actor_is_killed() {
    let mut mesh = Mesh::default();
    let nodes = mesh.three().await;
    for n in 0..40_i64 {
        let at = usize::try_from(n % 3).unwrap();
        let counter = nodes[at].crdts.counter("lobby/score").with_level(ConsistencyLevel::Majority);
        if n % 4 == 1 {
            let victim = &nodes[(at + usize::from(n % 8 == 1)) % 3].actor;
            let incarnation = victim.incarnation();
            if let Some(actor) = victim.actor_ref() {
                actor.kill();
            }
            // Level `Local` needs no actor.
            counter.clone().with_level(ConsistencyLevel::Local).increment(1).await.unwrap();
            until(async || victim.incarnation() > incarnation).await;
        } else {
            counter.increment(1).await.unwrap();
        }
    }
    for node in &nodes {
        let score = node.crdts.counter("lobby/score");
        until(async || score.value().await.unwrap() == 40).await;
    }
    for node in nodes {
        node.root.stop().await;
    }
}

#[tokio::test]
async fn durable_bucket_survives_restart() {
    let mut mesh = Mesh::default();
    let nodes = mesh.three().await;
    for n in 0..20_u32 {
        nodes[0].crdts.or_set("disk/set").insert(&n).await.unwrap();
    }
    nodes[0].crdts.or_set("disk/set").remove_element(&3_u32).await.unwrap();
    nodes[0].crdts.counter("lobby/score").increment(1).await.unwrap();
    for node in nodes {
        node.root.stop().await;
    }
    mesh.wires.services.lock().clear();
    // No other node is running, so data in memory is lost.
    let again = mesh.start(1, settings()).await;
    // The node holds its buckets on disk again, before any request.
    until(async || again.crdts.buckets().iter().any(|bucket| **bucket == *"disk")).await;
    let left: Vec<u32> = again.crdts.or_set("disk/set").elements().await.unwrap();
    assert_eq!(left.len(), 19);
    assert_eq!(again.crdts.counter("lobby/score").value().await.unwrap(), 0);
    let before = again.crdts.stats("disk").await.unwrap();
    again.crdts.or_set("disk/set").insert(&100_u32).await.unwrap();
    // A new incarnation ensures that no dot is reused.
    let after = again.crdts.stats("disk").await.unwrap();
    assert_eq!((before.spans, after.spans), (1, 2));
    again.root.stop().await;
}

#[tokio::test]
async fn damaged_bucket_file_is_reported_and_not_served() {
    let mut mesh = Mesh::default();
    let node = mesh.start(1, settings()).await;
    let set = node.crdts.or_set("disk/set");
    for n in 0..50_u32 {
        set.insert(&[n; 50].to_vec()).await.unwrap();
    }
    node.root.stop().await;
    drop(set);
    drop(node.crdts);
    let disk = mesh.disks.get(&1).unwrap();
    let file = disk.file("crdt.redb").unwrap();
    let len = file.len().unwrap();
    // A bit in each page, so that rows are hit as well.
    for page in (8_192..len).step_by(4_096) {
        let mut byte = [0];
        file.read(page + 1_000, &mut byte).unwrap();
        file.write(page + 1_000, &[byte[0] ^ 1]).unwrap();
    }
    let again = mesh.start(1, settings()).await;
    let closed = again.crdts.or_set::<Vec<u32>>("disk/set").elements().await.unwrap_err();
    assert!(matches!(&closed, Error::Closed { bucket, .. } if &**bucket == "disk"), "{closed}");
    // Buckets in memory are not affected.
    again.crdts.counter("lobby/score").increment(1).await.unwrap();
    again.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn session_reads_own_writes_on_another_node() {
    let mut mesh = Mesh::default();
    let nodes = mesh.three().await;
    let session = Session::default();
    let cart = |at: usize, session: &Session| {
        nodes[at].crdts.or_set::<String>("lobby/cart").in_session(session).timeout(SOON)
    };
    cart(0, &session).insert(&"tea".to_owned()).await.unwrap();
    let session = Session::from_bytes(&session.to_bytes()).unwrap();
    assert_eq!(cart(1, &session).elements().await.unwrap(), ["tea"]);
    cart(1, &session).remove_element(&"tea".to_owned()).await.unwrap();
    assert!(cart(2, &session).elements().await.unwrap().is_empty());
    mesh.cut(3);
    cart(0, &session).insert(&"milk".to_owned()).await.unwrap();
    let late = cart(2, &session).elements().await.unwrap_err();
    assert_eq!(late, Error::Failed(UpdateFailure::NotCovered));
    mesh.mend();
    let patient = cart(2, &session).timeout(Duration::from_secs(30));
    assert_eq!(patient.elements().await.unwrap(), ["milk"]);
    for node in nodes {
        node.root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn subscription_delivers_deltas_across_actor_restart() {
    let mut mesh = Mesh::default();
    let nodes = mesh.three().await;
    let mut changes = nodes[2].crdts.subscribe("lobby", "lobby/a").await.unwrap();
    nodes[2].actor.actor_ref().unwrap().kill();
    nodes[0].crdts.counter("lobby/b").increment(1).await.unwrap();
    nodes[0].crdts.counter("lobby/a").increment(7).await.unwrap();
    let told = changes.next().await.unwrap();
    assert_eq!((&*told.change.key, told.is_local, told.lost), ("lobby/a", false, 0));
    assert_eq!(told.change.delta.state.of::<PnCounter>().unwrap().value(), 7);
    nodes[2].crdts.counter("lobby/a").increment(-2).await.unwrap();
    assert!(changes.next().await.unwrap().is_local);
    for node in nodes {
        node.root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_without_open_bucket_is_no_member() {
    let mut mesh = Mesh::default();
    let nodes = mesh.three().await;
    let alone = nodes[0].crdts.counter("alone/score").with_level(ConsistencyLevel::All);
    let done = alone.increment(1).await.unwrap();
    assert_eq!((done.reached, done.members), (1, 1));
    // Another one comes to hold it, and has what was there.
    let other = nodes[1].crdts.counter("alone/score");
    until(async || other.value().await.unwrap() == 1).await;
    assert_eq!(alone.increment(1).await.unwrap().members, 2);
    assert_eq!(nodes[2].crdts.buckets().len(), 2);
    for node in nodes {
        node.root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn left_bucket_keeps_its_data_on_other_members() {
    let mut mesh = Mesh::default();
    let nodes = mesh.three().await;
    let crdts = &nodes[0].crdts;
    let mut changes = crdts.subscribe("disk", "").await.unwrap();
    for n in 0..20_u32 {
        crdts.or_set("disk/set").insert(&n).await.unwrap();
    }
    let before = crdts.stats("disk").await.unwrap();
    assert_eq!(before.spans, 1);
    crdts.leave_bucket("disk", ConsistencyLevel::Majority, SOON * 10).await.unwrap();
    assert_eq!(crdts.buckets(), ["lobby".into()]);
    while changes.next().await.is_some() {}
    // No write waits for the node, and its data is still there.
    let set = nodes[1].crdts.or_set::<u32>("disk/set").with_level(ConsistencyLevel::All);
    until(async || set.insert(&20).await.unwrap().members == 2).await;
    assert_eq!(set.elements().await.unwrap().len(), 21);
    // Releasing a bucket that is not held succeeds at once.
    crdts.leave_bucket("disk", ConsistencyLevel::All, SOON).await.unwrap();
    // Using the bucket joins it again, as a new incarnation, and without its earlier data until the
    // others send it.
    let again = crdts.or_set::<u32>("disk/set");
    again.insert(&21).await.unwrap();
    until(async || again.elements().await.unwrap().len() == 22).await;
    until(async || set.insert(&22).await.unwrap().members == 3).await;
    assert_eq!(set.elements().await.unwrap().len(), 23);
    assert!(nodes[1].crdts.stats("disk").await.unwrap().spans >= 2);
    for node in nodes {
        node.root.stop().await;
    }
    // The disk has nothing of the one that went.
    mesh.wires.services.lock().clear();
    let alone = mesh.start(1, settings()).await;
    let left: Vec<u32> = alone.crdts.or_set("disk/set").elements().await.unwrap();
    assert_eq!(left.len(), 23);
    alone.crdts.leave_bucket("disk", ConsistencyLevel::Local, SOON).await.unwrap();
    alone.root.stop().await;
    let empty = mesh.start(1, settings()).await;
    let left: Vec<u32> = empty.crdts.or_set("disk/set").elements().await.unwrap();
    assert!(left.is_empty(), "{left:?}");
    empty.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn sole_member_leaves_bucket_only_at_local_level() {
    let mut mesh = Mesh::default();
    let settings = ReplicationConfig { hold: vec!["kept".to_owned()], ..settings() };
    let node = mesh.start(1, settings).await;
    let score = node.crdts.counter("kept/score");
    score.increment(1).await.unwrap();
    let alone =
        node.crdts.leave_bucket("kept", ConsistencyLevel::Majority, SOON).await.unwrap_err();
    let Error::Failed(UpdateFailure::NotReached { reached: 1, wanted: 2, .. }) = alone else {
        panic!("{alone}")
    };
    score.increment(1).await.unwrap();
    assert_eq!(score.value().await.unwrap(), 2);
    // A bucket that was released at level `Local` is not held again when the actor restarts.
    node.crdts.leave_bucket("kept", ConsistencyLevel::Local, SOON).await.unwrap();
    let incarnation = node.actor.incarnation();
    node.actor.actor_ref().unwrap().kill();
    until(async || node.actor.incarnation() > incarnation).await;
    tokio::time::sleep(SOON).await;
    assert!(node.crdts.buckets().is_empty());
    assert_eq!(score.value().await.unwrap(), 0);
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn write_without_change_counts_members_that_have_all_earlier_writes() {
    let mut mesh = Mesh::default();
    let nodes = mesh.three().await;
    let key = |at: usize| {
        nodes[at].crdts.counter("lobby/score").with_level(ConsistencyLevel::All).timeout(SOON * 10)
    };
    // Nothing was ever written here, and nothing is there to remove.
    let done = key(0).remove().await.unwrap();
    assert_eq!((done.reached, done.members), (3, 3));
    key(0).increment(1).await.unwrap();
    let missing = nodes[0]
        .crdts
        .counter("lobby/missing")
        .with_level(ConsistencyLevel::All)
        .timeout(SOON * 10);
    assert_eq!(missing.remove().await.unwrap().reached, 3);
    // A disconnected member does not count as having the data that it lacks.
    mesh.cut(3);
    nodes[0].crdts.counter("lobby/score").increment(1).await.unwrap();
    let failed = missing.remove().await.unwrap_err();
    assert!(
        matches!(failed, Error::Failed(UpdateFailure::NotReached { reached: 2, .. })),
        "{failed}"
    );
    for node in &nodes {
        node.root.stop().await;
    }
}

/// Stops a node, which then has none of its files open.
async fn end(node: Node) {
    node.root.stop().await;
    drop(node.crdts);
}
