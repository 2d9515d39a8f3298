//! Rights of callers to keys, to the leases of other nodes, and to changes of the cluster.
//!
//! The voter that executes a request checks them. The replicated state does not, so voters of all
//! releases apply each log entry in the same way.

use macula_core::identity::NodeId;
use macula_core::network::{Caller, OPERATOR, ReservedOperation, VOTER};
use macula_platform_raft::ConsensusNode;

use crate::kv::command::{Command, KvRejection, LeaseId, TxnOp};
use crate::kv::limits::{CLAIMS, ENTITIES, PLACEMENT};
use crate::kv::state::{LeaseOwner, State, after_prefix};
use crate::kv::wire::{ClusterChange, KvErrorResponse, KvRequest, RawNodeId};

/// Name for changes of the cluster in access rules.
const CHANGE_CLUSTER: &str = "macula.raft.change";

/// Name for changes of elections and leases of other nodes in access rules.
pub(super) const CHANGE_LEASE: &str = "macula.lease.change";

/// Operation by which a node that is no voter adds itself as one.
pub(crate) const JOIN_CLUSTER: ReservedOperation<'static> =
    ReservedOperation { name: CHANGE_CLUSTER, roles: &[OPERATOR, VOTER], is_exempt: false };

/// Checks whether a caller may use all keys of a request.
pub(super) fn check_keys(caller: &Caller, request: &KvRequest) -> Result<(), KvErrorResponse> {
    if !caller.has_part_rules() {
        return Ok(());
    }
    match request {
        KvRequest::Get { key, .. } => check_key(caller, key),
        // The response has no key, but the revision at which a watch begins.
        KvRequest::Range { from, to: None, max: 0, .. } => check_prefix(caller, from),
        KvRequest::Range { from, to, .. } => {
            check_prefix(caller, common_prefix(from, to.as_deref()))
        }
        KvRequest::Events { prefix, .. } => check_prefix(caller, prefix),
        KvRequest::Leases { query, .. } if query.with_keys => check_prefix(caller, &[]),
        KvRequest::Apply(apply) => check_command_keys(caller, apply.command()),
        // The requests that these contain are checked one by one.
        KvRequest::Writes { .. }
        | KvRequest::Reads { .. }
        | KvRequest::Forward { .. }
        | KvRequest::Forwarded(_)
        | KvRequest::KeepAlive(_)
        | KvRequest::Leases { .. }
        | KvRequest::Status
        | KvRequest::Report
        | KvRequest::Change(_)
        | KvRequest::Snapshot => Ok(()),
    }
}

/// Checks whether a caller may use a key.
pub(super) fn check_key(caller: &Caller, key: &[u8]) -> Result<(), KvErrorResponse> {
    if !caller.has_part_rules() {
        return Ok(());
    }
    caller.check_part(&access_name(key)).map_err(KvErrorResponse::Forbidden)
}

/// Checks that the caller may use all keys that begin with a prefix.
fn check_prefix(caller: &Caller, prefix: &[u8]) -> Result<(), KvErrorResponse> {
    caller.check_part(&access_pattern(prefix)).map_err(KvErrorResponse::Forbidden)
}

/// Checks whether a caller may use all keys of a command.
pub(super) fn check_command_keys(
    caller: &Caller,
    command: &Command,
) -> Result<(), KvErrorResponse> {
    match command {
        Command::Txn(txn) => {
            let conditions = txn.conditions.iter().map(|condition| &condition.key);
            let ops = txn.then.iter().chain(&txn.otherwise).map(TxnOp::key);
            // Callers of entities read the placement. Only a node with the right to their data may own them.
            if caller.has_part_rules()
                && ops.clone().any(|key| key.starts_with(PLACEMENT.as_bytes()))
            {
                check_prefix(caller, ENTITIES.as_bytes())?;
            }
            conditions.chain(ops).try_for_each(|key| check_key(caller, key))
        }
        // The events of all keys are deleted.
        Command::Compact { .. } => check_prefix(caller, &[]),
        Command::Open | Command::Grant { .. } | Command::Revoke { .. } | Command::NoteLeft(_) => {
            Ok(())
        }
    }
}

/// Returns the name of a key in access rules.
#[doc(hidden)]
pub fn access_name(key: &[u8]) -> String {
    String::from_utf8_lossy(key).replace('/', ".")
}

/// Returns the pattern of all keys with a prefix in access rules. Patterns have whole segments, so the
/// pattern may match more keys.
#[doc(hidden)]
pub fn access_pattern(prefix: &[u8]) -> String {
    let is_separator = |byte: &u8| [b'/', b'.'].contains(byte);
    let end = prefix.iter().rposition(is_separator);
    match end.and_then(|end| prefix.get(..end)) {
        Some(above) => format!("{}.**", access_name(above)),
        None => "**".to_owned(),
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
    member.members().voters.iter().any(|voter| voter.node() == Ok(node))
}

/// Checks whether a caller may change the cluster. A node with the role `voter` may add itself.
pub(super) fn check_change(
    member: &ConsensusNode<State>,
    caller: &Caller,
    change: Option<&ClusterChange>,
) -> Result<(), KvErrorResponse> {
    let adds_itself = matches!(
        change, Some(ClusterChange::AddVoter(node)) if *node == RawNodeId::from(caller.node())
    );
    let roles: &[&str] = if adds_itself { JOIN_CLUSTER.roles } else { &[OPERATOR] };
    let is_exempt = votes(member, caller.node());
    let operation = ReservedOperation { name: CHANGE_CLUSTER, roles, is_exempt };
    caller.check_operation(operation).map_err(KvErrorResponse::Forbidden)
}

/// Checks whether a caller may end the leases that a command ends, or change the elections that it
/// changes. An election belongs to the node that has granted itself the lease of its key.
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
                    && key.starts_with(CLAIMS.as_bytes())
                {
                    check_lease(member, caller, *lease).await?;
                }
            }
            Ok(())
        }
        Command::Open | Command::Grant { .. } | Command::Compact { .. } | Command::NoteLeft(_) => {
            Ok(())
        }
    }
}

/// Checks whether a caller may end or renew a lease: its owner may, and so may operators and voters.
pub(super) async fn check_lease(
    member: &ConsensusNode<State>,
    caller: &Caller,
    lease: LeaseId,
) -> Result<(), KvErrorResponse> {
    // A client knows only leases that were committed. This member may not have applied them yet.
    if member.state().lease_owner(lease) == LeaseOwner::NotGranted {
        member.read_index().await?;
    }
    let owner = member.state().lease_owner(lease);
    let is_own = match owner {
        // The command has no effect on a lease that has ended.
        LeaseOwner::Ended | LeaseOwner::Unrecorded => true,
        // Another node may be granted this lease before the command is applied.
        LeaseOwner::NotGranted => return Err(KvRejection::NoLease(lease).into()),
        LeaseOwner::Node(owner) => owner == RawNodeId::from(caller.node()),
        LeaseOwner::EarlierCluster => false,
    };
    if is_own {
        return Ok(());
    }
    caller.check_operation(lease_change(member, caller)).map_err(KvErrorResponse::Forbidden)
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
    use super::{access_name, access_pattern, common_prefix};
    use crate::kv::state::after_prefix;
    use proptest::prelude::*;

    #[test]
    fn keys_and_prefixes_have_names_for_access_rules() {
        assert_eq!(access_name(b"app/users/ada"), "app.users.ada");
        for (prefix, expected) in [
            ("", "**"),
            ("app", "**"),
            ("app/", "app.**"),
            ("app/us", "app.**"),
            ("app/users/", "app.users.**"),
            ("app.users/a", "app.users.**"),
        ] {
            assert_eq!(access_pattern(prefix.as_bytes()), expected, "{prefix}");
        }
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
