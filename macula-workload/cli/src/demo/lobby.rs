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

use super::game::{PLAYERS, ROOMS, Trouble, fail, waiting_mailbox};
use super::matchmaker::{Match, MatchLocator};
use super::scores::{self, RemoteScoreboard, Score, Win};
use super::world::{DemoCluster, DemoRole, ask_remote};

/// Actor that wins rounds, and reports them to a scoreboard.
pub(super) struct Player;

pub(super) enum PlayerMsg {
    /// The player has won this round; answered when the score is safe.
    Won(u32, RpcReplyPort<Score>),
    Trouble(Trouble),
}

pub(super) struct PlayerState {
    name: &'static str,
    /// Whichever is the round's turn counts it.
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
                reply.send(ask_remote(scoreboard, &win).await?)?;
                Ok(())
            }
            PlayerMsg::Trouble(trouble) => fail(trouble).await,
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

/// Watches over the tournament, badly.
pub(super) struct Referee;

impl Actor for Referee {
    type Msg = Trouble;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Trouble>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _myself: ActorRef<Trouble>,
        trouble: Trouble,
        _state: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        fail(trouble).await
    }
}

/// The handles to the lobby's actors.
pub(super) struct Lobby {
    pub(super) players: Vec<Handle<PlayerMsg>>,
    /// The rooms, from the node of the players.
    pub(super) rooms: Vec<RemoteHandle<Play, usize>>,
    /// The rooms, from their own node.
    pub(super) house: Vec<Handle<PlayMsg>>,
    /// The matchmaker, from the node of the players.
    pub(super) matchmaker: NamedHandle<u32, Match>,
    /// Registry of the current matchmaker.
    pub(super) office: MatchLocator,
    pub(super) referee: Handle<Trouble>,
}

/// The period of the lobby's supervisors.
const MINUTE: Duration = Duration::from_secs(60);

impl Lobby {
    /// Spawns the lobby into the workload tiers of the nodes.
    pub(super) async fn open(world: &DemoCluster) -> anyhow::Result<Self> {
        scores::open(world.scorers(), world.scorers().count()).await?;
        let house = open_rooms(world.node(DemoRole::Rooms)?).await?;
        let node = world.node(DemoRole::Players)?;
        let scoreboards = world
            .scorers()
            .map(|scorer| node.remote(scorer.id()).handle(scores::NAME).wait_for_ready());
        let scoreboards = scoreboards.collect();
        let there = node.remote(world.node(DemoRole::Rooms)?.id());
        let rooms =
            ROOMS.map(|room| there.handle(&format!("workload/rooms/{room}")).wait_for_ready());
        let players = open_players(node, &scoreboards).await?;
        let referee = open_tournament(node).await?;
        let office = MatchLocator::default();
        // The first node that takes part is elected, and must be one that can be stopped.
        let first = world.node(DemoRole::Rooms)?;
        office.open(world.name(DemoRole::Rooms)?, first).await?;
        office.after(None).await?;
        for (name, node) in world.nodes().filter(|(_, node)| node.id() != first.id()) {
            office.open(name, node).await?;
        }
        let matchmaker = MatchLocator::from(node);
        Ok(Self { players, rooms: rooms.into(), house, matchmaker, office, referee })
    }

    /// Opens the rooms again, on a node that has come back, and its scoreboard. It takes part again, too.
    pub(super) async fn reopen_rooms(&mut self, world: &DemoCluster) -> anyhow::Result<()> {
        let rooms = std::iter::once(world.node(DemoRole::Rooms)?);
        scores::open(rooms, world.scorers().count()).await?;
        self.house = open_rooms(world.node(DemoRole::Rooms)?).await?;
        self.office.open(world.name(DemoRole::Rooms)?, world.node(DemoRole::Rooms)?).await
    }
}

async fn open_rooms(node: &Node) -> anyhow::Result<Vec<Handle<PlayMsg>>> {
    let mut rooms = Vec::new();
    let mut house = Supervisor::new("rooms")?.strategy(Strategy::RestForOne).intensity(10, MINUTE);
    for name in ROOMS {
        let (spec, handle) =
            Worker::new(name, || (GameRoom, ()))?.mailbox(waiting_mailbox()).split();
        node.serve(&format!("workload/rooms/{name}"), &handle, PlayMsg)?.keep();
        house = house.child(spec);
        rooms.push(handle);
    }
    node.spawn_supervisor(house).await.context("cannot start the rooms")?;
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

async fn open_tournament(node: &Node) -> anyhow::Result<Handle<Trouble>> {
    let (spec, referee) =
        Worker::new("referee", || (Referee, ()))?.mailbox(waiting_mailbox()).split();
    let tournament =
        Supervisor::new("tournament")?.intensity(2, Duration::from_secs(5)).child(spec);
    node.spawn_supervisor(tournament).await.context("cannot start the tournament")?;
    Ok(referee)
}
