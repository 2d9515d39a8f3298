//! Replicated state machine: applies log entries, and begins clusters.

use bytes::Bytes;
use imbl::{OrdSet, Vector};
use macula_core::wire::decode;
use macula_platform_raft::ReplicatedState;
use macula_platform_raft::bootstrap::Beginning;

use super::applying::OnResult;
use super::log_entry::{LoggedCommand, shared_commands};
use super::results::{StoredResult, TxnOutcome, encode};
use super::{Lease, State, snapshot};
use crate::kv::command::KvRejection;
use crate::kv::compact_put::CompactPut;
use crate::kv::limits::PAGE_LEN_MAX;
use crate::kv::wire::KvResponse;

/// Maximum number of skipped ranges. The events before an older one are deleted.
const SKIPPED_MAX: usize = 1_024;

impl State {
    /// Applies the command of an entry that has only one.
    fn apply_single(&mut self, index: u64, command: &[u8], on_result: OnResult<'_>) {
        self.index = index + self.offset;
        let logged: LoggedCommand = match decode(command) {
            Ok(logged) => logged,
            Err(error) => return on_result(&KvRejection::Unreadable(error.to_string()).into()),
        };

        let LoggedCommand { is_for_key, is_private, .. } = logged;
        let (request, node) = logged.into();
        self.command(&request, node, on_result);

        // The id of a lease is the position of its grant.
        if (is_for_key || is_private)
            && let Some(lease) = self.leases.get_mut(&self.index)
        {
            lease.is_for_key = is_for_key;
            lease.is_private = is_private;
        }
    }

    /// Applies the next command of a shared entry.
    fn apply_shared(&mut self, index: u64, command: &[u8], on_result: OnResult<'_>) {
        self.offset += 1;
        let Some(put) = CompactPut::decode(command) else {
            return self.apply_single(index, command, on_result);
        };
        self.index = index + self.offset;
        self.compact_put(put, on_result);
    }

    /// Adds a placeholder for the leases that this state may lack.
    fn add_unknown_lease(&mut self, at: Beginning) {
        if let Some(ttl_ms) = at.unknown_ttl_ms {
            self.unknown = at.index;
            self.leases.insert(at.index, Lease::new(ttl_ms, OrdSet::new(), None));
        }
    }
}

impl ReplicatedState for State {
    /// Returns an encoded result. For a shared entry, that is a list of responses with at most the size of a page.
    fn apply(&mut self, index: u64, entry: &Bytes) -> Bytes {
        let Some(commands) = shared_commands(entry) else {
            let mut encoded = Bytes::new();
            self.apply_single(index, entry, &mut |result| encoded = result.encode());
            return encoded;
        };

        let mut responses = Vec::with_capacity(commands.len());
        let mut left = PAGE_LEN_MAX;
        for command in commands {
            let is_compact = CompactPut::decode(command).is_some();
            self.apply_shared(index, command, &mut |result| {
                responses.push(match result {
                    StoredResult::Txn(TxnOutcome::Done { revision, .. }, _) if is_compact => {
                        KvResponse::Put(*revision)
                    }
                    // The client sends this command again alone, and gets the stored result.
                    _ if result.len() > left => KvResponse::Deferred,
                    _ => {
                        left -= result.len();
                        KvResponse::Applied(result.encode())
                    }
                });
            });
        }
        encode(&responses)
    }

    fn apply_unanswered(&mut self, index: u64, entry: &Bytes) {
        match shared_commands(entry) {
            Some(commands) => {
                commands.iter().for_each(|command| self.apply_shared(index, command, &mut |_| {}));
            }
            None => self.apply_single(index, entry, &mut |_| {}),
        }
    }

    fn index_offset(&self) -> u64 {
        self.offset
    }

    fn skip_to(&mut self, index: u64) {
        self.index = index + self.offset;
        // Each leader begins with an empty entry. Membership changes are counted too, which is
        // harmless: leases then last longer.
        self.leaders += 1;
    }

    fn begin(&mut self, at: Beginning) {
        self.origin = if self.index == 0 { at.index } else { 0 };

        // A watch with a later revision of an earlier cluster reports a gap.
        self.index = at.index;
        self.revision = at.index;
        self.compacted = at.index;
        self.events = Vector::new();
        self.events_len = 0;

        // The checkpoint of a lease may be older than its last acknowledged keep-alive.
        self.leaders += 1;
        self.offset = 0;
        self.unknown = 0;
        self.skipped = Vector::new();
        self.add_unknown_lease(at);
    }

    fn resume(&mut self, at: Beginning) {
        self.skipped.push_back((self.index, at.index));
        self.index = at.index;
        self.revision = at.index;
        self.offset = 0;

        if self.skipped.len() > SKIPPED_MAX
            && let Some((_, end)) = self.skipped.pop_front()
        {
            self.forget_events_to(end);
        }

        self.add_unknown_lease(at);
    }

    fn len_hint(&self) -> u64 {
        self.len + self.events_len + self.sessions.len()
    }

    fn snapshot_len_hint(&self) -> u64 {
        // Revisions and lengths of each element, and the names of its fields in the earlier form.
        let overhead_len = if self.has_shared_entries() { 32 } else { 96 };
        self.len_hint()
            + overhead_len * (self.items.count() + self.events.len() + self.leases.len()) as u64
    }

    fn chunks(&self) -> Box<dyn Iterator<Item = Bytes> + Send + '_> {
        Box::new(snapshot::write(self))
    }

    fn restore(chunks: &mut dyn Iterator<Item = Bytes>) -> Result<Self, String> {
        snapshot::read(chunks).map_err(|error| error.to_string())
    }
}
