//! Requests about the voters of the cluster.

use std::time::Duration;

use macula_platform::consensus::Consensus;
use macula_platform::kv::{Kv, VoterHealth};
use macula_platform::raft::types::MemberId;
use serde_json::{Value, json};

use super::super::context::NodeContext;
use super::super::request::{RequestFailure, node_of};

/// Time limit for finding the voters that do not respond: a second for a leader that is gone, and then one for
/// all voters.
const HEALTH_WITHIN: Duration = Duration::from_secs(3);

/// Returns the number of voters, and those that do not respond. `None` if no voter is found.
pub(super) async fn voters(kv: &Kv) -> Option<Value> {
    let health = tokio::time::timeout(HEALTH_WITHIN, async { kv.operator().health().await });
    let VoterHealth { voters, lost } = health.await.ok()??;
    let responding = voters.saturating_sub(lost.len());
    let lost = lost.iter().map(|(voter, silent)| {
        json!({ "node": node(voter), "silent_s": silent.map(|silent| silent.as_secs()) })
    });
    Some(json!({
        "total": voters,
        "responding": responding,
        "required": voters / 2 + 1,
        "lost": lost.collect::<Vec<_>>(),
    }))
}

/// Returns the node id of a member, or the member id if it contains none.
fn node(member: &MemberId) -> String {
    member.node().map_or_else(|_none| member.to_string(), |node| node.to_string())
}

/// Returns the status of the cluster as one member or the leader sees it, with the state that each
/// member reports.
pub(super) async fn status(
    about: &NodeContext,
    of: Option<String>,
) -> Result<Value, RequestFailure> {
    let kv = &about.agreement.kv;
    let of = of.map(|of| node_of(&of)).transpose()?;
    let status = kv.operator().status(of).await?;
    let said = kv.operator().status_all(&status.members).await;
    let voters = &status.members.voters;
    let silent = said.iter().filter(|(of, said)| said.is_none() && voters.contains(of)).count();
    // A member that is in no group yet knows of no voter.
    let has_majority =
        (!voters.is_empty()).then(|| voters.len().saturating_sub(silent) > voters.len() / 2);
    // Without a majority there is no leader, whichever node led last.
    let leader = status.leader.filter(|_last| has_majority != Some(false));
    let all = |members: &std::collections::BTreeSet<MemberId>, role: &str| {
        let told = |of: &MemberId| {
            let said = said.get(of).and_then(Option::as_ref);
            json!({
                "node": node(of),
                "life": of.life(),
                "role": role,
                "version": of.node().ok().and_then(|node| about.mesh.membership().version_of(node)).as_deref(),
                "leads": leader == Some(*of),
                "answers": said.is_some(),
                "in_touch": said.map(|said| said.is_in_touch),
                "last_term": said.and_then(|said| said.last_term),
                "last_index": said.and_then(|said| said.last_index),
                "applied": said.map(|said| said.applied),
            })
        };
        members.iter().map(told).collect::<Vec<_>>()
    };
    let voters = all(&status.members.voters, "voter");
    let members = [voters, all(&status.members.learners, "learner")].concat();
    let others = status.strangers.iter().map(|stranger| {
        let other = stranger.node().map_or_else(|_none| "?".to_owned(), |node| node.to_string());
        json!({ "node": other, "group": stranger.group.to_string() })
    });
    Ok(json!({
        "member": node(&status.member),
        "group": status.group.map(|group| group.to_string()),
        "leader": leader.as_ref().map(node),
        "term": status.term,
        "last_term": status.last_term,
        "last_index": status.last_index,
        "applied": status.applied,
        "revision": status.revision,
        "snapshot": status.snapshot,
        "in_touch": status.is_in_touch,
        "silent_voters": silent,
        "has_majority": has_majority,
        "changing": status.members.is_changing,
        "members": members,
        "other_groups": others.collect::<Vec<_>>(),
    }))
}

/// Operation of an operator on the Raft cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClusterOperation {
    AddVoter(String),
    AddLearner(String),
    Remove(String),
    Replace(String, String),
    Transfer(String),
    Snapshot(Option<String>),
}

/// Carries out an operation, and returns the status afterwards.
pub(super) async fn operate(
    about: &NodeContext,
    deed: ClusterOperation,
    is_forced: bool,
) -> Result<Value, RequestFailure> {
    let Consensus { kv, node: own, .. } = &about.agreement;
    let operator = if is_forced { kv.operator().force() } else { kv.operator() };
    match deed {
        ClusterOperation::AddVoter(node) => operator.add_voter(node_of(&node)?).await?,
        ClusterOperation::AddLearner(node) => operator.add_learner(node_of(&node)?).await?,
        ClusterOperation::Remove(node) => operator.remove(node_of(&node)?).await?,
        ClusterOperation::Replace(old, new) => {
            operator.replace(node_of(&old)?, node_of(&new)?).await?;
        }
        ClusterOperation::Transfer(node) => operator.transfer(node_of(&node)?).await?,
        ClusterOperation::Snapshot(node) => {
            let node = node.map(|node| node_of(&node)).transpose()?;
            operator.snapshot(node).await?;
            return status(about, Some(node.unwrap_or(*own).to_string())).await;
        }
    }
    status(about, None).await
}

/// Rebuilds this node's member from the others, and returns the status afterwards.
pub(super) async fn rebuild(about: &NodeContext) -> Result<Value, RequestFailure> {
    let agreement = &about.agreement;
    agreement.rebuild().await.map_err(RequestFailure::failed)?;
    status(about, Some(agreement.node.to_string())).await
}

/// Continues with this node's voter alone, and returns the status afterwards. Without `confirmed`
/// returns only the state that the voter would continue with.
pub(super) async fn recover(about: &NodeContext, confirmed: bool) -> Result<Value, RequestFailure> {
    let agreement = &about.agreement;
    if confirmed {
        agreement.recover().await.map_err(RequestFailure::failed)?;
        return status(about, Some(agreement.node.to_string())).await;
    }
    let found = agreement.recovery().await.map_err(RequestFailure::failed)?;
    let voters = found.voters.iter().map(
        |(voter, answers)| json!({ "node": node(voter), "life": voter.life(), "answers": answers }),
    );
    let heard_ago_ms =
        found.heard_ago.map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX));
    Ok(json!({
        "group": found.group.map(|group| group.to_string()),
        "last_index": found.last_index,
        "last_term": found.last_term,
        "applied": found.applied,
        "heard_leader_ago_ms": heard_ago_ms,
        "voters": voters.collect::<Vec<_>>(),
    }))
}
