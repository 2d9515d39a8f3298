//! Rights of callers to keys, to the leases of other nodes, and to changes of the cluster.
//!
//! The voter that executes a request checks them. The replicated state does not, so voters of all
//! releases apply each log entry in the same way.

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{
    Caller, GuardedData, JOIN_CLUSTER, OPERATOR, PartPath, ReservedOperation,
};
use macula_platform_raft::ConsensusNode;

use crate::kv::claims::is_member_of;
use crate::kv::command::{Command, Compare, KvRejection, LeaseId, Txn, TxnCondition, TxnOp};
use crate::kv::limits::{ENTITIES, ENTITY_STORE, PLACEMENT, RESTORING};
use crate::kv::reserved_keys::{KeyUse, KeyUsers, RESERVED, access_name, entities_of, row_of};
use crate::kv::state::{LeaseOwner, State, after_prefix};
use crate::kv::wire::{ClusterChange, KvErrorResponse, KvRequest, RawNodeId};

/// Name for changes of elections and leases of other nodes in access rules.
pub(super) const CHANGE_LEASE: &str = "macula.lease.change";

/// Name of the entities in access rules.
const ENTITY_SERVICE: &str = "macula.entity";

/// Name of the keys of all entities in access rules.
const ENTITY_KEYS: &str = "macula.kv.macula.entities";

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
            let begins_after = from > ENTITIES && !from.starts_with(ENTITIES.as_bytes());
            if begins_after || to.as_ref().is_some_and(|to| to <= ENTITIES) {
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
        | KvRequest::Snapshot => Ok(()),
    }
}

/// Checks whether a caller may read keys. A caller that `votes` has the data of all entities anyway.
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
    let has_entities = match path {
        PartPath::One(key) => row_of(key).is_some_and(|row| row.readers == KeyUsers::Hosts),
        PartPath::Prefix(_) => path.meets(ENTITIES),
    };
    if has_entities { check_entities(caller, path, KeyUse::Read, votes) } else { Ok(()) }
}

/// Checks keys against the rules for the entities to which they belong.
fn check_entities(
    caller: &Caller,
    path: PartPath<'_>,
    usage: KeyUse,
    votes: &dyn Fn() -> bool,
) -> Result<(), String> {
    let rights = caller.rights().filter(|rights| rights.has_rules_for(ENTITY_SERVICE) && !votes());
    let Some(rights) = rights else { return Ok(()) };
    let part = entities_of(path, usage);
    let checked = rights.check_guarded(GuardedData {
        service: ENTITY_SERVICE,
        part: &part,
        name: ENTITY_KEYS,
    });
    checked.map_err(|denial| format!("{denial}; the rules for entities also protect their keys"))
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
            // Each operation returns the earlier value.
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
    let Some(row) = row_of(op.key()).filter(|_| !matches!(op, TxnOp::Get(_))) else {
        return Ok(());
    };
    let (key, is_voter) = (op.key(), || votes(member, caller.node()));
    let (is_put, is_restoring) =
        (matches!(op, TxnOp::Put { .. }), || member.state().item(RESTORING.as_bytes()).is_some());
    match row.writers {
        // The leader checks the lease.
        KeyUsers::Members | KeyUsers::LeaseOwner => Ok(()),
        KeyUsers::NamedNode if key.ends_with(format!("/{}", caller.node()).as_bytes()) => Ok(()),
        KeyUsers::NamedNode => caller.check_operation(lease_change(member, caller)),
        KeyUsers::Restorers => check_read(caller, ALL, &is_voter),
        KeyUsers::Nobody if is_restoring() => check_read(caller, ALL, &is_voter),
        KeyUsers::Nobody if is_put => {
            let reason =
                format!("keys below {RESERVED:?} are reserved for Macula: use another prefix");
            Err(caller.deny(&format!("macula.kv.{}", access_name(key)), &reason))
        }
        KeyUsers::Operators | KeyUsers::Nobody => {
            caller.check_operation(cluster_change(member, caller))
        }
        KeyUsers::Hosts => {
            // Hosts name their fences, and a forced deletion has its mark.
            let is_guarded = || {
                txn.conditions
                    .iter()
                    .any(|condition| condition.key.starts_with(ENTITIES.as_bytes()))
            };
            if !key.starts_with(ENTITIES.as_bytes()) {
                caller.check_path(PartPath::Prefix(ENTITIES.as_bytes()))?;
            } else if !is_put && !is_guarded() && !is_restoring() {
                caller.check_operation(cluster_change(member, caller))?;
            }
            let is_new = is_put && member.state().item(key).is_none();
            let usage = if is_new { KeyUse::Create } else { KeyUse::Change };
            check_entities(
                caller,
                PartPath::One(kind_of_first_host(txn, op).unwrap_or(key)),
                usage,
                &is_voter,
            )
        }
    }
}

/// Returns a key of the kind for which an operation chooses the store of the entities, unless a host has done so.
fn kind_of_first_host<'a>(txn: &'a Txn, op: &TxnOp) -> Option<&'a Bytes> {
    let absent = TxnCondition { key: ENTITY_STORE.into(), holds: Compare::Absent };
    let chooses = matches!(op, TxnOp::Put { key, lease: None, .. } if key == ENTITY_STORE)
        && txn.conditions.contains(&absent)
        && !txn.otherwise.contains(op);
    let last = &txn.conditions.last()?.key;
    (chooses && last.starts_with(PLACEMENT.as_bytes())).then_some(last)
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
    let (is_new, is_reserved) = (!lease.keys.contains(key), row_of(key).is_some());
    let first_reserved = lease.keys.get_next(RESERVED.as_bytes());
    if is_new
        && (is_reserved
            || lease.is_private
            || first_reserved.is_some_and(|key| row_of(key).is_some()))
    {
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
