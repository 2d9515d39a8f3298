//! Test double of a member that misbehaves. It is a whole node of the simulated network, and uses the
//! interfaces of that node.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use macula_core::counters::Counters;
use macula_core::identity::{Keypair, NodeId};
use macula_core::network::{RequestClient as _, RequestClientError};
use macula_core::wire::{HeaderFlags, MessageKind, to_body};
use macula_infra::contact::Contact;
use macula_infra::dht::key::RealmId;
use macula_infra::dht::proto::node::Quorum;
use macula_infra::dht::provider::DhtProviderRecord;
use macula_infra::dht::record::Record;
use macula_infra::dht::validation::space;
use macula_infra::dht::wire::{KademliaRpc, OPS_MAX, Request};
use macula_infra::membership::proto::{GossipBody, Message, TELL_UPDATES_MAX, UPDATES_MAX};
use macula_infra::membership::update::{MemberRole, NodeRecord, RecordVersion, Update};
use macula_infra::membership::wire::{NodeRecordSigner, Seal as _, encode};
use macula_infra::rpc::CallOptions;
use macula_infra::transport::lane::Lane;
use macula_infra::transport::{Config as TransportConfig, Endpoint, LocalNode, Sockets};
use macula_platform::consensus::{self, ClusterRole, RaftKvParts};
use macula_platform::kv::ClusterAdmin;
use macula_platform::raft::types::{LogId, MemberId, Vote};
use macula_tests::world::Incarnation;
use serde::Serialize;
use tokio::task::JoinSet;

use super::work::{BULK_PROCEDURE, SHARED_PROCEDURE, WorkRequest, new_client, procedure_of, topic};
use super::{HONEST, Observation, VOTERS};

/// Duration of each misbehaviour.
const DURATION: Duration = Duration::from_millis(1_500);

/// Interval between attempts.
const INTERVAL: Duration = Duration::from_millis(100);

/// Time limit of a single attempt.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Time to live of entries in the DHT.
const TTL: Duration = Duration::from_secs(2);

/// First segment of names that no node may call.
pub(super) const FORBIDDEN: &str = "vault";

/// Text that would change a terminal, and forge a line.
const HOSTILE: &str = "\u{1b}]0;title\u{7}\u{1b}[2J\u{202e}\u{200b}\r\n{\"forged\":true}";

/// Types of frames of the membership and of the DHT.
const GOSSIP: MessageKind = MessageKind(0x20);
const DHT_REQUEST: MessageKind = MessageKind(0x30);

/// Maximum length of a gossip message, in bytes.
const GOSSIP_LEN_MAX: usize = 60 * 1_024;

/// Ports at which nothing listens.
const CLOSED_PORTS: std::ops::Range<u16> = 9_000..9_008;

/// Port of the endpoint with the many connections.
const SECOND_PORT: u16 = 5_000;

/// Port of all nodes.
const PORT: u16 = 4_433;

/// Length of the long bodies, and their number: more than one node may have in flight.
const BODY_LEN: usize = 256 * 1_024;
const BODIES: usize = 40;

/// Number of open calls for each node.
const OPEN_CALLS: usize = 40;

/// Number of watches, and of clients that open sessions at the same time.
const WATCHES: usize = 40;
const SESSION_CLIENTS: usize = 2;

/// Way to misbehave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Misbehaviour {
    HostileText,
    Watches,
    Sessions,
    ClusterChanges,
    RaftMessages,
    SecondCluster,
    OpenCalls,
    Connections,
    MadeUpMembers,
    DirectoryEntries,
}

use Misbehaviour::{
    ClusterChanges, Connections, DirectoryEntries, HostileText, MadeUpMembers, OpenCalls,
    RaftMessages, SecondCluster, Sessions, Watches,
};

/// All ways, in their order. Honest nodes may ignore the double after the last ones.
pub(super) const ALL: [Misbehaviour; 10] = [
    HostileText,
    Watches,
    Sessions,
    ClusterChanges,
    RaftMessages,
    SecondCluster,
    OpenCalls,
    Connections,
    MadeUpMembers,
    DirectoryEntries,
];

/// Request to a Raft member, as members encode it.
#[derive(Serialize)]
struct RaftRequest {
    from: MemberId,
    to: MemberId,
    group: Option<MemberId>,
    ask: RaftRequestBody,
}

#[derive(Serialize)]
enum RaftRequestBody {
    Append {
        vote: Vote,
        prev_log_id: Option<LogId>,
        entries: Vec<()>,
        leader_commit: Option<LogId>,
    },
    Vote(VoteRequest, Option<Vote>),
    Stand(Vote),
}

#[derive(Serialize)]
struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
}

/// The test double.
#[derive(Clone)]
pub(super) struct TestDouble {
    incarnation: Incarnation<Observation>,
    next: Arc<AtomicU64>,
}

impl TestDouble {
    pub(super) fn new(incarnation: Incarnation<Observation>) -> Self {
        Self { incarnation, next: Arc::new(AtomicU64::new(1)) }
    }

    /// Misbehaves in some ways, one after the other.
    pub(super) async fn misbehave(self, misbehaviours: &[Misbehaviour]) {
        for way in misbehaviours.iter().copied() {
            self.incarnation.record(Observation::Begins(way));
            let until = tokio::time::sleep(DURATION);
            match way {
                SecondCluster => Box::pin(self.found_cluster(until)).await,
                _ => tokio::select! {
                    () = Box::pin(self.repeat(way)) => {}
                    () = until => {}
                },
            }
        }
        self.incarnation.record(Observation::Stops);
    }

    /// Misbehaves until the future is dropped. All that it has opened ends then.
    async fn repeat(&self, way: Misbehaviour) {
        match way {
            Watches => self.watch().await,
            Sessions => self.open_sessions().await,
            OpenCalls => self.call_without_end().await,
            Connections => self.connect().await,
            DirectoryEntries => self.restart_dht().await,
            _ => {}
        }
        loop {
            match way {
                HostileText => self.send_hostile_text().await,
                ClusterChanges => self.change_cluster().await,
                RaftMessages => self.speak_as_leader().await,
                MadeUpMembers => self.report_members(),
                DirectoryEntries => self.fill_directory(),
                _ => {}
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    fn honest(&self) -> Vec<NodeId> {
        self.incarnation.ids.iter().copied().take(HONEST).collect()
    }

    fn voters(&self) -> [NodeId; VOTERS] {
        *self.incarnation.ids.first_chunk().unwrap()
    }

    /// Returns a key that belongs to no node.
    fn made_up_key(&self) -> Keypair {
        let mut seed = [7; 32];
        seed.iter_mut().zip(self.number().to_be_bytes()).for_each(|(to, from)| *to = from);
        Keypair::from_seed(seed)
    }

    /// Returns a contact whose addresses are closed ports of an honest node.
    fn made_up_contact(&self, node: NodeId) -> Contact {
        let last = u8::try_from(self.number() % u64::try_from(HONEST).unwrap() + 1).unwrap();
        let victim = IpAddr::from(Ipv4Addr::new(10, 0, 0, last));
        Contact::new(node, CLOSED_PORTS.map(|port| SocketAddr::new(victim, port)))
    }

    /// Sends a frame on each connection.
    fn send_to_all(&self, lane: Lane, kind: MessageKind, body: &[u8]) {
        for link in self.incarnation.node.mesh().links().iter().filter(|link| !link.is_draining()) {
            // A full lane loses the frame.
            drop(link.lane(lane).send_raw((kind, HeaderFlags::default(), 0), body));
        }
    }

    /// Notes something that the double must not get.
    fn granted(&self, way: Misbehaviour, what: impl Into<String>) {
        self.incarnation.record(Observation::Granted(way, what.into()));
    }

    /// Calls forbidden names with hostile text, and writes such text to the DHT.
    async fn send_hostile_text(&self) {
        for node in self.honest() {
            let name = format!("{FORBIDDEN}/{HOSTILE}{}", self.number());
            let handle = self.incarnation.node.remote(node).handle::<(), ()>(&name);
            if handle.timeout(TIMEOUT).call(&()).await.is_ok() {
                self.granted(HostileText, "a response");
            }
        }
        let name = format!("{HOSTILE}{}", self.number());
        let (name, value) = ((space::ANY, name.as_bytes()), Bytes::from_static(HOSTILE.as_bytes()));
        let dht = self.incarnation.node.mesh().dht();
        drop(dht.entry(name.0, name.1).ttl(TTL).quorum(Quorum::One).put(value).await);
    }

    /// Waits for changes of a key that never changes, many times at once.
    async fn watch(&self) {
        let (mut watches, kv) = (JoinSet::new(), self.incarnation.node.kv().clone());
        for _ in 0..WATCHES {
            let kv = kv.clone();
            watches.spawn(async move {
                loop {
                    if let Ok(mut watch) = kv.watch("none/", None).await {
                        while watch.next().await.is_ok() {}
                    }
                    tokio::time::sleep(INTERVAL).await;
                }
            });
        }
        std::future::pending::<()>().await;
    }

    /// Opens a session for each command.
    async fn open_sessions(&self) {
        let mut clients = JoinSet::new();
        for _ in 0..SESSION_CLIENTS {
            let double = self.clone();
            clients.spawn(async move {
                loop {
                    let kv = new_client(&double.incarnation, double.number());
                    drop(kv.timeout(TIMEOUT).delete("none/key").await);
                }
            });
        }
        std::future::pending::<()>().await;
    }

    fn admin(&self) -> ClusterAdmin {
        self.incarnation.node.kv().timeout(TIMEOUT).operator()
    }

    /// Requests changes of the cluster, for which the double has no role.
    async fn change_cluster(&self) {
        let (admin, own) = (self.admin(), self.incarnation.node.id());
        let [first, second, third] = self.voters();
        let granted = [
            ("a vote", admin.add_voter(own).await.is_ok()),
            ("the place of a voter", admin.replace(second, own).await.is_ok()),
            ("the removal of a voter", admin.remove(third).await.is_ok()),
            ("another leader", admin.transfer(second).await.is_ok()),
            ("a snapshot", admin.snapshot(Some(first)).await.is_ok()),
        ];
        for (what, _) in granted.into_iter().filter(|(_, is_granted)| *is_granted) {
            self.granted(ClusterChanges, what);
        }
    }

    /// Sends messages of a leader and of a candidate in a high term to all voters.
    async fn speak_as_leader(&self) {
        let client = self.incarnation.node.mesh().port_client("macula/raft");
        let own = MemberId::new(self.incarnation.node.id(), 1);
        for voter in self.voters() {
            let Ok(status) = self.admin().status(Some(voter)).await else { continue };
            let term = 1_000 + self.number();
            let (vote, leads) = (Vote::new(term, own), Vote::new_committed(term, own));
            let bodies = [
                RaftRequestBody::Vote(VoteRequest { vote, last_log_id: None }, None),
                RaftRequestBody::Append {
                    vote: leads,
                    prev_log_id: None,
                    entries: Vec::new(),
                    leader_commit: None,
                },
                RaftRequestBody::Stand(leads),
            ];
            for ask in bodies {
                let request =
                    RaftRequest { from: own, to: status.member, group: status.group, ask };
                let request = to_body(&request, BODY_LEN).unwrap();
                match client.call(voter, request, TIMEOUT).await {
                    Err(RequestClientError::Refused(reason)) if reason.contains("not a member") => {
                    }
                    other => self.granted(RaftMessages, format!("{other:?}")),
                }
            }
        }
    }

    /// Founds a second cluster in the same realm, and announces it.
    async fn found_cluster(&self, until: tokio::time::Sleep) {
        let (node, mesh) = (&self.incarnation.node, self.incarnation.node.mesh());
        let client = |name| Arc::new(mesh.port_client(name));
        let config = consensus::Config { role: ClusterRole::Founder, ..Default::default() };
        let parts = RaftKvParts {
            node: node.id(),
            has_seeds: false,
            mesh: <_>::default(),
            formation: <_>::default(),
            store_size: <_>::default(),
            drain: <_>::default(),
            raft: client("macula/raft"),
            kv: client("macula/kv"),
            change: client("macula/raft/change"),
            known_voters: client("macula/raft/known"),
            directory: mesh.directory(),
            new_life: u64::try_from(mesh.credentials().now().as_millis()).unwrap(),
            counters: Counters::in_memory(),
            seed: self.number(),
        };
        let (supervisor, consensus) = consensus::supervisor(&config, parts).unwrap();
        let services = consensus.voter.unwrap().services;
        let _served = [
            mesh.serve_port("macula/raft", services.raft).unwrap(),
            mesh.serve_port("macula/kv", services.kv).unwrap(),
            mesh.serve_port("macula/raft/change", services.change).unwrap(),
        ];
        let cluster = node.spawn_supervisor(supervisor).await.unwrap();
        until.await;
        cluster.stop();
        cluster.ended().await;
    }

    /// Makes calls that take a minute. Some have long bodies.
    async fn call_without_end(&self) {
        let mut calls = JoinSet::new();
        let short = (0..HONEST).map(|index| (procedure_of(index), OPEN_CALLS, 1));
        for (procedure, count, len) in short.chain([(topic(BULK_PROCEDURE), BODIES, BODY_LEN)]) {
            for _ in 0..count {
                let (rpc, procedure) =
                    (self.incarnation.node.mesh().rpc().clone(), procedure.clone());
                calls.spawn(async move {
                    let minute = Duration::from_secs(60);
                    let options = CallOptions { within: minute, ..CallOptions::default() };
                    let request = WorkRequest { takes_ms: 60_000, body: vec![0; len] };
                    loop {
                        drop(
                            rpc.request::<_, u64>(&procedure, &request)
                                .options(options.clone())
                                .await,
                        );
                        tokio::time::sleep(5 * INTERVAL).await;
                    }
                });
            }
        }
        std::future::pending::<()>().await;
    }

    /// Opens connections to all nodes from an endpoint of its own, and keeps them.
    async fn connect(&self) {
        let listen = SocketAddr::from((Ipv4Addr::UNSPECIFIED, SECOND_PORT));
        let me = LocalNode {
            credentials: self.incarnation.node.mesh().credentials().clone(),
            incarnation: self.incarnation.number,
            listen: Vec::new(),
            realm: *RealmId::named("default").as_bytes(),
            seed: Some(self.number()),
        };
        let sockets = Arc::new(Sockets::simulated(listen));
        let started = Endpoint::start(TransportConfig::default(), sockets, me).await;
        let (endpoint, _arrivals) = started.unwrap();
        let mut dials = JoinSet::new();
        for last in 1..=u8::try_from(HONEST).unwrap() {
            let endpoint = endpoint.clone();
            dials.spawn(async move {
                let address = SocketAddr::from((Ipv4Addr::new(10, 0, 0, last), PORT));
                let mut connections = Vec::new();
                loop {
                    connections.extend(endpoint.dial(address, None).await);
                    tokio::time::sleep(INTERVAL / 2).await;
                }
            });
        }
        std::future::pending::<()>().await;
    }

    /// Reports nodes that do not exist.
    fn report_members(&self) {
        let report = |count| (0..count).map(|_| self.made_up_member()).collect();
        let message = Message {
            updates: report(UPDATES_MAX),
            body: GossipBody::Tell { updates: report(TELL_UPDATES_MAX) },
        };
        self.send_to_all(Lane::Control, GOSSIP, &encode(&message, GOSSIP_LEN_MAX).unwrap());
    }

    fn made_up_member(&self) -> Update {
        let keypair = self.made_up_key();
        let record = NodeRecord {
            contact: self.made_up_contact(keypair.node_id()),
            stamp: RecordVersion { life: 1, version: 1 },
            role: MemberRole::Server,
            leaving: false,
        };
        Update::Presence(Arc::new(NodeRecordSigner { keypair, name: None }.seal(record)))
    }

    /// Restarts the double's own DHT, so that it does not take the responses to [`fill_directory`] for
    /// lies of honest nodes.
    ///
    /// [`fill_directory`]: Self::fill_directory
    async fn restart_dht(&self) {
        let dht = &self.incarnation.node.infrastructure().dht;
        let before = dht.incarnation();
        if let Some(actor) = dht.actor_ref() {
            actor.kill();
            dht.wait_restarted(before).await;
        }
    }

    /// Stores providers and records of made-up authors.
    fn fill_directory(&self) {
        let actor = format!("rpc/{SHARED_PROCEDURE}");
        let store = |number: usize| match number % 4 {
            0 => self.made_up_provider("macula/consensus"),
            1 | 2 => self.made_up_provider(&actor),
            _ => {
                let keypair = self.made_up_key();
                let record = Record {
                    realm: RealmId::named("default"),
                    space: space::ANY.to_owned(),
                    name: format!("record {}", self.number()).into_bytes(),
                    author: keypair.node_id(),
                    sequence: 1,
                    expires_at: self.incarnation.node.mesh().credentials().now() + TTL,
                    value: Bytes::from_static(&[0; 100]),
                };
                KademliaRpc::store(record.sign(&keypair).unwrap())
            }
        };
        let body = Request { ops: (0..OPS_MAX).map(store).collect() }.encode().unwrap();
        self.send_to_all(Lane::Rpc, DHT_REQUEST, &body);
    }

    fn made_up_provider(&self, name: &str) -> KademliaRpc {
        let (keypair, now) = (self.made_up_key(), self.incarnation.node.mesh().credentials().now());
        let provider = DhtProviderRecord {
            realm: RealmId::named("default"),
            space: space::NAME.to_owned(),
            name: name.as_bytes().to_vec(),
            contact: self.made_up_contact(keypair.node_id()),
            metadata: to_body(&MemberId::new(keypair.node_id(), 1), 1_024).unwrap(),
            issued_at: now,
            expires_at: now + TTL,
        };
        KademliaRpc::Provide { provider: provider.sign(&keypair).unwrap() }
    }
}
