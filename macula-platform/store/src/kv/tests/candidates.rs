//! Candidates of an election whose requests the store refuses.

use std::sync::Arc;

use macula_platform_raft::harness::until;
use parking_lot::Mutex;

use super::scripted::{ScriptedReply, declined, denied};
use crate::election::tests::world::{NAME, Nodes, TTL, options};
use crate::kv::command::{Command, KvRejection, LeaseId, TxnOp};
use crate::kv::limits::CLAIMS;
use crate::kv::wire::KvRequest;

/// Returns the lease with which a request puts a key.
fn put_lease(ask: &KvRequest) -> Option<LeaseId> {
    let KvRequest::Apply(apply) = ask else { return None };
    let Command::Txn(txn) = apply.command() else { return None };
    let TxnOp::Put { lease, .. } = txn.then.first()? else { return None };
    *lease
}

const fn renewed_lease(ask: &KvRequest) -> Option<LeaseId> {
    if let KvRequest::KeepAlive(lease) = ask { Some(*lease) } else { None }
}

/// Replaces the leader's response to the first request with a lease. Returns the leases of all such requests.
async fn reply_to_first(
    nodes: &Nodes,
    lease_of: fn(&KvRequest) -> Option<LeaseId>,
    mut reply: ScriptedReply,
) -> Arc<Mutex<Vec<LeaseId>>> {
    let leases = Arc::new(Mutex::new(Vec::new()));
    let (recorded, leader) = (Arc::clone(&leases), nodes.world.leader().await);
    nodes.world.script(leader, move |ask| {
        let lease = lease_of(ask)?;
        recorded.lock().push(lease);
        reply.take()
    });
    leases
}

#[tokio::test(start_paused = true)]
async fn candidate_takes_new_lease_after_refused_claim() {
    let mut nodes = Nodes::new(1, None).await;
    let claims = reply_to_first(&nodes, put_lease, declined(KvRejection::NoLease(1))).await;
    let candidacy = nodes.boot(11).campaign(NAME, options()).unwrap();
    until(|| candidacy.leads().is_some()).await;
    let leases = claims.lock().clone();
    assert!(matches!(leases[..], [first, second] if first != second), "{leases:?}");
}

#[tokio::test(start_paused = true)]
async fn candidate_leads_with_key_that_its_failed_claim_has_created() {
    let mut nodes = Nodes::new(1, None).await;
    let kv = nodes.world.client_at(11, false);
    // The session is open before the claim, so the put below precedes the candidate's retry.
    kv.put("other", "1").await.unwrap();
    let claims = reply_to_first(&nodes, put_lease, denied()).await;
    let candidacy = nodes.boot(11).campaign(NAME, options()).unwrap();
    until(|| !claims.lock().is_empty()).await;
    let lease = claims.lock()[0];
    // The put has the effect of a committed claim whose response is lost.
    let created = kv.put(format!("{CLAIMS}{NAME}"), "").lease(lease).await.unwrap();
    until(|| candidacy.leads().is_some()).await;
    assert_eq!(candidacy.leads().map(|token| token.0), Some(created));
}

#[tokio::test(start_paused = true)]
async fn candidate_keeps_leadership_after_one_failed_renewal() {
    let mut nodes = Nodes::new(1, None).await;
    let renewals = reply_to_first(&nodes, renewed_lease, denied()).await;
    let candidacy = nodes.boot(11).campaign(NAME, options()).unwrap();
    until(|| !renewals.lock().is_empty()).await;
    let token = candidacy.leads().expect("the failed renewal has ended the leadership");
    tokio::time::sleep(TTL * 2).await;
    assert_eq!(candidacy.leads(), Some(token));
}
