//! The plot: rounds are played one after the other, and before some of them something breaks.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use macula_core::random::SeededRng;
use macula_workload::election::FencingToken;
use macula_workload::election::fence::Fence;
use macula_workload::supervision::proto::{LifecycleChange, ReportContext};
use macula_workload::supervision::{
    ActorCallError, Availability, Event, Handle, SupervisorHandle, TreeEventKind,
};
use tokio::sync::broadcast::error::TryRecvError;

use super::cluster::{DemoCluster, DemoRole, TIMEOUT, call_named, call_remote};
use super::game::{InjectedFailure, PLAYERS, ROOMS};
use super::lobby::{Lobby, Play, PlayerMsg};
use super::matchmaker::MatchMsg;
use super::narrator::{DemoResult, Narrator, ScoreLine};
use super::scores::{Score, points};

/// Number of rounds.
const ROUNDS: u32 = 40;

/// Fault that the demo injects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DemoFault {
    PlayerPanics,
    RoomKilled,
    MatchmakerHangs,
    TransportKilled,
    PlayerErrs,
    PoolKilled,
    TournamentMeltsDown,
    NodeGone,
    ReplicatorKilled,
}

/// Faults, each with the round before which it is injected.
const FAULTS: [(u32, DemoFault); 9] = [
    (5, DemoFault::PlayerPanics),
    (9, DemoFault::RoomKilled),
    (13, DemoFault::MatchmakerHangs),
    (17, DemoFault::TransportKilled),
    (21, DemoFault::PlayerErrs),
    (25, DemoFault::PoolKilled),
    (28, DemoFault::TournamentMeltsDown),
    (32, DemoFault::NodeGone),
    (36, DemoFault::ReplicatorKilled),
];

impl DemoFault {
    fn describe(self) -> String {
        match self {
            Self::PlayerPanics => "player ada panics".to_owned(),
            Self::RoomKilled => {
                format!("room {} is killed; rooms that started after it are restarted, too", ROOMS[0])
            }
            Self::MatchmakerHangs => "the matchmaker hangs".to_owned(),
            Self::TransportKilled => {
                "the transport of the scores' node is killed, with all services that depend on it".to_owned()
            }
            Self::PlayerErrs => "player bob loses its connection".to_owned(),
            Self::PoolKilled => {
                "the connection pool of the players' node is killed, with all connections"
                    .to_owned()
            }
            Self::TournamentMeltsDown => {
                "the referee fails three times; its supervisor exceeds its restart intensity, and is restarted".to_owned()
            }
            Self::NodeGone => {
                "the rooms' node stops, with the matchmaker; the next round begins before the node is back"
                    .to_owned()
            }
            Self::ReplicatorKilled => "the replicator of the scores' node is killed".to_owned(),
        }
    }
}

pub(super) struct Story {
    cluster: DemoCluster,
    lobby: Lobby,
    narrator: Narrator,
    rng: SeededRng,
    /// Rounds that each player has won, as the demo counts them.
    won: Vec<u32>,
    failures: usize,
    kinds: BTreeSet<String>,
    restarts: u64,
    /// Number of nodes that were stopped and came back.
    returned: u32,
    /// Rejects a matchmaker with an older token than an earlier one.
    fence: Fence,
    /// Fencing tokens of the announced matchmakers.
    tokens: Vec<FencingToken>,
}

impl Story {
    fn new(cluster: DemoCluster, lobby: Lobby, narrator: Narrator, seed: u64) -> Self {
        Self {
            cluster,
            lobby,
            narrator,
            rng: SeededRng::from_seed(seed),
            won: vec![0; PLAYERS.len()],
            failures: 0,
            kinds: BTreeSet::new(),
            restarts: 0,
            returned: 0,
            fence: Fence::default(),
            tokens: Vec::new(),
        }
    }

    /// Plays the whole story.
    pub(super) async fn play(narrator: Narrator, seed: u64, nodes: u8) -> anyhow::Result<()> {
        let cluster = DemoCluster::start(usize::from(nodes)).await?;
        let lobby = Lobby::open(&cluster).await?;
        let mut story = Self::new(cluster, lobby, narrator, seed);

        narrator.chapter(&format!("A game lobby on {nodes} nodes of one realm"))?;
        story.print_trees().await?;
        story.print_matchmaker(None).await?;

        let faults = story.faults();
        narrator.chapter(&format!("{ROUNDS} rounds with {} faults", faults.len()))?;
        for round in 1..=ROUNDS {
            for (_, fault) in faults.iter().filter(|(at, _)| *at == round) {
                story.fault(round, *fault).await?;
            }
            story.round(round).await.with_context(|| format!("round {round}"))?;
            story.print_events()?;
        }
        story.end().await
    }

    /// Returns the faults to inject. A node is stopped only if the demo can go on without it.
    fn faults(&self) -> Vec<(u32, DemoFault)> {
        let can_stop = self.cluster.has_dedicated_node(DemoRole::Rooms);
        FAULTS.into_iter().filter(|(_, fault)| *fault != DemoFault::NodeGone || can_stop).collect()
    }

    async fn print_trees(&mut self) -> anyhow::Result<()> {
        for member in self.cluster.members() {
            self.narrator.tree(&member.name, &member.node()?.snapshot().await)?;
        }
        Ok(())
    }

    async fn round(&mut self, round: u32) -> anyhow::Result<()> {
        let found = call_named(&self.lobby.matchmaker, &round).await?;
        self.fence.check(found.token)?;

        let room = self.lobby.rooms.get(found.room).context("no such room")?;
        let play = Play { pair: found.pair, rng: self.rng.next_u64() };
        let winner = call_remote(room, &play).await?;

        let player = self.lobby.players.get(winner).context("no such player")?;
        let Score { round: counted, .. } =
            call_local(player, |reply| PlayerMsg::Won(round, reply)).await?;
        ensure!(counted == round, "the scoreboard counted round {counted} instead");
        *self.won.get_mut(winner).context("no such player")? += 1;
        Ok(())
    }

    /// Injects a fault, and waits for the recovery.
    async fn fault(&mut self, round: u32, fault: DemoFault) -> anyhow::Result<()> {
        self.narrator.fault(round, &fault.describe())?;
        match fault {
            DemoFault::TransportKilled => {
                let parts = self.cluster.node(DemoRole::Scores)?.infrastructure();
                kill_supervisor(&parts.transport).await?;
            }
            DemoFault::PoolKilled => {
                let parts = self.cluster.node(DemoRole::Players)?.infrastructure();
                kill_supervisor(&parts.pool).await?;
            }
            DemoFault::NodeGone => self.lose_node().await?,
            DemoFault::TournamentMeltsDown => self.melt_down_tournament().await?,
            DemoFault::ReplicatorKilled => {
                kill(&self.cluster.node(DemoRole::Scores)?.replicator().actor).await?;
            }
            DemoFault::RoomKilled => {
                let [room, .., last] = self.lobby.local_rooms.as_slice() else {
                    bail!("too few rooms")
                };
                let before_last = last.incarnation();
                kill(room).await?;
                wait_restarted(last, before_last).await?;
            }
            DemoFault::MatchmakerHangs => {
                let matchmaker = self.lobby.locator.after(None).await?.handle;
                let before = matchmaker.incarnation();
                matchmaker.send(MatchMsg::InjectedFailure(InjectedFailure::Hang)).await?;
                wait_restarted(&matchmaker, before).await?;
            }
            DemoFault::PlayerPanics => self.failure(0, InjectedFailure::Panic).await?,
            DemoFault::PlayerErrs => self.failure(1, InjectedFailure::Error).await?,
        }
        self.print_events()
    }

    /// Prints the matchmaker, once there is one with a later token than `after`.
    async fn print_matchmaker(&mut self, after: Option<FencingToken>) -> anyhow::Result<()> {
        let now = self.lobby.locator.after(after).await?;
        self.tokens.push(now.token);
        self.narrator.matchmaker(&now.node, now.token)
    }

    async fn failure(&self, player: usize, failure: InjectedFailure) -> anyhow::Result<()> {
        let player = self.lobby.players.get(player).context("no such player")?;
        let before = player.incarnation();
        player.send(PlayerMsg::InjectedFailure(failure)).await?;
        wait_restarted(player, before).await
    }

    /// Stops the node of the rooms. A round that starts meanwhile waits, and is played when the
    /// node is back.
    async fn lose_node(&mut self) -> anyhow::Result<()> {
        let before = self.lobby.locator.after(None).await?;
        let loses_matchmaker = before.node == self.cluster.name(DemoRole::Rooms)?;
        self.cluster.leave(DemoRole::Rooms).await?;
        if loses_matchmaker {
            self.print_matchmaker(Some(before.token)).await?;
        } else if !self.tokens.contains(&before.token) {
            // On a starved machine, the matchmaker has lost its lease and moved before.
            self.print_matchmaker(None).await?;
        }

        let room = self.lobby.rooms.first().context("no room")?.clone();
        let waiting =
            tokio::spawn(async move { call_remote(&room, &Play { pair: (0, 1), rng: 0 }).await });
        self.cluster.restart(DemoRole::Rooms).await?;
        self.lobby.reopen_rooms(&self.cluster).await?;
        ensure!(waiting.await?? == 0, "the restarted room chose another winner");
        self.returned += 1;
        Ok(())
    }

    /// Two failures are within the tournament's intensity, the third is not.
    async fn melt_down_tournament(&self) -> anyhow::Result<()> {
        let referee = &self.lobby.referee;
        for _ in 0..3 {
            let before = referee.incarnation();
            referee.send(InjectedFailure::Panic).await?;
            wait_restarted(referee, before).await?;
        }
        ensure!(
            self.tournament_incarnation()? == 2,
            "the supervisor of the tournament was not restarted"
        );
        Ok(())
    }

    fn tournament_incarnation(&self) -> anyhow::Result<u64> {
        let path = macula_core::path::Path::parse("workload/tournament")?;
        Ok(self
            .cluster
            .node(DemoRole::Players)?
            .supervisor(&path)
            .context("the tournament is not running")?
            .incarnation())
    }

    /// Prints and counts the events so far.
    fn print_events(&mut self) -> anyhow::Result<()> {
        let mut events = Vec::new();
        for member in self.cluster.members() {
            loop {
                match member.next_event() {
                    Ok(event) => {
                        self.narrator.event(&member.name, &event)?;
                        events.push(event);
                    }
                    Err(TryRecvError::Lagged(lost)) => self.narrator.lost(lost)?,
                    Err(TryRecvError::Empty | TryRecvError::Closed) => break,
                }
            }
        }

        for event in &events {
            self.count(event);
        }
        Ok(())
    }

    fn count(&mut self, event: &Event) {
        match &event.what {
            TreeEventKind::Report(report) if report.context == ReportContext::ChildTerminated => {
                self.failures += 1;
                self.kinds.insert(report.reason.kind().to_owned());
            }
            TreeEventKind::Life(LifecycleChange::Restarting { .. }) => self.restarts += 1,
            _ => {}
        }
    }

    async fn end(mut self) -> anyhow::Result<()> {
        let healed = self.heal().await;
        self.print_events()?;
        self.narrator.chapter("The supervision trees at the end")?;
        self.print_trees().await?;

        self.narrator.chapter("The scores")?;
        let mut lines = Vec::new();
        for (player, expected) in PLAYERS.into_iter().zip(self.won.iter().copied()) {
            let mut found = Vec::new();
            for node in self.cluster.scorers() {
                found.push(points(node, player).await?);
            }
            lines.push(ScoreLine { player, expected, found });
        }
        self.narrator.scores(&lines)?;

        if self.cluster.has_dedicated_node(DemoRole::Rooms)
            && self.cluster.has_dedicated_node(DemoRole::Scores)
        {
            super::duel::play(&mut self.cluster, self.narrator).await?;
        }

        let total: u32 = lines.iter().map(|line| line.expected).sum();
        let scores_right = total == ROUNDS && lines.iter().all(ScoreLine::is_right);
        let verdict = DemoResult {
            healed: healed && self.every_fault_was_seen(),
            scores_right,
            tokens: self.tokens.clone(),
            failures: self.failures,
            kinds: self.kinds.iter().cloned().collect(),
            restarts: self.restarts,
        };
        self.narrator.verdict(&verdict)?;

        self.cluster.stop().await?;
        ensure!(verdict.is_good(), "the demo failed: see its result");
        Ok(())
    }

    /// Returns true if each fault has caused a failure. Otherwise the demo proves nothing.
    fn every_fault_was_seen(&self) -> bool {
        let kinds = ["panic", "killed", "hung", "error", "meltdown"];
        let has_all_kinds = kinds.iter().all(|&kind| self.kinds.contains(kind));

        // `NodeGone` is an orderly stop, so it counts as a return and not as a failure.
        let has_all_failures = self.failures >= FAULTS.len() - 1;
        let stopped_nodes = u32::from(self.cluster.has_dedicated_node(DemoRole::Rooms));
        has_all_kinds && has_all_failures && self.returned == stopped_nodes
    }

    /// Waits until everything runs, on all nodes.
    async fn heal(&mut self) -> bool {
        for member in self.cluster.members() {
            let Ok(node) = member.node() else { return false };
            let mut events = node.events();
            let healthy = async {
                while !node.snapshot().await.is_healthy() {
                    // An event and a loss of events both call for a new check.
                    drop(events.recv().await);
                }
            };
            if tokio::time::timeout(TIMEOUT, healthy).await.is_err() {
                return false;
            }
        }
        true
    }
}

/// Repeats a call until there is a response: all requests of the game may be repeated.
async fn call_local<M: Send + 'static, R: Send + 'static>(
    handle: &Handle<M>,
    request: impl Fn(ractor::RpcReplyPort<R>) -> M,
) -> anyhow::Result<R> {
    let response = async {
        loop {
            match handle.call(&request).await {
                Ok(response) => return Ok(response),
                // The wait for the restart has timed out, or the actor ended during the request.
                Err(
                    ActorCallError::NoReply | ActorCallError::Unavailable(Availability::Restarting),
                ) => {}
                Err(error) => return Err(error),
            }
        }
    };
    Ok(tokio::time::timeout(TIMEOUT, response).await.context("no response in time")??)
}

/// Waits for the next incarnation of an actor.
async fn wait_restarted<M: Send + 'static>(handle: &Handle<M>, before: u64) -> anyhow::Result<()> {
    let restarted = tokio::time::timeout(TIMEOUT, handle.wait_restarted(before)).await;
    restarted
        .context("the actor did not restart in time")?
        .context("the actor will not restart")?;
    Ok(())
}

/// Kills an actor, and waits for its restart.
async fn kill<M: Send + 'static>(handle: &Handle<M>) -> anyhow::Result<()> {
    let before = handle.incarnation();
    handle.actor_ref().context("the actor is not running")?.kill();
    wait_restarted(handle, before).await
}

/// Kills a supervisor with its subtree, and waits for its restart.
async fn kill_supervisor(handle: &SupervisorHandle) -> anyhow::Result<()> {
    let before = handle.incarnation();
    handle.cell().context("the actor is not running")?.kill();
    let restarted = async {
        while handle.incarnation() == before || handle.presence() != Availability::Up {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, restarted).await.context("the actor did not restart in time")?;
    Ok(())
}

#[cfg(test)]
mod tests;
