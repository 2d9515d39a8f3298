//! Commands in the Raft log.

use std::borrow::Borrow;

use bytes::{BufMut as _, Bytes};
use macula_core::identity::NodeId;
use macula_platform_raft::types;
use serde::{Deserialize, Serialize};

use super::purges::PurgeStep;
use crate::kv::command::{Command, KvSessionRequest, SessionHeader};
use crate::kv::wire::{LeaseUse, RawNodeId};

/// Size of the big-endian length before each command of a shared entry, in bytes.
const LENGTH_LEN: usize = 2;

/// Maximum size of a command in a shared entry, in bytes.
pub(in crate::kv) const SHARED_COMMAND_LEN_MAX: usize = u16::MAX as usize;

/// Returns one entry for several encoded commands. Needs the feature `kv-shared-entries` on all members.
pub(in crate::kv) fn shared_entry(commands: &[impl AsRef<[u8]>]) -> Bytes {
    let commands = commands.iter().map(AsRef::as_ref);
    let len: usize = commands.clone().map(|command| LENGTH_LEN + command.len()).sum();
    let mut entry = Vec::with_capacity(types::Command::EXTENDED.len() + len);
    entry.put_slice(types::Command::EXTENDED);
    for command in commands {
        debug_assert!(command.len() <= SHARED_COMMAND_LEN_MAX, "the length has only 16 bits");
        entry.put_uint(command.len() as u64, LENGTH_LEN);
        entry.put_slice(command);
    }
    entry.into()
}

/// Returns one shared entry with the commands of several ones, in their order.
pub(in crate::kv) fn merged_entry<'a>(entries: impl Iterator<Item = &'a Bytes>) -> Bytes {
    let prefix = types::Command::EXTENDED;
    let commands = entries.filter_map(|entry| entry.strip_prefix(prefix));
    Vec::from_iter(std::iter::once(prefix).chain(commands)).concat().into()
}

/// Returns the commands of a shared entry; `None` for any other entry.
pub(super) fn shared_commands(entry: &[u8]) -> Option<impl Iterator<Item = &[u8]> + Clone> {
    let mut rest = entry.strip_prefix(types::Command::EXTENDED)?;
    let commands = std::iter::from_fn(move || {
        let (len, after) = rest.split_first_chunk()?;
        rest = after;
        Some(rest.split_off(..usize::from(u16::from_be_bytes(*len))))
    });

    let is_complete = commands.clone().all(|command| command.is_some());
    is_complete.then(|| commands.flatten())
}

/// Returns the entry for an encoded transaction whose result has no earlier values. So those have no limit, and a lease takes
/// more keys of the placement. Needs the feature `kv-large-commits` on all members.
pub(in crate::kv) fn large_entry(command: &[u8]) -> Bytes {
    [types::Command::EXTENDED_V2, command].concat().into()
}

/// Returns the command of a [`large_entry`]; `None` for any other entry.
pub(super) fn large_command(entry: &[u8]) -> Option<&[u8]> {
    entry.strip_prefix(types::Command::EXTENDED_V2)
}

/// Command of a log entry, with the node that has sent it.
///
/// Early builds of 0.1.0 write entries without the node, and ignore it when they read them. So the node must
/// not have any effect on the result of a command: voters of both releases apply the same entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::kv) struct LoggedCommand<C = Command> {
    session: u128,
    opened: u64,
    serial: u64,
    done_below: u64,
    command: C,
    /// Set only for commands whose effect has an owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node: Option<RawNodeId>,
    /// True if the granted lease ends with its last key. Release 0.1.0 ignores this, so no result depends on it either.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::kv) is_for_key: bool,
    /// True if the granted lease is for reserved keys. No result depends on it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::kv) is_private: bool,
    /// Step of a purge. No result depends on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::kv) purge: Option<PurgeStep>,
    /// True if the client needs none of the values that its transaction finds. Releases up to 0.3.0 ignore this, so only
    /// those values in the result depend on it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::kv) is_blind: bool,
}

impl LoggedCommand {
    pub(in crate::kv) fn new(request: KvSessionRequest, node: NodeId, lease: LeaseUse) -> Self {
        Self::with_header(SessionHeader::of(&request), request.command, node, lease)
    }
}

impl<C: Borrow<Command>> LoggedCommand<C> {
    pub(in crate::kv) fn with_header(
        header: SessionHeader,
        command: C,
        node: NodeId,
        lease: LeaseUse,
    ) -> Self {
        let SessionHeader { session, opened, serial, done_below } = header;
        let node = matches!(command.borrow(), Command::Grant { .. }).then(|| node.into());
        let is_for_key = lease == LeaseUse::Key;
        let is_private = lease == LeaseUse::Subsystem;
        Self {
            session,
            opened,
            serial,
            done_below,
            command,
            node,
            is_for_key,
            is_private,
            purge: None,
            is_blind: false,
        }
    }
}

impl From<LoggedCommand> for (KvSessionRequest, Option<RawNodeId>) {
    fn from(logged: LoggedCommand) -> Self {
        let LoggedCommand { session, opened, serial, done_below, command, node, .. } = logged;
        (KvSessionRequest { session, opened, serial, done_below, command }, node)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use macula_core::identity::Keypair;
    use macula_core::wire::decode;
    use macula_platform_raft::ReplicatedState as _;
    use serde::Deserialize;

    use super::LoggedCommand;
    use crate::kv::command::{Command, KvCommandResult, KvSessionRequest, LeaseId, NO_SESSION};
    use crate::kv::state::{LeaseOwner, State};
    use crate::kv::wire::{LeaseUse, write};

    fn grant() -> KvSessionRequest {
        let command = Command::Grant { ttl_ms: 1_000 };
        KvSessionRequest { session: NO_SESSION, opened: 0, serial: 0, done_below: 0, command }
    }

    /// Lease as release 546fc10 stores it.
    #[derive(Deserialize)]
    struct OlderLease {
        ttl_ms: u64,
        keys: BTreeSet<Bytes>,
    }

    /// The chunks of a snapshot that release 546fc10 reads.
    #[derive(Deserialize)]
    enum OlderChunk {
        Head { index: u64 },
        Leases(Vec<(LeaseId, OlderLease)>),
    }

    #[test]
    fn older_voters_apply_entries_and_read_snapshots_with_owners() {
        let node = Keypair::from_seed([1; 32]).node_id();
        let entry = write(&LoggedCommand::new(grant(), node, LeaseUse::Subsystem)).unwrap();
        // That release decodes an entry as this type.
        let older: KvSessionRequest = decode(&entry).unwrap();
        assert_eq!(older, grant());
        let (mut new, mut old) = (State::default(), State::default());
        let results = [new.apply(1, &entry), old.apply(1, &write(&older).unwrap())];
        for result in &results {
            assert_eq!(decode(result), Ok(KvCommandResult::Granted(1)));
        }
        assert_eq!(new.lease_owner(1), LeaseOwner::Node(node.into()));
        assert_eq!(old.lease_owner(1), LeaseOwner::Unrecorded);
        let chunks: Vec<Bytes> = new.chunks().collect();
        let mut leases = Vec::new();
        for chunk in &chunks {
            match decode(chunk).unwrap() {
                OlderChunk::Head { index } => assert_eq!(index, 1),
                OlderChunk::Leases(found) => leases.extend(found),
            }
        }
        assert!(
            leases
                .iter()
                .all(|(id, lease)| { (*id, lease.ttl_ms) == (1, 1_000) && lease.keys.is_empty() })
        );
        assert_eq!(leases.len(), 1);
        assert_eq!(State::restore(&mut chunks.into_iter()), Ok(new));
        // A snapshot without owners is read too.
        let chunks: Vec<Bytes> = old.chunks().collect();
        assert_eq!(State::restore(&mut chunks.into_iter()), Ok(old));
    }

    #[test]
    fn command_results_do_not_depend_on_sender() {
        let mut states = [State::default(), State::default()];
        let [one, other] = [1, 2].map(|seed| Keypair::from_seed([seed; 32]).node_id());
        let revoke = KvSessionRequest { command: Command::Revoke { lease: 1 }, ..grant() };
        for (index, (request, node)) in (1..).zip([(grant(), one), (revoke, other)]) {
            let entry =
                write(&LoggedCommand::new(request.clone(), node, LeaseUse::Program)).unwrap();
            let [new, old] = &mut states;
            assert_eq!(new.apply(index, &entry), old.apply(index, &write(&request).unwrap()));
        }
        assert_eq!(states[0], states[1]);
        assert_eq!(
            (states[0].lease_owner(1), states[0].lease_owner(3)),
            (LeaseOwner::Ended, LeaseOwner::NotGranted)
        );
    }
}
