//! The game lobby: its actors, their supervisors, and the nodes that run them.
//!
//! ```text
//! players    workload
//!            ├─ players      one_for_one: ada, bob, eve, dan
//!            └─ tournament   one_for_one, two restarts in five seconds: the referee
//! rooms      workload
//!            └─ rooms        rest_for_one: red, blue
//! all        workload
//!            ├─ scoreboard   on three of them at most
//!            └─ matchmaking  has the matchmaker where its node leads; it hangs now and then, which its
//!                            liveness bound ends
//! ```
//!
//! A player reports each round that it has won to a scoreboard, each time on another node. The
//! counts of the scoreboards converge, see [`scores`].

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use macula_workload::Node;
use macula_workload::names::NamedHandle;
use macula_workload::remote::{RemoteHandle, ReplyTo};
use macula_workload::supervision::{Handle, Strategy, Supervisor, Worker};
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use serde::{Deserialize, Serialize};

use super::cluster::{DemoCluster, DemoRole, call_remote};
use super::game::{InjectedFailure, PLAYERS, ROOMS, fail, waiting_mailbox};
use super::matchmaker::{Match, MatchLocator};
use super::scores::{self, RemoteScoreboard, Score, Win};

/// Actor that wins rounds, and reports them to a scoreboard.
pub(super) struct Player;

pub(super) enum PlayerMsg {
    /// The player has won this round. The reply comes when a majority has the score.
    Won(u32, RpcReplyPort<Score>),
    InjectedFailure(InjectedFailure),
}

pub(super) struct PlayerState {
    name: &'static str,
    /// Scoreboards, which count the rounds in turn.
    scoreboards: Arc<[RemoteScoreboard]>,
}

impl Actor for Player {
    type Msg = PlayerMsg;
    type State = PlayerState;
    type Arguments = PlayerState;

    async fn pre_start(
        &self,
        _myself: ActorRef<PlayerMsg>,
        state: PlayerState,
    ) -> Result<PlayerState, ActorProcessingErr> {
        Ok(state)
    }

    async fn handle(
        &self,
        _myself: ActorRef<PlayerMsg>,
        message: PlayerMsg,
        state: &mut PlayerState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            PlayerMsg::Won(round, reply) => {
                let win = Win { player: state.name.to_owned(), round };
                let turn = usize::try_from(round)?;
                let scoreboard = state.scoreboards.iter().cycle().nth(turn);
                let scoreboard = scoreboard.ok_or("no scoreboard is available")?;
                reply.send(call_remote(scoreboard, &win).await?).ok();
                Ok(())
            }
            PlayerMsg::InjectedFailure(failure) => fail(failure).await,
        }
    }
}

/// Actor that plays a round: the round's random number selects the winner.
pub(super) struct GameRoom;

/// Players and random number of a round.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Play {
    pub(super) pair: (usize, usize),
    pub(super) rng: u64,
}

pub(super) struct PlayMsg(Play, ReplyTo<usize>);

impl Actor for GameRoom {
    type Msg = PlayMsg;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<PlayMsg>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _myself: ActorRef<PlayMsg>,
        PlayMsg(Play { pair: (one, other), rng }, winner): PlayMsg,
        _state: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        // A caller that misses the response repeats its request.
        drop(winner.send(if rng % 2 == 0 { one } else { other }));
        Ok(())
    }
}

/// Actor of the tournament, which only fails.
pub(super) struct Referee;

impl Actor for Referee {
    type Msg = InjectedFailure;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        _: ActorRef<InjectedFailure>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _myself: ActorRef<InjectedFailure>,
        failure: InjectedFailure,
        _state: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        fail(failure).await
    }
}

/// The handles to the lobby's actors.
pub(super) struct Lobby {
    pub(super) players: Vec<Handle<PlayerMsg>>,
    /// The rooms, from the node of the players.
    pub(super) rooms: Vec<RemoteHandle<Play, usize>>,
    /// The rooms, from their own node.
    pub(super) local_rooms: Vec<Handle<PlayMsg>>,
    /// The matchmaker, from the node of the players.
    pub(super) matchmaker: NamedHandle<u32, Match>,
    /// Registry of the current matchmaker.
    pub(super) locator: MatchLocator,
    pub(super) referee: Handle<InjectedFailure>,
}

/// The period of the lobby's supervisors.
const MINUTE: Duration = Duration::from_secs(60);

impl Lobby {
    /// Spawns the lobby into the workload tiers of the nodes.
    pub(super) async fn open(cluster: &DemoCluster) -> anyhow::Result<Self> {
        scores::open(cluster.scorers(), cluster.scorers().count()).await?;
        let local_rooms = open_rooms(cluster.node(DemoRole::Rooms)?).await?;

        let node = cluster.node(DemoRole::Players)?;
        let scoreboards = cluster
            .scorers()
            .map(|scorer| node.remote(scorer.id()).handle(scores::NAME).wait_for_ready());
        let scoreboards = scoreboards.collect();
        let remote = node.remote(cluster.node(DemoRole::Rooms)?.id());
        let rooms =
            ROOMS.map(|room| remote.handle(&format!("workload/rooms/{room}")).wait_for_ready());
        let players = open_players(node, &scoreboards).await?;
        let referee = open_tournament(node).await?;

        let locator = MatchLocator::default();
        // The first node that takes part is elected, and must be one that can be stopped.
        let first = cluster.node(DemoRole::Rooms)?;
        locator.open(cluster.name(DemoRole::Rooms)?, first).await?;
        locator.after(None).await?;
        for (name, node) in cluster.nodes().filter(|(_, node)| node.id() != first.id()) {
            locator.open(name, node).await?;
        }

        let matchmaker = MatchLocator::client(node);
        Ok(Self { players, rooms: rooms.into(), local_rooms, matchmaker, locator, referee })
    }

    /// Starts the rooms, the scoreboard and the matchmaker's candidacy on a restarted node.
    pub(super) async fn reopen_rooms(&mut self, cluster: &DemoCluster) -> anyhow::Result<()> {
        let rooms = std::iter::once(cluster.node(DemoRole::Rooms)?);
        scores::open(rooms, cluster.scorers().count()).await?;
        self.local_rooms = open_rooms(cluster.node(DemoRole::Rooms)?).await?;
        self.locator.open(cluster.name(DemoRole::Rooms)?, cluster.node(DemoRole::Rooms)?).await
    }
}

async fn open_rooms(node: &Node) -> anyhow::Result<Vec<Handle<PlayMsg>>> {
    let mut rooms = Vec::new();
    let mut supervisor =
        Supervisor::new("rooms")?.strategy(Strategy::RestForOne).intensity(10, MINUTE);
    for name in ROOMS {
        let (spec, handle) =
            Worker::new(name, || (GameRoom, ()))?.mailbox(waiting_mailbox()).split();
        node.register(&format!("workload/rooms/{name}"), &handle, PlayMsg).scoped()?.keep();
        supervisor = supervisor.child(spec);
        rooms.push(handle);
    }
    node.spawn_supervisor(supervisor).await.context("cannot start the rooms")?;
    Ok(rooms)
}

async fn open_players(
    node: &Node,
    scoreboards: &Arc<[RemoteScoreboard]>,
) -> anyhow::Result<Vec<Handle<PlayerMsg>>> {
    let mut players = Vec::new();
    let mut team = Supervisor::new("players")?.intensity(10, MINUTE);
    for name in PLAYERS {
        let scoreboards = Arc::clone(scoreboards);
        let player = Worker::new(name, move || {
            (Player, PlayerState { name, scoreboards: Arc::clone(&scoreboards) })
        })?;
        let (spec, handle) = player.mailbox(waiting_mailbox()).split();
        team = team.child(spec);
        players.push(handle);
    }
    node.spawn_supervisor(team).await.context("cannot start the players")?;
    Ok(players)
}

async fn open_tournament(node: &Node) -> anyhow::Result<Handle<InjectedFailure>> {
    let (spec, referee) =
        Worker::new("referee", || (Referee, ()))?.mailbox(waiting_mailbox()).split();
    let tournament =
        Supervisor::new("tournament")?.intensity(2, Duration::from_secs(5)).child(spec);
    node.spawn_supervisor(tournament).await.context("cannot start the tournament")?;
    Ok(referee)
}
