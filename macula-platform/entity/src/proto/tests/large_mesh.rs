//! Costs of the placement for `MESH_NODES` hosts of one kind.
//!
//! The store is a map without limits, which responds after one step. Beyond 1,000 hosts, only the owners of shards and
//! some further hosts run. The others are keys in the table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine as _;
use macula_core::wire;
use macula_platform_store::kv::command::{Compare, Event, KeyValue, LeaseId, Txn, TxnOp};
use macula_platform_store::kv::limits::ROW_STORE;

use crate::Config;
use crate::address::ShardId;
use crate::limits::SHARDS;
use crate::placement::table::{
    HostEntry, HostOffer, KindTable, PlacementTable, host_key, shard_key,
};
use crate::proto::deploy::target_version;
use crate::proto::placement::{Input, LeaseRenewal, Output, ShardOrder, ShardPlacement};

const KIND: &str = "kind";

/// Time from a request to its response, and to its events at all hosts.
const STEP: Duration = Duration::from_millis(50);

#[derive(Default)]
struct ModelStore {
    keys: BTreeMap<Bytes, KeyValue>,
    leases: BTreeMap<LeaseId, Instant>,
    table: Arc<PlacementTable>,
    requests: usize,
    /// Encoded length of each event.
    events: Vec<usize>,
}

impl ModelStore {
    fn write(&mut self, key: Bytes, value: Option<Bytes>, lease: Option<LeaseId>) {
        let table = Arc::make_mut(&mut self.table);
        table.revision += 1;
        let revision = table.revision;
        let created = self.keys.remove(&key).map_or(revision, |item| item.created);
        let item =
            value.map(|value| KeyValue { value, created, modified: revision, version: 1, lease });
        table.apply(&key, item.as_ref(), 0);
        self.keys.extend(item.clone().map(|item| (key.clone(), item)));
        self.events.push(wire::encode(&Event { revision, key, item }).unwrap().len());
    }

    fn txn(&mut self, txn: Txn) {
        let holds = txn.conditions.iter().all(|of| match (&of.holds, self.keys.get(&of.key)) {
            (Compare::Absent, item) => item.is_none(),
            (Compare::CreatedAt(at), Some(item)) => item.created == *at,
            (Compare::ModifiedAt(at), Some(item)) => item.modified == *at,
            _ => false,
        });
        for op in txn.then.into_iter().filter(|_| holds) {
            match op {
                TxnOp::Put { key, value, lease } => self.write(key, Some(value), lease),
                TxnOp::Delete(key) => self.write(key, None, None),
                TxnOp::Get(_) => {}
            }
        }
    }

    fn respond(&mut self, now: Instant, lease: LeaseId, output: Output) -> Option<Input> {
        let until = now + Config::default().lease_ttl;
        if matches!(output, Output::Grant(_) | Output::Renew(_)) {
            self.leases.insert(lease, until);
        }
        let response = match output {
            Output::Grant(_) => Input::Granted(Some((lease, until))),
            Output::Renew(_) => Input::Renewed { lease, renewal: LeaseRenewal::Until(until) },
            Output::CheckStore(marker) => {
                let result = Ok([(KIND.into(), None)].into());
                Input::StoreChecked { marker: marker.map(|(_, revision)| revision), result }
            }
            Output::Txn(txn) => {
                self.txn(txn);
                Input::TxnDone
            }
            Output::Joined(_) | Output::DelayDrain(_) => return None,
            other => panic!("{other:?}"),
        };
        self.requests += 1;
        Some(response)
    }

    fn expire(&mut self, now: Instant) {
        for (lease, _) in self.leases.extract_if(.., |_, until| *until <= now).collect::<Vec<_>>() {
            let keys = self.keys.iter().filter(|(_, item)| item.lease == Some(lease));
            for key in keys.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                self.write(key, None, None);
            }
        }
    }
}

struct HostMesh {
    now: Instant,
    store: ModelStore,
    /// Nodes in the order of their ids, by their leases.
    nodes: BTreeMap<LeaseId, NodeId>,
    running: BTreeMap<LeaseId, ShardPlacement>,
}

impl HostMesh {
    /// Returns a balanced mesh of the hosts with the leases below `hosts`. Two more nodes can start.
    fn new(hosts: u64) -> Self {
        let seed = |number: u64| std::array::from_fn(|at| number.to_be_bytes()[at % 8]);
        let mut ids: Vec<_> =
            (0..hosts + 2).map(|at| Keypair::from_seed(seed(at)).node_id()).collect();
        ids.sort_unstable();
        let (nodes, mut store): (BTreeMap<_, _>, _) =
            ((0..).zip(ids).collect(), ModelStore::default());
        store.write(ROW_STORE.into(), Some(Bytes::new()), None);
        let mut offer = HostOffer::of_this_release();
        offer.version = "a".into();
        for (lease, node) in nodes.range(..hosts) {
            store.write(host_key(KIND, *node), wire::encode(&offer).ok(), Some(*lease));
        }
        for (number, (lease, node)) in (0..SHARDS).zip(nodes.range(..hosts).cycle()) {
            let key = shard_key(&ShardId { number, kind: KIND.into() });
            store.write(key, Some(node.to_string().into()), Some(*lease));
        }
        let mut mesh = Self { now: TokioClock.now(), store, nodes, running: BTreeMap::new() };
        (0..if hosts > 1_000 { 160 } else { hosts }).for_each(|lease| mesh.start(lease, "a"));
        mesh.run("table", |_| true);
        mesh
    }

    fn start(&mut self, lease: LeaseId, version: &str) {
        let mut host = ShardPlacement::new(self.nodes[&lease], version.into(), Config::default());
        host.handle(self.now, Input::Kind { kind: KIND.into(), is_hosted: true });
        host.handle(self.now, Input::Table(Arc::clone(&self.store.table)));
        self.running.insert(lease, host);
    }

    /// Responds to all requests. Returns true if the table has changed.
    fn step(&mut self) -> bool {
        let (revision, mut inputs) = (self.store.table.revision, Vec::new());
        self.store.expire(self.now);
        for (lease, host) in &mut self.running {
            while let Some(output) = host.poll_output() {
                inputs.extend(self.store.respond(self.now, *lease, output).map(|it| (*lease, it)));
            }
            while let Some(order) = host.poll_order() {
                if let ShardOrder::Close(shard) = order {
                    inputs.push((*lease, Input::Closed(shard)));
                }
            }
        }
        self.now += STEP;
        let has_changed = self.store.table.revision > revision;
        let watchers = self.running.keys().filter(|_| has_changed);
        inputs.extend(watchers.map(|lease| (*lease, Input::Table(Arc::clone(&self.store.table)))));
        for (lease, input) in inputs {
            self.running.get_mut(&lease).unwrap().handle(self.now, input);
        }
        self.running.values_mut().for_each(|host| host.handle_timeout(self.now));
        has_changed
    }

    /// Runs until the table is as expected, and then until it rests. Returns the number of events.
    fn run(&mut self, what: &str, is_done: impl Fn(&KindTable) -> bool) -> usize {
        let began = self.now;
        while !is_done(&self.store.table.kinds[KIND]) {
            assert!(self.now < began + 200 * STEP, "{what} takes too long");
            self.step();
        }
        let took = self.now - began;
        assert!((0..200).any(|_| !self.step() && !self.step()), "the table does not rest");
        let events = std::mem::take(&mut self.store.events);
        println!(
            "{what}: {took:?}, {} events with {} B",
            events.len(),
            events.iter().sum::<usize>()
        );
        events.len()
    }

    fn join(&mut self, lease: LeaseId, version: &str) -> usize {
        self.start(lease, version);
        let node = self.nodes[&lease];
        self.run("join", |table| table.hosts.contains_key(&node))
    }

    /// Crashes hosts, and waits until other hosts have their shards.
    fn crash(&mut self, is_crashed: impl Fn(LeaseId) -> bool) -> usize {
        self.running.retain(|lease, _| !is_crashed(*lease));
        self.run("crash", |table| {
            let served =
                table.assignments.values().filter(|assignment| !is_crashed(assignment.lease));
            served.count() == usize::from(SHARDS)
                && !table.hosts.values().any(|of| is_crashed(of.lease))
        })
    }
}

#[test]
fn large_mesh_writes_few_keys_for_join_and_crash() {
    let hosts = std::env::var("MESH_NODES").map_or(60, |nodes| nodes.parse().unwrap());
    let entry_len = size_of::<(NodeId, HostEntry)>();
    println!("placement of {hosts} hosts, with {entry_len} B for each in a table");
    let mut mesh = HostMesh::new(hosts - 1);
    mesh.store.requests = 0;
    assert!((0..40).all(|_| !mesh.step()), "idle hosts write");
    println!(
        "idle: {} requests of a host in {:?}",
        mesh.store.requests / mesh.running.len(),
        40 * STEP
    );
    let events = [mesh.join(hosts - 1, "a"), mesh.crash(|lease| lease == 0)];
    assert!(events.iter().all(|count| *count <= 24), "{events:?} events");
}

#[test]
fn rollback_continues_after_crash_of_all_hosts_that_wrote_its_start() {
    let mut mesh = HostMesh::new(20);
    mesh.join(20, "b");
    assert_eq!(target_version(&mesh.store.table.kinds[KIND]), Some("b"));
    mesh.join(21, "a");
    mesh.crash(|lease| lease < 16 || lease == 21);
    assert_eq!(target_version(&mesh.store.table.kinds[KIND]), Some("a"));
}
