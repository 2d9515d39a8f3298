//! Two nodes of one realm, and an echo actor on one of them. They are connected directly, or
//! through a relay.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::bootstrap::Seed;
use macula_workload::identity::EphemeralRealm;
use macula_workload::relay::ledger;
use macula_workload::remote::{RemoteHandle, ReplyTo};
use macula_workload::supervision::{Handle, Mailbox, Worker};
use macula_workload::transport::overlay::Overlay;
use macula_workload::{Config, Node};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde_bytes::ByteBuf;

use super::named;

/// The longest body that the nodes take.
const BODY_LEN_MAX: usize = 256 * 1024 * 1024;

pub(super) struct EchoRequest {
    pub(super) request: ByteBuf,
    pub(super) reply: ReplyTo<ByteBuf>,
    pub(super) discard: bool,
}

/// Handle of the echo actor.
pub(super) type EchoHandle = Handle<EchoRequest>;

pub(super) struct Echo;

impl Actor for Echo {
    type Msg = EchoRequest;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<EchoRequest>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<EchoRequest>,
        echo_request: EchoRequest,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        let response = if echo_request.discard { ByteBuf::new() } else { echo_request.request };
        // A caller that has gone needs no answer.
        drop(echo_request.reply.send(response));
        Ok(())
    }
}

/// Maximum time until two nodes have reservations at their relay.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Two nodes, and handles of the first to the actor on the second.
pub(super) struct RpcTestbed {
    pub(super) one: Node,
    pub(super) two: Node,
    relay: Option<Node>,
    pub(super) echo: RemoteHandle<ByteBuf, ByteBuf>,
    pub(super) discard: RemoteHandle<ByteBuf, ByteBuf>,
}

impl RpcTestbed {
    /// Starts two nodes, and connects them directly.
    pub(super) async fn direct(realm: &EphemeralRealm) -> anyhow::Result<Self> {
        Box::pin(Self::direct_with(realm, Config::default())).await
    }

    /// Starts two nodes with a configuration, and connects them directly.
    pub(super) async fn direct_with(
        realm: &EphemeralRealm,
        mut config: Config,
    ) -> anyhow::Result<Self> {
        let two = node(realm, config.clone()).await?;
        let seeds = two.mesh().listening().into_iter().map(Seed::Address);
        config.mesh.bootstrap.seeds = seeds.collect();
        let one = node(realm, config).await?;
        one.mesh().add_address(two.id(), two.mesh().listening());
        let (nodes, echoes) = Self::between(one, two, None).await?;
        named::provide(&nodes.two, &echoes, &nodes.one).await?;
        Ok(nodes)
    }

    /// Starts two nodes that cannot be dialled, and a relay with the highest rate limits.
    pub(super) async fn relayed(realm: &EphemeralRealm) -> anyhow::Result<Self> {
        let mut config = Config::default();
        let gives = &mut config.relay.gives;
        gives.serve = true;
        gives.kib_per_s = ledger::KIB_PER_S_MAX;
        gives.realm_kib_per_s = ledger::KIB_PER_S_MAX;
        let relay = node(realm, config).await?;

        let mut config = Config::default();
        config.transport.listen.clear();
        let seeds = relay.mesh().listening().into_iter().map(Seed::Address);
        config.mesh.bootstrap.seeds = seeds.collect();
        let one = node(realm, config.clone()).await?;
        let two = node(realm, config).await?;

        let deadline = TokioClock.now() + RESERVATION_TIMEOUT;
        while [&one, &two].iter().any(|node| node.mesh().relay().places().is_empty()) {
            anyhow::ensure!(
                TokioClock.now() < deadline,
                "the nodes got no reservation at the relay in time"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        one.mesh().add_address(two.id(), [Overlay::address_of(two.id())]);
        let (nodes, _echoes) = Self::between(one, two, Some(relay)).await?;
        let waits = nodes.echo.clone().wait_for_ready();
        waits.timeout(RESERVATION_TIMEOUT).call(&ByteBuf::new()).await?;

        let via = nodes.one.mesh().relay_of(nodes.two.id());
        anyhow::ensure!(
            via == nodes.relay.as_ref().map(Node::id),
            "the nodes are not connected through the relay"
        );
        Ok(nodes)
    }

    async fn between(
        one: Node,
        two: Node,
        relay: Option<Node>,
    ) -> anyhow::Result<(Self, EchoHandle)> {
        let mailbox = Mailbox { capacity: 65_536, ..Mailbox::default() };
        let worker = Worker::new("echo", || (Echo, ()))?.mailbox(mailbox);
        let handle = two.spawn(worker).await?;
        let echo_request = |discard| move |request, reply| EchoRequest { request, reply, discard };
        two.register("workload/echo", &handle, echo_request(false)).scoped()?.keep();
        two.register("workload/swallow", &handle, echo_request(true)).scoped()?.keep();

        let remote = one.remote(two.id());
        let echo = remote.handle("workload/echo");
        let discard = remote.handle("workload/swallow");
        Ok((Self { one, two, relay, echo, discard }, handle))
    }

    pub(super) async fn stop(self) -> anyhow::Result<()> {
        self.one.shutdown().await?;
        self.two.shutdown().await?;
        if let Some(relay) = self.relay {
            relay.shutdown().await?;
        }
        Ok(())
    }
}

async fn node(realm: &EphemeralRealm, mut config: Config) -> anyhow::Result<Node> {
    config.transport.body_len_max = BODY_LEN_MAX;
    Ok(Node::builder().config(config).credentials(realm.issue()?).start().await?)
}
