//! Reports to the audit of the node: changes of the cluster, snapshots, purges, restores, and requested resignations.

use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

use macula_core::audit::{ChangeRecorder, RequestOrigin, RequestedChange};
use macula_core::identity::NodeId;
use macula_core::wire::decode;

use crate::kv::command::{Command, KvCommandResult, Txn, TxnOp};
use crate::kv::limits::RESTORING;
use crate::kv::wire::{ClusterChange, KvErrorResponse, KvRequest, KvResponse, RawNodeId};

/// Returns the name of the election whose leader a transaction asks to resign.
pub(crate) type ResignationReader = fn(&Txn) -> Option<String>;

/// Connection to the audit. Without one, nothing is reported.
#[derive(Debug, Default)]
pub(super) struct ChangeReporter(OnceLock<(Arc<dyn ChangeRecorder>, ResignationReader)>);

/// Change that a request asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AuditedRequest {
    action: &'static str,
    name: String,
}

fn id(node: RawNodeId) -> String {
    node.node().map_or_else(|invalid| invalid.to_string(), |node| node.to_string())
}

fn begins_restore(op: &TxnOp) -> bool {
    matches!(op, TxnOp::Put { key, .. } if key == RESTORING)
}

impl AuditedRequest {
    fn of(change: &ClusterChange) -> Self {
        let (action, name) = match change {
            ClusterChange::AddLearner(node) => ("raft_add_learner", id(*node)),
            ClusterChange::AddVoter(node) => ("raft_add_voter", id(*node)),
            ClusterChange::Remove(node) => ("raft_remove", id(*node)),
            ClusterChange::Replace { old, new } => {
                ("raft_replace", format!("{} by {}", id(*old), id(*new)))
            }
            ClusterChange::Transfer(node) => ("raft_transfer", id(*node)),
            ClusterChange::Forced(change) => {
                let Self { action, name } = Self::of(change);
                (action, format!("{name}, forced"))
            }
        };
        Self { action, name }
    }
}

impl ChangeReporter {
    /// Connects the audit. Only the first call has an effect.
    pub(super) fn connect(&self, audit: Arc<dyn ChangeRecorder>, resignation: ResignationReader) {
        drop(self.0.set((audit, resignation)));
    }

    /// Returns the change that a request asks for. `None` for requests that concern only data.
    pub(in crate::kv) fn change(&self, request: &KvRequest) -> Option<AuditedRequest> {
        let (_, resignation) = self.0.get()?;
        match request {
            KvRequest::Change(change) => Some(AuditedRequest::of(change)),
            KvRequest::Snapshot => {
                Some(AuditedRequest { action: "raft_snapshot", name: String::new() })
            }
            KvRequest::Purge => Some(AuditedRequest { action: "raft_purge", name: String::new() }),
            KvRequest::Apply(apply) => match apply.command() {
                Command::Txn(txn) if txn.then.iter().chain(&txn.otherwise).any(begins_restore) => {
                    Some(AuditedRequest { action: "kv_restore", name: RESTORING.to_owned() })
                }
                Command::Txn(txn) => {
                    resignation(txn).map(|name| AuditedRequest { action: "election_resign", name })
                }
                _ => None,
            },
            _ => None,
        }
    }

    /// Reports a change with its outcome, unless another voter has to decide.
    pub(in crate::kv) fn report(
        &self,
        from: NodeId,
        change: AuditedRequest,
        response: &KvResponse,
    ) {
        if let (Some((audit, _)), Some(outcome)) = (self.0.get(), outcome(response)) {
            let AuditedRequest { action, name } = change;
            let origin = RequestOrigin::Node(from);
            audit.record(RequestedChange { origin, action, name, refusal: outcome.err() });
        }
    }
}

/// Returns whether a change was made, or the reason why not. `None` if the voter has not decided.
fn outcome(response: &KvResponse) -> Option<Result<(), String>> {
    let declined = match response {
        KvResponse::Applied(result) => match decode(result) {
            Ok(KvCommandResult::Done { held: true, .. }) => return Some(Ok(())),
            Ok(KvCommandResult::Refused(rejection)) => return Some(Err(rejection.to_string())),
            _ => return Some(Err("another node was faster".to_owned())),
        },
        KvResponse::Declined(declined) => declined,
        _ => return Some(Ok(())),
    };
    Some(Err(match declined {
        KvErrorResponse::NotLeader(_)
        | KvErrorResponse::Unavailable(_)
        | KvErrorResponse::OtherGroup(_)
        // Voters that join at the same time ask again until it is their turn.
        | KvErrorResponse::Changing => return None,
        KvErrorResponse::NoChange(failure) => failure.clone().into(),
        KvErrorResponse::Busy(reason) | KvErrorResponse::Forbidden(reason) => reason.clone(),
        KvErrorResponse::RateLimited { .. } => "the node exceeds its rate limit".to_owned(),
        KvErrorResponse::Refused(rejection) => rejection.to_string(),
        KvErrorResponse::Unknown { reason, .. } => format!("unknown outcome: {reason}"),
    }))
}

#[cfg(test)]
mod tests {
    use macula_platform_storage::harness::node;

    use super::{
        AuditedRequest, ClusterChange, KvCommandResult, KvErrorResponse, KvResponse, outcome,
    };
    use crate::kv::command::KvRejection;
    use crate::kv::wire;

    #[test]
    fn change_during_another_one_is_no_refusal() {
        let declined = |reason| outcome(&KvResponse::Declined(reason));
        assert_eq!(declined(KvErrorResponse::Changing), None);
        let refused = KvErrorResponse::incomplete("is not a voter");
        assert_eq!(declined(refused), Some(Err("is not a voter".to_owned())));
    }

    #[test]
    fn failed_change_is_recorded_with_its_reason() {
        let applied = |result: KvCommandResult| KvResponse::Applied(wire::write(&result).unwrap());
        let declined = KvResponse::Declined;
        let outdated = KvCommandResult::Done { held: false, found: Vec::new(), revision: 1 };
        let unknown = KvErrorResponse::Unknown { reason: "lost".to_owned(), leader: None };
        for (response, reason) in [
            (applied(KvCommandResult::Refused(KvRejection::NoKey)), "the key is empty"),
            (applied(outdated), "another node was faster"),
            (declined(KvErrorResponse::Busy("busy".to_owned())), "busy"),
            (
                declined(KvErrorResponse::RateLimited { retry_after_ms: 1 }),
                "the node exceeds its rate limit",
            ),
            (declined(KvRejection::NoKey.into()), "the key is empty"),
            (declined(unknown), "unknown outcome: lost"),
        ] {
            assert_eq!(outcome(&response), Some(Err(reason.to_owned())));
        }
    }

    #[test]
    fn forced_change_is_recorded_as_forced() {
        let forced = ClusterChange::Forced(Box::new(ClusterChange::AddLearner(node(1).into())));
        let name = format!("{}, forced", node(1));
        assert_eq!(
            AuditedRequest::of(&forced),
            AuditedRequest { action: "raft_add_learner", name }
        );
    }
}
