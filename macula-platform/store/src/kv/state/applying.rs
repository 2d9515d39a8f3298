//! Changes of the state: log entries, their commands, and the beginnings of clusters.

use std::collections::BTreeMap;

use bytes::Bytes;
use imbl::{OrdSet, Vector};
use macula_core::wire::decode;
use macula_platform_raft::ReplicatedState;
use macula_platform_raft::bootstrap::Beginning;

use super::item::{ItemView, StoredItem};
use super::log_entry::{LoggedCommand, large_command, shared_commands};
use super::results::{FoundValues, StoredResult, TxnOutcome, encode};
use super::sessions::DuplicateCheck;
use super::{Lease, State, StoredCheckpoint, snapshot};
use crate::kv::command::{
    Command, Compare, KvCommandResult, KvRejection, KvSessionRequest, LeaseCheckpoint, LeaseId,
    SessionHeader, Txn, TxnCondition, TxnOp,
};
use crate::kv::compact_put::CompactPut;
use crate::kv::limits::{
    ALL_LEN_MAX, CLAIMS, EVENTS_LEN_MAX, EVENTS_MAX, FOUND_LEN_MAX, HOST_LEASE_KEYS_MAX,
    LEASE_KEYS_MAX, LEASES_MAX, PAGE_LEN_MAX, PLACEMENT, TXN_LEN_MAX,
};
use crate::kv::sliced;
use crate::kv::validate::{self, size};
use crate::kv::wire::{KvResponse, RawNodeId};

/// Name of the store's size in errors.
const ALL_LEN: &str = "bytes of keys and values";

/// Maximum number of skipped ranges. The events before an older one are deleted.
const SKIPPED_MAX: usize = 1_024;

/// Maximum size of an entry whose keys a follower compares with the watches, in bytes. Decoding a longer entry twice
/// would cost more than its commit notice.
const EXAMINED_LEN_MAX: usize = 4 << 10;

/// Receiver of the result of a command.
type OnResult<'a> = &'a mut dyn FnMut(&StoredResult);

impl ReplicatedState for State {
    /// Returns an encoded result. For a shared entry, that is a list of responses with at most the size of a page.
    fn apply(&mut self, index: u64, entry: &Bytes) -> Bytes {
        let result = sliced::within(entry, || self.apply_answered(index, entry));
        self.wake_waiters();
        result
    }

    fn apply_unanswered(&mut self, index: u64, entry: &Bytes) {
        sliced::within(entry, || match shared_commands(entry) {
            Some(commands) => {
                commands.for_each(|command| self.apply_shared(index, command, &mut |_| {}));
            }
            None => self.apply_single(index, entry, &mut |_| {}),
        });
        self.wake_waiters();
    }

    /// Returns true if an entry may change a watched key.
    fn is_awaited(&self, entry: &Bytes) -> bool {
        if !self.has_watches() {
            return false;
        }
        if entry.len() > EXAMINED_LEN_MAX {
            return true;
        }

        sliced::within(entry, || match shared_commands(entry) {
            Some(mut commands) => commands.any(|command| self.may_change_watched_key(command)),
            None => self.may_change_watched_key(entry),
        })
    }

    fn index_offset(&self) -> u64 {
        self.offset
    }

    fn skip_to(&mut self, index: u64) {
        self.index = index + self.offset;
        // Each leader begins with an empty entry. Membership changes are counted too, which is
        // harmless: leases then last longer.
        self.leaders += 1;
        self.wake_all_waiters();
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

impl State {
    /// Returns true if an encoded command that is not applied yet may change a watched key.
    fn may_change_watched_key(&self, command: &[u8]) -> bool {
        if let Some(put) = CompactPut::decode(command) {
            return self.is_watched(put.key);
        }

        match decode(command).map(|request: KvSessionRequest| request.command) {
            Ok(Command::Txn(txn)) => {
                let mut ops = txn.then.iter().chain(&txn.otherwise);
                ops.any(|op| !matches!(op, TxnOp::Get(_)) && self.is_watched(op.key()))
            }
            // Entries in flight may still add keys to the lease. A large entry has another form.
            Ok(Command::Revoke { .. }) | Err(_) => true,
            Ok(
                Command::Open
                | Command::Grant { .. }
                | Command::Compact { .. }
                | Command::NoteLeft(_),
            ) => false,
        }
    }

    /// Applies an entry, and encodes its result.
    fn apply_answered(&mut self, index: u64, entry: &[u8]) -> Bytes {
        let Some(commands) = shared_commands(entry) else {
            let mut encoded = Bytes::new();
            self.apply_single(index, entry, &mut |result| encoded = result.encode());
            return encoded;
        };

        let mut responses = Vec::with_capacity(commands.clone().count());
        let mut left = PAGE_LEN_MAX;
        for command in commands {
            let is_compact = CompactPut::decode(command).is_some();
            self.apply_shared(index, command, &mut |result| {
                responses.push(match result {
                    StoredResult::Txn(TxnOutcome::Done { revision, .. }, _) if is_compact => {
                        KvResponse::Put(*revision)
                    }
                    // The response has none of the values that count for the length.
                    StoredResult::Blind { .. } => KvResponse::Applied(result.encode()),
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

    /// Applies the command of an entry that has only one.
    fn apply_single(&mut self, index: u64, command: &[u8], on_result: OnResult<'_>) {
        self.index = index + self.offset;
        let large = large_command(command);
        let logged: LoggedCommand = match decode(large.unwrap_or(command)) {
            Ok(logged) => logged,
            Err(error) => return on_result(&KvRejection::Unreadable(error.to_string()).into()),
        };

        if let Some(step) = logged.purge {
            self.purges.apply(self.index, step);
        }

        let LoggedCommand { is_for_key, is_private, .. } = logged;
        let values = match large {
            Some(_) => FoundValues::Ignored,
            None if logged.is_blind => FoundValues::Counted,
            None => FoundValues::Returned,
        };
        let (request, node) = logged.into();
        self.command(&request, node, values, on_result);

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

    /// Returns the result of a command that was applied before, if it is still stored.
    pub(in crate::kv) fn stored_result(
        &self,
        header: SessionHeader,
        command: &Command,
    ) -> Option<Bytes> {
        match self.sessions.check_duplicate(header, *command == Command::Open) {
            DuplicateCheck::Applied(result) => Some(result.encode()),
            DuplicateCheck::Fresh | DuplicateCheck::Forgotten => None,
        }
    }

    /// Applies a command that `node` has sent, at the current position.
    fn command(
        &mut self,
        request: &KvSessionRequest,
        node: Option<RawNodeId>,
        values: FoundValues,
        on_result: OnResult<'_>,
    ) {
        let index = self.index;
        let opens = request.command == Command::Open;
        self.once(SessionHeader::of(request), opens, on_result, |state| {
            let result = match &request.command {
                Command::Txn(txn) => return state.txn(txn, values),
                Command::Open => KvCommandResult::Opened { at: index },
                Command::Grant { ttl_ms } => state.grant(index, *ttl_ms, node)?,
                Command::Revoke { lease } => state.revoke(*lease)?,
                Command::Compact { revision } => state.compact(*revision)?,
                Command::NoteLeft(left) => state.apply_checkpoint(left),
            };
            Ok(result.into())
        });
    }

    /// Applies a put at the current position.
    fn compact_put(
        &mut self,
        CompactPut { header, key, value }: CompactPut<'_>,
        on_result: OnResult<'_>,
    ) {
        self.once(header, false, on_result, |state| {
            let growth = || size((key.len() + value.len()).saturating_sub(state.items.len_of(key)));
            state.check_growth(growth, ALL_LEN_MAX, ALL_LEN)?;
            state.put(key, value, None);
            state.forget_events();
            Ok(StoredResult::done(true, Vec::new(), state.revision))
        });
    }

    /// Runs a command, unless it was applied before. Then it has the same result.
    fn once(
        &mut self,
        header: SessionHeader,
        opens: bool,
        on_result: OnResult<'_>,
        run: impl FnOnce(&mut Self) -> Result<StoredResult, KvRejection>,
    ) {
        match self.sessions.check_duplicate(header, opens) {
            DuplicateCheck::Applied(result) => on_result(result),
            DuplicateCheck::Forgotten => on_result(&KvRejection::Forgotten.into()),
            DuplicateCheck::Fresh => {
                let result = run(self).unwrap_or_else(Into::into);
                on_result(&result);
                self.sessions.record(self.index, header, result);
            }
        }
    }

    fn txn(&mut self, txn: &Txn, values: FoundValues) -> Result<StoredResult, KvRejection> {
        let Txn { conditions, then, otherwise } = txn;
        validate::txn(txn)?;
        let held = conditions.iter().all(|condition| self.holds(condition));
        let ops = if held { then } else { otherwise };
        let is_large = values == FoundValues::Ignored;
        if !is_large {
            self.check_found_len(ops)?;
        }
        self.check(ops, is_large)?;

        // Nothing fails from here on, so the transaction is atomic.
        let found = ops.iter().map(|op| match op {
            TxnOp::Get(key) => self.items.get(key),
            TxnOp::Put { key, value, lease } => self.put(key, value, *lease),
            TxnOp::Delete(key) => self.change(StoredItem::deletion(key, self.index)),
        });
        let found = found.collect();

        self.forget_events();
        Ok(match values {
            FoundValues::Returned => StoredResult::done(held, found, self.revision),
            FoundValues::Counted => StoredResult::blind(held, found, self.revision),
            FoundValues::Ignored => StoredResult::done(held, Vec::new(), self.revision),
        })
    }

    fn holds(&self, TxnCondition { key, holds }: &TxnCondition) -> bool {
        let item = self.items.view(key);
        match holds {
            Compare::Exists => item.is_some(),
            Compare::Absent => item.is_none(),
            Compare::ModifiedAt(revision) => item.is_some_and(|item| item.modified == *revision),
            Compare::CreatedAt(revision) => item.is_some_and(|item| item.created == *revision),
            Compare::Is(value) => item.is_some_and(|item| item.value == *value),
        }
    }

    /// Checks the size of the values that operations find.
    pub(in crate::kv) fn check_found_len(&self, ops: &[TxnOp]) -> Result<(), KvRejection> {
        // Keys with packed values alone cannot reach the limit.
        if ops.iter().any(|op| self.items.has_long_value(op.key())) {
            let found = ops.iter().map(|op| self.items.len_of(op.key()));
            validate::check_len("answer", found.sum(), FOUND_LEN_MAX)?;
        }
        Ok(())
    }

    /// Checks the other limits for the operations of a transaction, which may be that of a large entry.
    fn check(&self, ops: &[TxnOp], is_large: bool) -> Result<(), KvRejection> {
        for op in ops.iter().filter(|op| op.key().starts_with(CLAIMS.as_bytes())) {
            validate::claim(op, self.items.view(op.key()).and_then(|item| item.lease))?;
        }
        self.check_leases(ops, is_large)?;
        self.check_growth(|| self.growth(ops), ALL_LEN_MAX, ALL_LEN)
    }

    /// Checks that a command does not add to a store that is beyond `max` bytes then.
    pub(super) fn check_growth(
        &self,
        growth: impl FnOnce() -> u64,
        max: u64,
        what: &str,
    ) -> Result<(), KvRejection> {
        // `growth` looks up each key. That is needless while even the longest transaction fits.
        if self.len + size(TXN_LEN_MAX) <= max {
            return Ok(());
        }

        let growth = growth();
        let len = self.len.saturating_add(growth);
        if growth > 0 && len > max {
            return Err(KvRejection::Full { what: what.to_owned(), len, max });
        }
        Ok(())
    }

    /// Returns the number of bytes that operations add to the store.
    pub(in crate::kv) fn growth(&self, ops: &[TxnOp]) -> u64 {
        // The last operation on a key counts.
        let after = ops.iter().filter_map(|op| match op {
            TxnOp::Get(_) => None,
            TxnOp::Put { key, value, .. } => Some((key, size(key.len() + value.len()))),
            TxnOp::Delete(key) => Some((key, 0)),
        });
        let after: BTreeMap<&Bytes, u64> = after.collect();
        let before: u64 = after.keys().map(|key| size(self.items.len_of(key))).sum();
        after.values().sum::<u64>().saturating_sub(before)
    }

    /// Checks that the leases of all puts exist and have capacity for their keys.
    pub(in crate::kv) fn check_leases(
        &self,
        ops: &[TxnOp],
        is_large: bool,
    ) -> Result<(), KvRejection> {
        let mut more: BTreeMap<LeaseId, usize> = BTreeMap::new();
        for op in ops {
            let TxnOp::Put { key, lease: Some(id), .. } = op else { continue };
            let lease = self.leases.get(id).ok_or(KvRejection::NoLease(*id))?;
            let more = more.entry(*id).or_default();
            *more += usize::from(!lease.keys.contains(key));
            let len = lease.keys.len() + *more;

            let is_of_host = is_large && key.starts_with(PLACEMENT.as_bytes());
            let max = if is_of_host { HOST_LEASE_KEYS_MAX } else { LEASE_KEYS_MAX };
            if *more > 0 && len > max {
                let what = format!("keys of lease {id}");
                return Err(KvRejection::Full { what, len: size(len), max: size(max) });
            }
        }
        Ok(())
    }

    /// Sets the value of a key, and returns its earlier version.
    fn put(&mut self, key: &[u8], value: &[u8], lease: Option<LeaseId>) -> Option<StoredItem> {
        let modified = self.index;
        let before = self.items.view(key);
        let created = before.map_or(modified, |item| item.created);
        let version = before.map_or(1, |item| item.version + 1);
        self.change(StoredItem::new(key, ItemView { value, created, modified, version, lease }))
    }

    /// Stores or deletes a key, and updates its lease, the sizes and the events. Returns its earlier version.
    fn change(&mut self, item: StoredItem) -> Option<StoredItem> {
        let before = self.items.apply(&item);
        let view = item.view();
        let is_deletion = view.version == 0;
        if before.is_none() && is_deletion {
            return None;
        }

        let old_lease = before.as_ref().and_then(|before| before.view().lease);
        let new_lease = view.lease;
        if old_lease != new_lease {
            self.update_lease_keys(old_lease, |keys| drop(keys.remove(item.key())));
            self.update_lease_keys(new_lease, |keys| {
                drop(keys.insert(Bytes::copy_from_slice(item.key())));
            });
        }

        let len = size(item.key().len() + view.value.len());
        self.len = self.len.saturating_sub(size(before.as_ref().map_or(0, StoredItem::len)));
        if !is_deletion {
            self.len += len;
        }

        self.revision = self.index;
        self.events_len += len;
        self.events.push_back(item);
        before
    }

    fn update_lease_keys(
        &mut self,
        lease: Option<LeaseId>,
        change: impl FnOnce(&mut OrdSet<Bytes>),
    ) {
        if let Some(lease) = lease.and_then(|lease| self.leases.get_mut(&lease)) {
            change(&mut lease.keys);
            lease.is_unused = lease.is_for_key && lease.keys.is_empty();
        }
    }

    /// Deletes the oldest events if there are too many, all of a revision together.
    fn forget_events(&mut self) {
        while self.events.len() > EVENTS_MAX || self.events_len > EVENTS_LEN_MAX {
            let Some(oldest) = self.events.front().map(StoredItem::revision) else { break };
            self.forget_events_to(oldest);
        }
    }

    fn forget_events_to(&mut self, revision: u64) {
        while let Some(event) = self.events.front().filter(|event| event.revision() <= revision) {
            self.events_len = self.events_len.saturating_sub(size(event.len()));
            self.events.pop_front();
        }
        self.compacted = self.compacted.max(revision);
    }

    fn grant(
        &mut self,
        index: u64,
        ttl_ms: u64,
        owner: Option<RawNodeId>,
    ) -> Result<KvCommandResult, KvRejection> {
        validate::ttl(ttl_ms)?;
        if self.leases.len() >= LEASES_MAX {
            let what = "leases".to_owned();
            let max = size(LEASES_MAX);
            return Err(KvRejection::Full { what, len: max + 1, max });
        }

        self.leases.insert(index, Lease::new(ttl_ms, OrdSet::new(), owner));
        Ok(KvCommandResult::Granted(index))
    }

    fn apply_checkpoint(&mut self, left: &LeaseCheckpoint) -> KvCommandResult {
        let leaders = self.leaders;
        let number = left.number;
        for (lease, left_ms) in &left.leases {
            let Some(lease) = self.leases.get_mut(lease) else { continue };
            // A leader proposes its checkpoints concurrently, so the log may have them out of order.
            let is_newer =
                lease.left.is_none_or(|before| (before.leaders, before.number) < (leaders, number));
            if is_newer {
                lease.left = Some(StoredCheckpoint { left_ms: *left_ms, leaders, number });
            }
        }
        KvCommandResult::Noted
    }

    fn revoke(&mut self, lease: LeaseId) -> Result<KvCommandResult, KvRejection> {
        let Lease { keys, .. } = self.leases.remove(&lease).ok_or(KvRejection::NoLease(lease))?;
        for key in &keys {
            self.change(StoredItem::deletion(key, self.index));
        }
        self.forget_events();
        Ok(KvCommandResult::Revoked(size(keys.len())))
    }

    fn compact(&mut self, revision: u64) -> Result<KvCommandResult, KvRejection> {
        self.check_revision(revision)?;
        self.forget_events_to(revision);
        Ok(KvCommandResult::Compacted(revision))
    }
}

#[cfg(test)]
mod tests {
    use super::{KvRejection, LEASES_MAX, State, size};

    #[test]
    fn state_grants_no_lease_beyond_its_limit() {
        let (mut state, max) = (State::default(), size(LEASES_MAX));
        assert!((1..=max).all(|index| state.grant(index, 1_000, None).is_ok()));
        let full = KvRejection::Full { what: "leases".to_owned(), len: max + 1, max };
        assert_eq!(state.grant(max + 1, 1_000, None), Err(full));
    }
}
