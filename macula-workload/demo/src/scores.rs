//! Scores: counters that three nodes increment concurrently, whatever fails between them.
//!
//! A player's key has two kinds of counters. One is the points. The others store up to which round
//! each scoreboard has counted, so that a repeated report is counted once. Both change atomically.
//! A scoreboard responds once a majority of the nodes has its count. No node stores the scores on
//! disk, so the loss of one node must not lose any.

use std::time::Duration;

use anyhow::Context as _;
use macula_core::path::InvalidId;
use macula_workload::Node;
use macula_workload::crdt::types::{OrMap, PnCounter};
use macula_workload::crdt::{
    ConsistencyLevel, Crdts, DeltaBuilder, Error, ReplicatedKey, UpdateFailure,
};
use macula_workload::remote::{RemoteHandle, ReplyTo};
use macula_workload::supervision::Worker;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde::{Deserialize, Serialize};

use super::cluster::TIMEOUT;
use super::game::waiting_mailbox;

/// Name of a scoreboard.
pub(super) const NAME: &str = "workload/scoreboard";

/// The bucket of all scores.
const BUCKET: &str = "scores";

/// The counter of a player's points.
const POINTS: &[u8] = b"points";

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Counters of a player.
type PlayerCounters = OrMap<PnCounter>;

/// A player's score.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Score {
    pub(super) points: i64,
    /// Last round that the responding scoreboard has counted.
    pub(super) round: u32,
}

/// A player has won a round.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Win {
    pub(super) player: String,
    pub(super) round: u32,
}

/// A scoreboard, from another node.
pub(super) type RemoteScoreboard = RemoteHandle<Win, Score>;

/// Returns the value of a player's counter.
fn count_of(counters: &PlayerCounters, name: &[u8]) -> i64 {
    let value = counters.get(name).map_or(0, PnCounter::value);
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn key_of(crdts: &Crdts, player: &str) -> ReplicatedKey<PlayerCounters, ()> {
    crdts.key_in(BUCKET, &format!("{BUCKET}/{player}"))
}

/// Reads the points of a player from all reachable nodes.
pub(super) async fn points(node: &Node, player: &str) -> anyhow::Result<i64> {
    let key = key_of(node.crdt(), player).with_level(ConsistencyLevel::All).timeout(TIMEOUT);
    Ok(key.read(|counters| count_of(counters, POINTS)).await?)
}

/// Actor that counts the reported wins.
struct Scoreboard;

struct ReportWin(Win, ReplyTo<Score>);

struct Board {
    crdts: Crdts,
    /// Name of the counter of the rounds that this scoreboard has counted.
    rounds: Vec<u8>,
}

impl Actor for Scoreboard {
    type Msg = ReportWin;
    type State = Board;
    type Arguments = Board;

    async fn pre_start(
        &self,
        _myself: ActorRef<ReportWin>,
        board: Board,
    ) -> Result<Board, ActorProcessingErr> {
        Ok(board)
    }

    async fn handle(
        &self,
        _myself: ActorRef<ReportWin>,
        ReportWin(win, reply): ReportWin,
        board: &mut Board,
    ) -> Result<(), ActorProcessingErr> {
        let score = loop {
            match board.count(&win).await {
                Ok(score) => break score,
                // The win is already counted. The loop continues until enough other nodes have it.
                Err(
                    Error::Failed(
                        UpdateFailure::NotReached { .. } | UpdateFailure::MembersUnknown { .. },
                    )
                    | Error::NoAnswer,
                ) => {}
                Err(error) => return Err(error.into()),
            }
        };
        // A caller that misses the response repeats its request.
        drop(reply.send(score));
        Ok(())
    }
}

impl Board {
    /// Counts a win, unless it was counted.
    async fn count(&self, win: &Win) -> Result<Score, Error> {
        let key = key_of(&self.crdts, &win.player).with_level(ConsistencyLevel::Majority);
        // Only other nodes may have the counts of an earlier incarnation of this node.
        key.read(|_counters| ()).await?;

        let round = win.round;
        let rounds = self.rounds.clone();
        // An empty update also waits until a majority has the earlier changes.
        key.update(move |counters, write| {
            let counted = count_of(counters, &rounds);
            let mut changes = DeltaBuilder::of(counters);
            if let Ok(more) = u64::try_from(i64::from(round) - counted)
                && more > 0
            {
                changes.make(|counters| {
                    counters.update(POINTS, write, |points, write| points.increment(1, write))
                })?;
                changes.make(|counters| {
                    counters.update(&*rounds, write, |last, write| last.increment(more, write))
                })?;
            }
            Ok(changes.finish())
        })
        .await?;

        let points = key
            .with_level(ConsistencyLevel::Local)
            .read(|counters| count_of(counters, POINTS))
            .await?;
        Ok(Score { points, round })
    }
}

/// Starts a scoreboard on each node, once the node is connected to all `count` replicas.
pub(super) async fn open<'a>(
    nodes: impl Iterator<Item = &'a Node> + Clone,
    count: usize,
) -> anyhow::Result<()> {
    for node in nodes.clone() {
        node.crdt().open(BUCKET).await?;
    }

    for node in nodes {
        let connected = async {
            while !is_connected(node, count).await? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(TIMEOUT, connected)
            .await
            .context("the scoreboards did not connect in time")??;

        let handle = node.spawn(worker(node)?).await.context("cannot start the scoreboard")?;
        node.register(NAME, &handle, ReportWin).scoped()?.keep();
    }
    Ok(())
}

async fn is_connected(node: &Node, count: usize) -> anyhow::Result<bool> {
    let stats = node.crdt().stats(BUCKET).await?;
    Ok(stats.members >= count && stats.in_touch + 1 >= count)
}

fn worker(node: &Node) -> Result<Worker<Scoreboard>, InvalidId> {
    let crdts = node.crdt().clone();
    let rounds = format!("round/{}", node.id()).into_bytes();
    let make = move || (Scoreboard, Board { crdts: crdts.clone(), rounds: rounds.clone() });
    Ok(Worker::new("scoreboard", make)?.mailbox(waiting_mailbox()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn scoreboard_counts_a_repeated_win_once() {
        let node = Node::start().await.unwrap();
        node.crdt().open(BUCKET).await.unwrap();
        while !*node.mesh().membership().is_known().borrow() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let board = Board { crdts: node.crdt().clone(), rounds: b"round".to_vec() };
        for (round, points) in [(1, 1), (1, 1), (3, 2), (1, 2)] {
            let win = Win { player: "ada".to_owned(), round };
            assert_eq!(board.count(&win).await.unwrap(), Score { points, round });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn scoreboard_fails_at_a_win_that_it_can_never_count() {
        let node = Node::start().await.unwrap();
        let handle = node.spawn(worker(&node).unwrap()).await.unwrap();
        node.register(NAME, &handle, ReportWin).scoped().unwrap().keep();

        // The name is too long for a key.
        let win = Win { player: "a".repeat(5_000), round: 1 };
        node.named::<Win, Score>(NAME).call(&win).await.unwrap_err();
        let restarted = tokio::time::timeout(TIMEOUT, handle.wait_restarted(1)).await;
        assert!(restarted.unwrap().is_some());
    }
}
