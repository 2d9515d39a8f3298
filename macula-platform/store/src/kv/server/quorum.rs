//! Logs when a voter loses and regains its leader, and the cluster its majority.

use std::time::Duration;

use futures_util::future::join_all;
use macula_platform_raft::ConsensusNode;
use macula_platform_raft::types::MemberId;

use super::StoreServer;
use crate::kv::state::State;
use crate::kv::voters::{no_majority, status_of};

/// Interval at which the voter's state is read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Number of reads without a leader after which the loss is logged. An election takes less.
const LOST_AFTER: u32 = 8;

/// Number of further reads after which the other voters are counted again.
const RECOUNT_AFTER: u32 = 40;

/// Time limit for a voter's answer, after which the voter counts as silent.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that was logged last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LoggedLeaderState {
    /// No state was logged yet.
    Nothing,
    /// The voters have this leader.
    Leader(MemberId),
    /// The voters have no leader, though a majority answers.
    NoLeader,
    /// Less than a majority of the voters answers.
    NoMajority,
}

/// Logs changes, for as long as it is polled.
pub(in crate::kv) async fn watch(service: &StoreServer, member: &ConsensusNode<State>) {
    let mut logged = LoggedLeaderState::Nothing;
    let mut reads = 0_u32;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !member.is_in_group() {
            continue;
        }

        let state = if let Some(leader) = member.leader_in_contact() {
            reads = 0;
            LoggedLeaderState::Leader(leader)
        } else {
            reads += 1;
            let is_count_due =
                reads >= LOST_AFTER && (reads - LOST_AFTER).is_multiple_of(RECOUNT_AFTER);
            if !is_count_due {
                continue;
            }
            // A leader may have returned meanwhile, which the next read finds.
            match missing_majority(service, member).await {
                Some(reason) => {
                    if logged != LoggedLeaderState::NoMajority {
                        tracing::warn!(
                            why = reason,
                            "writes and linearizable reads fail until more voters respond; `macula raft status` lists the unreachable ones"
                        );
                    }
                    LoggedLeaderState::NoMajority
                }
                None if member.members().contains(&member.id()) => LoggedLeaderState::NoLeader,
                // The voter was removed, which the task `join` logs.
                None => LoggedLeaderState::Nothing,
            }
        };

        if state != logged {
            log_change(logged, state);
            logged = state;
        }
    }
}

fn log_change(before: LoggedLeaderState, now: LoggedLeaderState) {
    match (before, now) {
        (LoggedLeaderState::NoLeader, LoggedLeaderState::Leader(leader)) => {
            tracing::info!(%leader, "the voters have a leader again");
        }
        (LoggedLeaderState::NoMajority, LoggedLeaderState::Leader(leader)) => {
            tracing::info!(%leader, "a majority of the voters responds again, and there is a leader");
        }
        (_, LoggedLeaderState::Leader(leader)) => {
            tracing::info!(%leader, "the voters have elected a leader");
        }
        (_, LoggedLeaderState::NoLeader) => {
            tracing::warn!(
                "the voters have no leader: writes and linearizable reads wait for an election"
            );
        }
        (_, LoggedLeaderState::Nothing | LoggedLeaderState::NoMajority) => {}
    }
}

/// Returns a message if the voters that answer are no majority.
async fn missing_majority(service: &StoreServer, member: &ConsensusNode<State>) -> Option<String> {
    let voters = member.members().voters;
    let probes = voters.iter().map(|voter| async move {
        let Ok(node) = voter.node() else { return false };
        let status = || status_of(&*service.0.call, node, STATUS_TIMEOUT);
        *voter == member.id() || status().await.is_some_and(|status| status.member == *voter)
    });
    let responding = join_all(probes).await.into_iter().filter(|responds| *responds).count();
    no_majority(responding, voters.len())
}
