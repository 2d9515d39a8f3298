//! Real nodes of one realm, and a client node.

use std::time::Duration;

use anyhow::Context as _;
use macula_core::supervision::{Handle, Mailbox, RunningTree, Supervisor, TreeOptions, Worker};
use macula_infra::stack::{self, Discovery, Infrastructure};
use macula_workload::bootstrap::{self, Seed};
use macula_workload::dht::Dht;
use macula_workload::dht::proto::{limits, node, requests};
use macula_workload::dht::rules::space;
use macula_workload::identity::EphemeralRealm;
use macula_workload::remote::{RemoteHandle, ReplyTo};
use macula_workload::transport;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde_bytes::ByteBuf;

/// Number of servers.
pub(super) const SERVERS: usize = 5;

/// Maximum time until the nodes have found one another.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit of a query: the maximum, because on a busy machine hundreds of concurrent queries take many seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(25);

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Request for a response of `len` bytes.
pub(super) struct SizedRequest {
    len: usize,
    reply: ReplyTo<ByteBuf>,
}

/// Actor that responds with the requested number of bytes.
struct SizedResponder;

impl Actor for SizedResponder {
    type Msg = SizedRequest;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<SizedRequest>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<SizedRequest>,
        SizedRequest { len, reply }: SizedRequest,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        // A caller that has gone needs no answer.
        drop(reply.send(ByteBuf::from(vec![7; len])));
        Ok(())
    }
}

struct DhtBenchNode {
    root: RunningTree,
    infra: Infrastructure,
    plain: Handle<SizedRequest>,
}

/// Nodes over verified QUIC on the loopback interface.
pub(super) struct DhtTestbed {
    servers: Vec<DhtBenchNode>,
    client: DhtBenchNode,
}

impl DhtTestbed {
    /// Starts the nodes, and waits until each is found. Lifts the rate limit for one peer: a real
    /// node serves 1,000 searches per second to a peer, and here one client makes them all.
    pub(super) async fn start(
        realm: &EphemeralRealm,
        requests: requests::Config,
    ) -> anyhow::Result<Self> {
        let limits =
            limits::Config { rate_per_s: 1_000_000, burst: 1_000_000, ..Default::default() };
        let dht =
            node::Config { requests, limits, query_timeout: QUERY_TIMEOUT, ..Default::default() };
        let usual = transport::Config::default();

        let mut servers: Vec<DhtBenchNode> = Vec::with_capacity(SERVERS);
        for _ in 0..SERVERS {
            let seed = servers.first();
            servers.push(DhtBenchNode::start(realm, seed, usual.clone(), dht.clone()).await?);
        }

        // The client cannot be dialled, so it stores nothing, and queries other nodes for
        // everything.
        let not_listening = transport::Config { listen: Vec::new(), ..usual };
        let client = DhtBenchNode::start(realm, servers.first(), not_listening, dht).await?;

        for server in &servers {
            server.wait_for_peers(SERVERS - 1).await?;
        }
        client.wait_for_peers(SERVERS).await?;
        Ok(Self { servers, client })
    }

    /// Returns the DHT, as seen by the client node.
    pub(super) const fn dht(&self) -> &Dht {
        self.client.infra.mesh.dht()
    }

    /// Returns the DHT, as seen by each server.
    pub(super) fn servers(&self) -> impl Iterator<Item = &Dht> {
        self.servers.iter().map(|member| member.infra.mesh.dht())
    }

    /// Returns handles for plain calls from the client to an actor on each server, with responses
    /// of `len` bytes.
    pub(super) fn plain(&self, len: usize) -> anyhow::Result<Vec<RemoteHandle<ByteBuf, ByteBuf>>> {
        let name = format!("plain/{len}");
        let handle = |member: &DhtBenchNode| {
            let to_request = move |_request: ByteBuf, reply| SizedRequest { len, reply };
            member.infra.mesh.register(&name, &member.plain, to_request).scoped()?.keep();
            Ok(self.client.infra.mesh.remote(member.infra.mesh.node()).handle(&name))
        };
        self.servers.iter().map(handle).collect()
    }

    pub(super) async fn stop(self) {
        self.client.stop().await;
        for member in self.servers {
            member.stop().await;
        }
    }
}

impl DhtBenchNode {
    async fn start(
        realm: &EphemeralRealm,
        seed: Option<&Self>,
        transport: transport::Config,
        dht: node::Config,
    ) -> anyhow::Result<Self> {
        let seeds = seed.and_then(|other| other.infra.mesh.listening().first().copied());
        let seeds = seeds.into_iter().map(Seed::Address).collect();
        let bootstrap = bootstrap::Config { seeds, ..bootstrap::Config::default() };
        let discovery = Discovery { bootstrap, dht, ..Discovery::default() };
        let config =
            stack::Config { discovery, transport, ..stack::Config::new(realm.issue()?, 1) };
        let (spec, infra) = stack::spec(config)?;

        let mailbox = Mailbox { capacity: 65_536, ..Mailbox::default() };
        let (worker, plain) =
            Worker::new("plain", || (SizedResponder, ()))?.mailbox(mailbox).split();
        let root = Supervisor::new("node")?.child(spec).child(worker);
        let root = root.start(TreeOptions::default()).await?;
        Ok(Self { root, infra, plain })
    }

    /// Waits until lookups find `others` other nodes.
    async fn wait_for_peers(&self, others: usize) -> anyhow::Result<()> {
        let dht = self.infra.mesh.dht();
        let key = dht.key(space::ANY, b"anything");
        let waiting = async {
            while !dht.lookup(key).await.is_ok_and(|found| found.closest.len() == others) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let waited = tokio::time::timeout(JOIN_TIMEOUT, waiting).await;
        waited.with_context(|| {
            format!("lookups did not find {others} other nodes in time: {:?}", dht.stats())
        })
    }

    async fn stop(self) {
        self.root.stop().await;
        self.infra.mesh.close_sockets().await;
    }
}
