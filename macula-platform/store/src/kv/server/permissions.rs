//! Rights of callers to keys, to the leases of other nodes, and to changes of the cluster.
//!
//! The voter that executes a request checks them. The replicated state does not, so voters of all
//! releases apply each log entry in the same way.

use macula_core::identity::NodeId;
use macula_core::network::{
    Caller, CallerRights, JOIN_CLUSTER, OPERATOR, PartPath, ReservedOperation,
};
use macula_platform_raft::ConsensusNode;

use crate::kv::claims::is_member_of;
use crate::kv::command::{Command, KvRejection, LeaseId, Txn, TxnOp};
use crate::kv::hosted_rows::{self, HOSTED_ROWS, KeyUse};
use crate::kv::limits::RESTORING;
use crate::kv::reserved_keys::{KeyUsers, RESERVED, access_name, row_of};
use crate::kv::state::{LeaseOwner, State, after_prefix};
use crate::kv::wire::{ClusterChange, KvErrorResponse, KvRequest, RawNodeId};

/// Name for changes of elections and leases of other nodes in access rules.
pub(super) const CHANGE_LEASE: &str = "macula.lease.change";

/// All keys.
const ALL: PartPath<'static> = PartPath::Prefix(&[]);

/// Checks whether a caller may use all keys of a request.
pub(super) fn check_keys(
    member: &ConsensusNode<State>,
    caller: &Caller,
    request: &KvRequest,
) -> Result<(), KvErrorResponse> {
    let read = |path| {
        check_read(caller, path, &|| votes(member, caller.node()))
            .map_err(KvErrorResponse::Forbidden)
    };
    match request {
        KvRequest::Get { key, .. } => read(PartPath::One(key)),
        // The response has no key, but the revision at which a watch begins.
        KvRequest::Range { from, to: None, max: 0, .. } => read(PartPath::Prefix(from)),
        KvRequest::Range { from, to, .. } => {
            let prefix = PartPath::Prefix(common_prefix(from, to.as_deref()));
            // The common prefix may cover rows that the range itself leaves out.
            if !hosted_rows::range_meets_rows(from, to.as_ref()) {
                return caller.check_path(prefix).map_err(KvErrorResponse::Forbidden);
            }
            read(prefix)
        }
        KvRequest::Events { prefix, .. } => read(PartPath::Prefix(prefix)),
        KvRequest::Leases { query, .. } if query.with_keys => read(ALL),
        KvRequest::Apply(apply) => check_command_keys(member, caller, apply.command()),
        // The requests that these contain are checked one by one.
        KvRequest::Writes { .. }
        | KvRequest::Reads { .. }
        | KvRequest::Forward { .. }
        | KvRequest::Forwarded(_)
        // These name no key.
        | KvRequest::KeepAlive(_)
        | KvRequest::Leases { .. }
        | KvRequest::Status
        | KvRequest::Report
        | KvRequest::Change(_)
        | KvRequest::Purge
        | KvRequest::Snapshot => Ok(()),
    }
}

/// Checks whether a caller may read keys. A caller that `votes` has all hosted rows anyway.
///
/// # Errors
///
/// The reason of the denial.
#[doc(hidden)]
pub fn check_read(
    caller: &Caller,
    path: PartPath<'_>,
    votes: &dyn Fn() -> bool,
) -> Result<(), String> {
    caller.check_path(path)?;
    let has_rows = match path {
        PartPath::One(key) => row_of(key).is_some_and(|row| row.readers == KeyUsers::Hosts),
        PartPath::Prefix(_) => path.meets(HOSTED_ROWS),
    };
    if has_rows { hosted_rows::check_access(caller, path, KeyUse::Read, votes) } else { Ok(()) }
}

/// Checks whether a caller may use all keys of a command.
pub(super) fn check_command_keys(
    member: &ConsensusNode<State>,
    caller: &Caller,
    command: &Command,
) -> Result<(), KvErrorResponse> {
    let read = |path| check_read(caller, path, &|| votes(member, caller.node()));
    let checked = match command {
        Command::Txn(txn) => {
            let mut ops = txn.then.iter().chain(&txn.otherwise);
            // Each operation returns the earlier value, so a write needs the right to read too.
            let mut keys = txn
                .conditions
                .iter()
                .map(|condition| &condition.key)
                .chain(ops.clone().map(TxnOp::key));
            keys.try_for_each(|key| read(PartPath::One(key)))
                .and_then(|()| ops.try_for_each(|op| check_reserved_write(member, caller, txn, op)))
        }
        // The events of all keys are deleted.
        Command::Compact { .. } => read(ALL),
        // These commands name no key. `check_command` checks the right to revoke a lease.
        Command::Open | Command::Grant { .. } | Command::Revoke { .. } | Command::NoteLeft(_) => {
            Ok(())
        }
    };
    checked.map_err(KvErrorResponse::Forbidden)
}

/// Checks an operation against the [table](crate::kv::reserved_keys).
fn check_reserved_write(
    member: &ConsensusNode<State>,
    caller: &Caller,
    txn: &Txn,
    op: &TxnOp,
) -> Result<(), String> {
    if matches!(op, TxnOp::Get(_)) {
        return Ok(());
    }
    let Some(row) = row_of(op.key()) else { return Ok(()) };

    let key = op.key();
    let is_voter = || votes(member, caller.node());
    let is_put = matches!(op, TxnOp::Put { .. });
    let is_restoring = || member.state().item(RESTORING.as_bytes()).is_some();

    match row.writers {
        // The leader checks the lease.
        KeyUsers::Members | KeyUsers::LeaseOwner => Ok(()),
        KeyUsers::NamedNode if key.ends_with(format!("/{}", caller.node()).as_bytes()) => Ok(()),
        KeyUsers::NamedNode => caller.check_operation(lease_change(member, caller)),
        KeyUsers::Restorers => check_read(caller, ALL, &is_voter),
        KeyUsers::Issuers if caller.rights().is_none_or(CallerRights::is_issuer) => Ok(()),
        // Any member can begin a restore, and could so give a token its uses back.
        KeyUsers::Issuers if is_restoring() => {
            caller.check_operation(cluster_change(member, caller))
        }
        KeyUsers::Nobody if is_restoring() => check_read(caller, ALL, &is_voter),
        KeyUsers::Issuers | KeyUsers::Nobody if is_put => {
            let reason =
                format!("keys below {RESERVED:?} are reserved for Macula: use another prefix");
            Err(caller.deny(&format!("macula.kv.{}", access_name(key)), &reason))
        }
        KeyUsers::Operators | KeyUsers::Issuers | KeyUsers::Nobody => {
            caller.check_operation(cluster_change(member, caller))
        }
        KeyUsers::Hosts => {
            if !hosted_rows::is_row(key) {
                // The placement decides who hosts the rows, so it needs the right to their keys.
                caller.check_path(PartPath::Prefix(HOSTED_ROWS.as_bytes()))?;
            } else if !is_put && !hosted_rows::is_guarded(txn) && !is_restoring() {
                // Hosts name their fences, and a forced deletion has its mark. Other deletions are for operators.
                caller.check_operation(cluster_change(member, caller))?;
            }

            // Only the rules need the search for the key, which each row of each commit would pay for.
            if !hosted_rows::has_access_rules(caller) {
                return Ok(());
            }
            let is_new = is_put && member.state().item(key).is_none();
            let usage = if is_new { KeyUse::Create } else { KeyUse::Change };
            let path = PartPath::One(hosted_rows::checked_key(txn, op));
            hosted_rows::check_access(caller, path, usage, &is_voter)
        }
    }
}

/// Returns a prefix of all keys from `from` on and before `to`.
fn common_prefix<'a>(from: &'a [u8], to: Option<&[u8]>) -> &'a [u8] {
    let Some(to) = to else { return &[] };
    let len = from.iter().zip(to).take_while(|(one, other)| one == other).count();
    // A range up to the end of a prefix has one more byte in common.
    let longer = from.get(..=len).filter(|longer| after_prefix(longer).as_deref() == Some(to));
    longer.or_else(|| from.get(..len)).unwrap_or_default()
}

/// Returns true if a node is a voter.
pub(super) fn votes(member: &ConsensusNode<State>, node: NodeId) -> bool {
    member.members().voters.iter().any(|voter| is_member_of(node, Some(*voter)))
}

/// Returns the operation by which a caller changes the cluster.
fn cluster_change(member: &ConsensusNode<State>, caller: &Caller) -> ReservedOperation<'static> {
    ReservedOperation {
        roles: &[OPERATOR],
        is_exempt: votes(member, caller.node()),
        ..JOIN_CLUSTER
    }
}

/// Checks whether a caller may change the cluster. A node with the role `voter` may add itself.
pub(super) fn check_change(
    member: &ConsensusNode<State>,
    caller: &Caller,
    change: Option<&ClusterChange>,
) -> Result<(), KvErrorResponse> {
    let mut operation = cluster_change(member, caller);
    if change == Some(&ClusterChange::AddVoter(caller.node().into())) {
        operation.roles = JOIN_CLUSTER.roles;
    }
    caller.check_operation(operation).map_err(KvErrorResponse::Forbidden)
}

/// Checks whether a caller may end the leases that a command ends, and put keys on those that it names.
pub(super) async fn check_command(
    member: &ConsensusNode<State>,
    caller: &Caller,
    command: &Command,
) -> Result<(), KvErrorResponse> {
    match command {
        Command::Revoke { lease } => check_lease(member, caller, *lease).await,
        Command::Txn(txn) => {
            for op in txn.then.iter().chain(&txn.otherwise) {
                if let TxnOp::Put { key, lease: Some(lease), .. } = op
                    && !is_own(member, caller, *lease).await?
                {
                    check_foreign_lease(member, caller, key, *lease)
                        .map_err(KvErrorResponse::Forbidden)?;
                }
            }
            Ok(())
        }
        Command::Open | Command::Grant { .. } | Command::Compact { .. } | Command::NoteLeft(_) => {
            Ok(())
        }
    }
}

/// Checks whether a caller may put a key on the lease of another node, which has a limited number of keys.
fn check_foreign_lease(
    member: &ConsensusNode<State>,
    caller: &Caller,
    key: &[u8],
    id: LeaseId,
) -> Result<(), String> {
    let Some(lease) = member.state().lease(id).cloned() else { return Ok(()) };
    let is_new = !lease.keys.contains(key);
    let is_reserved = row_of(key).is_some();

    // The keys are sorted, so if any is reserved, the first one from the prefix on is.
    let has_reserved =
        lease.keys.get_next(RESERVED.as_bytes()).is_some_and(|key| row_of(key).is_some());
    if is_new && (is_reserved || lease.is_private || has_reserved) {
        let reason = format!(
            "lease {id} is for the reserved keys of another node: grant a lease of this node"
        );
        return Err(caller.deny(CHANGE_LEASE, &reason));
    }

    let is_separated = || {
        let owner = lease.owner.and_then(|owner| owner.node().ok());
        caller
            .rights()
            .is_some_and(|rights| owner.is_none_or(|owner| rights.is_separated_from(owner)))
    };
    if is_reserved || (is_new && is_separated()) {
        caller.check_operation(lease_change(member, caller))?;
    }
    Ok(())
}

/// Checks whether a caller may end or renew a lease: its owner may, and so may operators and voters.
pub(super) async fn check_lease(
    member: &ConsensusNode<State>,
    caller: &Caller,
    lease: LeaseId,
) -> Result<(), KvErrorResponse> {
    if is_own(member, caller, lease).await? {
        return Ok(());
    }
    caller.check_operation(lease_change(member, caller)).map_err(KvErrorResponse::Forbidden)
}

/// Returns true unless a lease belongs to another node than the caller.
async fn is_own(
    member: &ConsensusNode<State>,
    caller: &Caller,
    lease: LeaseId,
) -> Result<bool, KvErrorResponse> {
    // A client knows only leases that were committed. This member may not have applied them yet.
    if member.state().lease_owner(lease) == LeaseOwner::NotGranted {
        member.read_index().await?;
    }

    let owner = member.state().lease_owner(lease);
    match owner {
        // The command has no effect on a lease that has ended.
        LeaseOwner::Ended | LeaseOwner::Unrecorded => Ok(true),
        // Another node may be granted this lease before the command is applied.
        LeaseOwner::NotGranted => Err(KvRejection::NoLease(lease).into()),
        LeaseOwner::Node(owner) => Ok(owner == RawNodeId::from(caller.node())),
        LeaseOwner::EarlierCluster => Ok(false),
    }
}

/// Returns the operation by which a caller ends or renews the lease of another node.
pub(super) fn lease_change(
    member: &ConsensusNode<State>,
    caller: &Caller,
) -> ReservedOperation<'static> {
    ReservedOperation {
        name: CHANGE_LEASE,
        roles: &[OPERATOR],
        is_exempt: votes(member, caller.node()),
    }
}

#[cfg(test)]
mod tests {
    use super::common_prefix;
    use crate::kv::state::after_prefix;
    use proptest::prelude::*;

    #[test]
    fn range_is_checked_by_the_common_prefix_of_its_keys() {
        let to = after_prefix(b"app/users/");
        // The second page of a prefix begins after the last key of the first one.
        assert_eq!(common_prefix(b"app/users/m\0", to.as_deref()), b"app/users/");
        assert_eq!(common_prefix(b"app/a", Some(b"app/b/c")), b"app/");
        assert_eq!(common_prefix(b"app/a", None), b"");
    }

    proptest! {
        /// No key of a range is outside of the prefix that is checked.
        #[test]
        fn checked_prefix_covers_all_keys_of_range(
            from in prop::collection::vec(0..4_u8, 0..6),
            to in prop::collection::vec(0..4_u8, 0..6),
            key in prop::collection::vec(0..4_u8, 0..8),
        ) {
            let map = |bytes: Vec<u8>| -> Vec<u8> {
                bytes.into_iter().map(|byte| if byte == 3 { u8::MAX } else { byte }).collect()
            };
            let (from, to, key) = (map(from), map(to), map(key));
            if (&from..&to).contains(&&key) {
                let prefix = common_prefix(&from, Some(&to));
                prop_assert!(key.starts_with(prefix), "{key:?} has not the prefix {prefix:?}");
            }
            if key >= from {
                prop_assert!(key.starts_with(common_prefix(&from, None)));
            }
        }
    }
}
