//! The scenario: every node puts, gets, provides and finds all the time, and looks at everything
//! once the storm is over.

use std::time::Duration;

use bytes::Bytes;
use macula_core::random::SeededRng;
use macula_core::supervision::TreeEventKind;
use macula_core::supervision::proto::LifecycleChange;
use macula_infra::dht::proto::node::{PutRecordOk, Quorum};
use macula_infra::dht::proto::records::RecordCondition;
use macula_infra::dht::validation::space;
use macula_infra::dht::{Dht, Error};
use macula_infra::membership::update::MemberStatus;
use macula_tests::world::{Incarnation, Log, Scenario, View};
use macula_workload::{Node, NodeId};

use super::history::History;
use super::invariants;
use super::observation::{End, Observation, Op, Operation, Value};

/// Duration of the faults.
pub(crate) const STORM: Duration = Duration::from_secs(5);

/// Number of keys with values.
pub(crate) const KEYS: u8 = 5;

/// Number of keys with providers.
pub(crate) const PROVIDED: u8 = 2;

/// Lifetime of a value. Longer than any run.
const VALUE_TTL: Duration = Duration::from_secs(3_600);

/// Lifetime of a provider record.
const PROVIDER_TTL: Duration = Duration::from_secs(4);

/// Maximum number of providers in a lookup. More than there are nodes.
const FIND_MAX: usize = 20;

/// The longest pause between two operations of one kind, in milliseconds.
const PAUSE_MAX_MS: u64 = 200;

/// The same once the storm is over.
const CALM_PAUSE_MAX_MS: u64 = 1_000;

/// The scenario.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load;

impl Scenario for Load {
    type Observation = Observation;

    async fn run_node(&self, mut incarnation: Incarnation<Observation>) {
        incarnation.spawn(watch(incarnation.clone()));
        for kind in 0..3 {
            let rng = incarnation.rng.split();
            let client = Client {
                incarnation: incarnation.clone(),
                kind,
                rng,
                count: 0,
                known: None,
                blamed: 0,
            };
            incarnation.spawn(client.work());
        }
    }

    fn healed(&self, view: &View<'_, Observation>) -> bool {
        is_whole(view) && view.log().read(|entries| History::of(entries).is_settled(view.since()))
    }

    fn check(&self, log: &Log<Observation>) -> Result<(), String> {
        log.read(invariants::check)
    }
}

/// Returns true if each node has all others as members and in its routing table.
fn is_whole(view: &View<'_, Observation>) -> bool {
    let nodes: Option<Vec<_>> = view.nodes().iter().map(Option::as_ref).collect();
    let Some(nodes) = nodes else { return false };
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.id()).collect();
    nodes.iter().all(|node| has_all_others(node, &ids))
}

fn has_all_others(node: &Node, ids: &[NodeId]) -> bool {
    let mesh = node.mesh();
    let mut others: Vec<NodeId> = ids.iter().copied().filter(|id| *id != node.id()).collect();
    others.sort_unstable();
    let members = mesh.membership().members();
    let alive = members.iter().filter(|member| member.status == MemberStatus::Alive);
    let alive: Vec<NodeId> = alive.map(|member| member.contact.node).collect();
    let table = mesh.dht().stats().table;
    let mut entries: Vec<NodeId> =
        mesh.dht().saved().entries.iter().map(|entry| entry.contact.node).collect();
    entries.sort_unstable();
    alive == others && entries == others && (table.entries, table.questionable) == (others.len(), 0)
}

/// Logs the restarts that supervision reports.
async fn watch(incarnation: Incarnation<Observation>) {
    let mut events = incarnation.node.events();
    while let Ok(event) = events.recv().await {
        let part = event.path.to_string();
        let is_restart = event.what == TreeEventKind::Life(LifecycleChange::Started);
        if is_restart && event.incarnation > 1 && part.contains("/services/") {
            incarnation.record(Observation::Restarted { part, incarnation: event.incarnation });
        }
    }
}

/// Sequential operations of one node.
struct Client {
    incarnation: Incarnation<Observation>,
    /// Kind of operations: values, providers or nodes.
    kind: u64,
    rng: SeededRng,
    count: u64,
    /// Key that was found last, with its sequence number.
    known: Option<(u8, u64)>,
    /// Number of times that the node's DHT has blamed a peer.
    blamed: u64,
}

impl Client {
    async fn work(mut self) {
        loop {
            if self.incarnation.now() < STORM {
                let operation = self.operation();
                self.perform(operation).await;
                self.pause(PAUSE_MAX_MS).await;
            } else {
                for operation in self.all() {
                    self.perform(operation).await;
                }
                self.pause(CALM_PAUSE_MAX_MS).await;
            }
        }
    }

    async fn pause(&mut self, max_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.rng.gen_range(max_ms) + 1)).await;
    }

    fn key(&mut self, of: u8) -> u8 {
        u8::try_from(self.rng.gen_range(u64::from(of))).unwrap()
    }

    /// Returns the next operation during the storm.
    fn operation(&mut self) -> Operation {
        match self.kind {
            0 => match self.known.take() {
                Some((key, sequence)) if self.rng.gen_bool(0.7) => {
                    let condition = if sequence == 0 {
                        RecordCondition::Absent
                    } else {
                        RecordCondition::Sequence(sequence)
                    };
                    Operation::Put { key, condition }
                }
                _ if self.rng.gen_bool(0.3) => {
                    Operation::Put { key: self.key(KEYS), condition: RecordCondition::Any }
                }
                _ => Operation::Get { key: self.key(KEYS) },
            },
            1 if self.rng.gen_bool(0.5) => Operation::Provide { key: self.key(PROVIDED) },
            1 => Operation::Withdraw { key: self.key(PROVIDED) },
            _ if self.rng.gen_bool(0.7) => Operation::Find { key: self.key(PROVIDED) },
            _ => Operation::Lookup,
        }
    }

    /// Returns all lookups of this client's kind.
    fn all(&self) -> Vec<Operation> {
        match self.kind {
            0 => (0..KEYS).map(|key| Operation::Get { key }).collect(),
            1 => (0..PROVIDED).map(|key| Operation::Find { key }).collect(),
            _ => vec![Operation::Lookup],
        }
    }

    async fn perform(&mut self, operation: Operation) {
        if matches!(operation, Operation::Put { .. }) {
            // Until then a put waits, and the table does not know of it.
            let mut is_known = self.incarnation.node.mesh().membership().is_known();
            drop(is_known.wait_for(|known| *known).await);
        }
        let op = self.number();
        self.incarnation.record(Observation::Requested { op, operation });
        let end = self.ended(op, operation).await;
        self.incarnation.record(Observation::Ended { op, end });
        let blamed = self.incarnation.node.mesh().dht().stats().blamed;
        if std::mem::replace(&mut self.blamed, blamed) < blamed {
            self.incarnation.record(Observation::Blamed { times: blamed });
        }
    }

    /// Returns a number that no other operation has.
    fn number(&mut self) -> Op {
        self.count += 1;
        let node = u64::try_from(self.incarnation.index).unwrap();
        Op((node << 48) | (self.incarnation.number << 32) | (self.kind << 28) | self.count)
    }

    async fn ended(&mut self, op: Op, operation: Operation) -> End {
        let dht = self.incarnation.node.mesh().dht().clone();
        self.done(&dht, op, operation).await.unwrap_or_else(|error| {
            let outcome_unknown = matches!(error, Error::Restarting | Error::TimedOut { .. });
            End::Failed { reason: error.to_string(), outcome_unknown }
        })
    }

    async fn done(&mut self, dht: &Dht, op: Op, operation: Operation) -> Result<End, Error> {
        let quorum = if self.rng.gen_bool(0.2) { Quorum::All } else { Quorum::Majority };
        Ok(match operation {
            Operation::Put { key, condition } => {
                let value = Bytes::from(op.0.to_string());
                let name = [key];
                let (sequence, stored) = dht
                    .entry(space::ANY, &name[..])
                    .ttl(VALUE_TTL)
                    .condition(condition)
                    .quorum(quorum)
                    .put(value)
                    .await?;
                self.stored(sequence, &stored)
            }
            Operation::Get { key } => {
                let got = dht.entry(space::ANY, &[key]).fresh().get().await?;
                let value = got.record.as_ref().map(|record| {
                    let record = record.record();
                    let op = std::str::from_utf8(&record.value).unwrap().parse().unwrap();
                    Value {
                        by: self.index_of(record.author),
                        op: Op(op),
                        sequence: record.sequence,
                    }
                });
                self.known = Some((key, value.map_or(0, |value| value.sequence)));
                End::Got { value, agreed: got.agreed, answered: got.answered }
            }
            Operation::Provide { key } => {
                let name = [b'p', key];
                let stored = dht
                    .entry(space::ANY, &name)
                    .ttl(PROVIDER_TTL)
                    .quorum(quorum)
                    .provide(Bytes::new())
                    .await?;
                self.stored(0, &stored)
            }
            Operation::Withdraw { key } => {
                let stored = dht.entry(space::ANY, &[b'p', key]).quorum(quorum).withdraw().await?;
                self.stored(0, &stored)
            }
            Operation::Find { key } => {
                let found =
                    dht.entry(space::ANY, &[b'p', key]).providers(FIND_MAX).await?.providers;
                let nodes = found.iter().map(|found| found.provider().node());
                End::Found { nodes: self.indices(nodes) }
            }
            Operation::Lookup => {
                let name = self.rng.next_u64().to_be_bytes();
                let found = dht.lookup(dht.key(space::ANY, &name)).await?;
                End::Nodes { nodes: self.indices(found.closest.iter().map(|peer| peer.node())) }
            }
        })
    }

    fn stored(&self, sequence: u64, stored: &PutRecordOk) -> End {
        let kept =
            stored.nodes.iter().filter(|(_, outcome)| outcome.is_kept()).map(|(node, _)| *node);
        let (of, wanted) = (stored.nodes.len(), stored.wanted);
        End::Stored { sequence, kept: self.indices(kept), of, wanted }
    }

    fn indices(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<usize> {
        let mut indices: Vec<usize> = nodes.map(|node| self.index_of(node)).collect();
        indices.sort_unstable();
        indices
    }

    fn index_of(&self, node: NodeId) -> usize {
        self.incarnation.ids.iter().position(|id| *id == node).unwrap()
    }
}
