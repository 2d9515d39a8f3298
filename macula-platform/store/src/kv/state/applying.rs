//! Applies commands.

use std::collections::BTreeMap;

use bytes::Bytes;
use imbl::OrdSet;
use macula_platform_raft::wire;
use serde::Serialize;

use super::super::command::{
    Command, Compare, Event, KeyValue, KvCommandResult, KvRejection, KvSessionRequest,
    LeaseCheckpoint, LeaseId, Txn, TxnCondition, TxnOp,
};
use super::super::limits::{
    ALL_LEN_MAX, EVENTS_LEN_MAX, EVENTS_MAX, FOUND_LEN_MAX, LEASE_KEYS_MAX, LEASES_MAX, TXN_LEN_MAX,
};
use super::super::validate::{self, event_len, item_len, size};
use super::sessions::DuplicateCheck;
use super::{Lease, State, StoredCheckpoint};
use crate::kv::wire::RawNodeId;

pub(super) fn len_of(key: &Bytes, item: Option<&KeyValue>) -> u64 {
    size(item_len(key, item))
}

impl State {
    /// Returns the result of a command that was applied before, if it is still stored.
    pub(in crate::kv) fn stored_result(&self, request: &KvSessionRequest) -> Option<Bytes> {
        match self.sessions.check_duplicate(request) {
            DuplicateCheck::Applied(result) => Some(result),
            DuplicateCheck::Fresh | DuplicateCheck::Forgotten => None,
        }
    }

    /// Applies the command of an entry, which `node` has sent. A command that was applied before has the
    /// same result.
    pub(super) fn command(
        &mut self,
        index: u64,
        request: &KvSessionRequest,
        node: Option<RawNodeId>,
    ) -> Bytes {
        match self.sessions.check_duplicate(request) {
            DuplicateCheck::Applied(result) => return result,
            DuplicateCheck::Forgotten => {
                return encode(&KvCommandResult::Refused(KvRejection::Forgotten));
            }
            DuplicateCheck::Fresh => {}
        }
        let result = match &request.command {
            Command::Open => Ok(KvCommandResult::Opened { at: index }),
            Command::Txn(txn) => self.txn(index, txn),
            Command::Grant { ttl_ms } => self.grant(index, *ttl_ms, node),
            Command::Revoke { lease } => self.revoke(index, *lease),
            Command::Compact { revision } => self.compact(*revision),
            Command::NoteLeft(left) => Ok(self.apply_checkpoint(left)),
        };
        let result = encode(&result.unwrap_or_else(KvCommandResult::Refused));
        self.sessions.record(index, request, result.clone());
        result
    }

    fn txn(&mut self, index: u64, txn: &Txn) -> Result<KvCommandResult, KvRejection> {
        let Txn { conditions, then, otherwise } = txn;
        validate::txn(txn)?;
        let held = conditions.iter().all(|condition| self.holds(condition));
        let ops = if held { then } else { otherwise };
        self.check(ops)?;
        let found = ops.iter().map(|op| {
            let before = self.items.get(op.key()).cloned();
            match op {
                TxnOp::Get(_) => {}
                TxnOp::Put { key, value, lease } => {
                    let (created, version) =
                        before.as_ref().map_or((index, 0), |item| (item.created, item.version));
                    let (value, lease, version) = (value.clone(), *lease, version + 1);
                    let item = KeyValue { value, created, modified: index, version, lease };
                    self.change(index, key, Some(item));
                }
                TxnOp::Delete(key) => self.change(index, key, None),
            }
            before
        });
        let found = found.collect();
        self.forget_events();
        Ok(KvCommandResult::Done { held, found, revision: self.revision })
    }

    fn holds(&self, TxnCondition { key, holds }: &TxnCondition) -> bool {
        let item = self.items.get(key);
        match holds {
            Compare::Exists => item.is_some(),
            Compare::Absent => item.is_none(),
            Compare::ModifiedAt(revision) => item.is_some_and(|item| item.modified == *revision),
            Compare::CreatedAt(revision) => item.is_some_and(|item| item.created == *revision),
            Compare::Is(value) => item.is_some_and(|item| item.value == *value),
        }
    }

    /// Checks the limits for the operations of a transaction.
    fn check(&self, ops: &[TxnOp]) -> Result<(), KvRejection> {
        let found = ops.iter().map(|op| item_len(op.key(), self.items.get(op.key())));
        validate::check_len("answer", found.sum(), FOUND_LEN_MAX)?;
        for op in ops {
            validate::claim(op, self.items.get(op.key()).and_then(|item| item.lease))?;
        }
        self.check_leases(ops)?;
        self.check_growth(ops, ALL_LEN_MAX, "bytes of keys and values")
    }

    /// Checks that operations do not add to a store that is beyond `max` bytes then.
    pub(super) fn check_growth(
        &self,
        ops: &[TxnOp],
        max: u64,
        what: &str,
    ) -> Result<(), KvRejection> {
        // No transaction is longer.
        if self.len + size(TXN_LEN_MAX) <= max {
            return Ok(());
        }
        let growth = self.growth(ops);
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
        let before: u64 = after.keys().map(|key| len_of(key, self.items.get(*key))).sum();
        after.values().sum::<u64>().saturating_sub(before)
    }

    /// Checks that the leases of all puts exist and have capacity for their keys.
    fn check_leases(&self, ops: &[TxnOp]) -> Result<(), KvRejection> {
        let mut more: BTreeMap<LeaseId, usize> = BTreeMap::new();
        for op in ops {
            let TxnOp::Put { key, lease: Some(id), .. } = op else { continue };
            let lease = self.leases.get(id).ok_or(KvRejection::NoLease(*id))?;
            let more = more.entry(*id).or_default();
            *more += usize::from(!lease.keys.contains(key));
            let len = lease.keys.len() + *more;
            if *more > 0 && len > LEASE_KEYS_MAX {
                let (what, max) = (format!("keys of lease {id}"), size(LEASE_KEYS_MAX));
                return Err(KvRejection::Full { what, len: size(len), max });
            }
        }
        Ok(())
    }

    /// Sets or deletes the value of a key, and updates its lease, the sizes and the events.
    fn change(&mut self, index: u64, key: &Bytes, item: Option<KeyValue>) {
        let before = match item.clone() {
            Some(item) => self.items.insert(key.clone(), item),
            None => self.items.remove(key),
        };
        if before.is_none() && item.is_none() {
            return;
        }
        let lease_of = |item: &Option<KeyValue>| item.as_ref().and_then(|item| item.lease);
        let (old, new) = (lease_of(&before), lease_of(&item));
        if old != new {
            self.update_lease_keys(old, |keys| drop(keys.remove(key)));
            self.update_lease_keys(new, |keys| drop(keys.insert(key.clone())));
        }
        self.len = self.len.saturating_sub(len_of(key, before.as_ref()));
        self.len += len_of(key, item.as_ref());
        self.revision = index;
        let event = Event { revision: index, key: key.clone(), item };
        self.events_len += size(event_len(&event));
        self.events.push_back(event);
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
            let Some(oldest) = self.events.front().map(|event| event.revision) else { break };
            self.forget_events_to(oldest);
        }
    }

    pub(super) fn forget_events_to(&mut self, revision: u64) {
        while let Some(event) = self.events.front().filter(|event| event.revision <= revision) {
            self.events_len = self.events_len.saturating_sub(size(event_len(event)));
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
            let (what, max) = ("leases".to_owned(), size(LEASES_MAX));
            return Err(KvRejection::Full { what, len: max + 1, max });
        }
        self.leases.insert(index, Lease::new(ttl_ms, OrdSet::new(), owner));
        Ok(KvCommandResult::Granted(index))
    }

    fn apply_checkpoint(&mut self, left: &LeaseCheckpoint) -> KvCommandResult {
        let (leaders, number) = (self.leaders, left.number);
        for (lease, left_ms) in &left.leases {
            let Some(lease) = self.leases.get_mut(lease) else { continue };
            if lease.left.is_none_or(|before| (before.leaders, before.number) < (leaders, number)) {
                lease.left = Some(StoredCheckpoint { left_ms: *left_ms, leaders, number });
            }
        }
        KvCommandResult::Noted
    }

    fn revoke(&mut self, index: u64, lease: LeaseId) -> Result<KvCommandResult, KvRejection> {
        let Lease { keys, .. } = self.leases.remove(&lease).ok_or(KvRejection::NoLease(lease))?;
        keys.iter().for_each(|key| self.change(index, key, None));
        self.forget_events();
        Ok(KvCommandResult::Revoked(size(keys.len())))
    }

    fn compact(&mut self, revision: u64) -> Result<KvCommandResult, KvRejection> {
        self.check_revision(revision)?;
        self.forget_events_to(revision);
        Ok(KvCommandResult::Compacted(revision))
    }
}

/// Encodes a result or a chunk, which cannot fail.
pub(super) fn encode<T: Serialize>(value: &T) -> Bytes {
    wire::write(value).unwrap_or_default()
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
