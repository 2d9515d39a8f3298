//! Program under load: a voter that hosts tables and serves the gateway.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use macula_gateway::Gateway;
use macula_workload::{Node, Result, User, entity};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) const TOPIC: &str = "load.board";

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Table {
    round: u32,
    /// Number of the present users.
    seated: u32,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct Board {
    pub(crate) round: u32,
    scores: [u32; 8],
    title: String,
}

impl Board {
    /// Returns the board of a round. Each round changes one score.
    pub(crate) fn new(round: u32, title: &str) -> Self {
        let scores = [7, 6, 5, 4, 3, 2, 1, 0].map(|lead| (round + lead) / 8);
        Self { round, scores, title: format!("{title:.<60}") }
    }
}

#[entity(kind = "table")]
impl Table {
    #[derive(JsonSchema)]
    pub(crate) async fn play(&mut self) -> u32 {
        self.round += 1;
        self.round
    }

    pub(crate) async fn shared(&self) -> Board {
        Board::new(self.round, "all")
    }

    pub(crate) async fn own(&self, user: String) -> Board {
        Board::new(self.round, &user)
    }

    pub(crate) async fn seated(&self) -> u32 {
        self.seated
    }

    #[request(private)]
    async fn arrived(&mut self) {
        self.seated += 1;
    }

    #[request(private)]
    async fn departed(&mut self) {
        self.seated -= 1;
    }
}

/// Prints the addresses of the node and of its gateway, and serves until a signal.
pub(crate) async fn run(folder: &Path) -> anyhow::Result<()> {
    let node = Node::open(folder).await?;
    node.spawn_entities(Table::entities()).await?;
    let with_view = || Gateway::new().view(|_, _| Some(TableShared));
    let eager = with_view().limits(|limits| limits.view_interval = Duration::ZERO);
    let gateway = with_view()
        .view(|user, _| Some(TableOwn { user: user.id().into() }))
        .call::<Table, TablePlay>(|_, _| true)
        .presence::<Table, u32>(|_, _| true)
        .on_arrival(|_| TableArrived)
        .on_departure(|_| TableDeparted)
        .topic::<Board>(TOPIC, |_, _| true)
        .limits(|limits| limits.frame_rate_max = 1_000_000);
    gateway.spawn_presence(&node).await?;
    let router = gateway.router(&node, believe).await?;
    let router = router.nest("/eager", eager.router(&node, believe).await?);
    let address = macula_gateway::serve(&node, router, "127.0.0.1:0").await?;
    let seed = node.mesh().listening().into_iter().next().context("the node does not listen")?;
    macula_examples::say(&format!("{seed} {address}"));
    Ok(node.run_until_signal().await?)
}

/// Takes any token as the name of a user. Do this only for a measurement on loopback.
fn believe(token: String) -> impl Future<Output = Result<Option<User>>> {
    std::future::ready(Ok(User::new(&token).ok()))
}
