//! Store of records.
//!
//! Only [verified](VerifiedRecordEntry) records are accepted, and each put returns its result. A
//! key has one record: the one with the greatest sequence number. The same record may be put any
//! number of times, under any condition, so that a put can be repeated when its response was lost.
//! Of two records with the same sequence number the first one stays. So of two concurrent
//! compare-and-set operations, one fails.
//!
//! When the store is full, records of authors that are no members of the mesh are evicted first,
//! then those of nodes that have handed over more than an eighth of the store, and then those far
//! from this node. Among records that share as many bits with it, the earliest expiry goes first.
//! A record beyond the quota of its author is refused, and displaces none of the author's others.
//!
//! A replaced record may still be signed and valid for a while. The sequence number of its
//! successor is remembered for as long, so that the old record cannot be replayed. That holds even
//! after the successor has expired or was evicted. An evicted successor may itself be stored again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::random::{SeededRng, SeededRngInternals as _};
use macula_core::settings::{
    DAY, GIB, HOUR, InvalidValue, KIB, MIB, Settings as _, check_range, secs,
};

use super::time::ClockReading;
use super::usage::{EntryOrigin, EvictionRank, SharedUsage, StoreCapacity, StoreUsage};
use crate::dht::key::KademliaId;
use crate::dht::record::{SignedRecordEnvelope, VerifiedRecordEntry};

/// Maximum number of deadlines handled by one call of [`Records::handle_timeout`].
const DUE_MAX: usize = 256;

macula_core::settings! {
    /// Configuration of the store of records.
    #[derive(Debug, Clone, Copy, PartialEq)]
    pub struct Config in "records." {
        /// Maximum number of records.
        pub count_max: usize = 16_384, 1..=10_000_000;
        /// Maximum total size of the records, in bytes.
        pub bytes_max: usize = 64 * MIB, 128 * KIB..=GIB;
        /// Maximum number of records of one author: up to `count_max`.
        pub author_count_max: usize = 2_048, 1..=10_000_000;
        /// Maximum total size of the records of one author, in bytes: up to `bytes_max`.
        pub author_bytes_max: usize = 8 * MIB, 128 * KIB..=GIB;
        /// Maximum number of removed records whose sequence numbers are remembered.
        pub remembered_max: usize = 16_384, 0..=10_000_000, internal;
        /// Interval at which a record is sent to the nodes that are closest to its key now. Skipped
        /// if one of them has sent the record to this node meanwhile.
        pub replicate_every: Duration = HOUR, secs(1)..=DAY * 7;
        /// Random variation of that interval, as a fraction of it to either side.
        pub replicate_jitter: f64 = 0.25, 0.0..=1.0, internal;
        /// Planted bug.
        #[cfg(any(test, feature = "turmoil"))]
        pub bug: Option<super::bug::DhtDefect> = None;
    }
}

impl Config {
    /// Checks that the values are in range and consistent.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;
        check_range("records.author_count_max", self.author_count_max, 1, self.count_max)?;
        check_range("records.author_bytes_max", self.author_bytes_max, 128 * KIB, self.bytes_max)
    }
}

/// Condition of a put on the stored record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RecordCondition {
    /// No condition.
    #[default]
    Any,
    /// No record exists.
    Absent,
    /// The stored record has this sequence number.
    Sequence(u64),
}

/// Limit that was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    /// Limit of all records or providers.
    All,
    /// Limit of one author.
    Author,
    /// Limit of one key.
    Key,
}

/// Result of a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum PutOutcome {
    /// The record was stored.
    Stored,
    /// The record was stored before.
    Same,
    /// Refused: a newer record is or was stored.
    Older {
        /// Sequence number of the newer record.
        stored: u64,
    },
    /// Refused: the condition does not hold.
    ConditionFailed {
        /// Sequence number of the stored record, if there is one.
        stored: Option<u64>,
    },
    /// Refused: another record with this sequence number came first.
    Conflict {
        /// The sequence number of both.
        stored: u64,
    },
    /// Refused: a limit is reached, and the stored records are nearer or expire later.
    Full(Bound),
    /// Refused: the record has expired since it was verified.
    Expired,
}

/// Action for the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// Hand a record to the nodes that are closest to it now.
    Replicate {
        /// Key of the record.
        key: KademliaId,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Expiry of a record.
    Expire(KademliaId),
    /// End of the time for which the sequence number of a removed record is remembered.
    Forget(KademliaId),
    /// Replication of a record.
    Replicate(KademliaId),
}

#[derive(Debug)]
struct StoredRecord {
    signed: SignedRecordEnvelope,
    author: NodeId,
    sequence: u64,
    digest: [u8; 32],
    rank: EvictionRank<KademliaId>,
    /// Node that has handed the record over for its author, if the author has not done so itself.
    relayed_by: Option<NodeId>,
    /// End of the time in which a replaced record is still valid.
    replayable_until: Instant,
}

/// Newest record of its key at the time of its removal.
#[derive(Debug, Clone, Copy)]
struct Remembered {
    sequence: u64,
    author: NodeId,
    digest: [u8; 32],
}

/// Store of records. See the [module](self).
#[derive(Debug)]
pub struct Records {
    own: KademliaId,
    config: Config,
    entropy: SeededRng,
    records: BTreeMap<KademliaId, StoredRecord>,
    all: SharedUsage<KademliaId>,
    authors: BTreeMap<NodeId, StoreUsage<KademliaId>>,
    /// Removed records, for as long as an older one is valid.
    remembered: BTreeMap<KademliaId, Remembered>,
    timers: TimerQueue<Timer>,
    out: VecDeque<Output>,
    /// Number of records that were refused or evicted at a limit.
    crowded_out: u64,
}

impl Records {
    /// Creates an empty store of the node with the key `own`.
    #[must_use]
    pub fn new(own: KademliaId, config: Config, entropy: SeededRng) -> Self {
        Self {
            own,
            config,
            entropy,
            records: BTreeMap::new(),
            all: SharedUsage::new(StoreCapacity {
                count_max: config.count_max,
                bytes_max: config.bytes_max,
            }),
            authors: BTreeMap::new(),
            remembered: BTreeMap::new(),
            timers: TimerQueue::default(),
            out: VecDeque::new(),
            crowded_out: 0,
        }
    }

    /// Returns the number of records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns true if there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the total size, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.all.bytes()
    }

    /// Returns the number of records that were refused or evicted at a limit so far.
    #[must_use]
    pub const fn crowded_out(&self) -> u64 {
        self.crowded_out
    }

    /// Returns the keys of all valid records, in order.
    pub fn keys(&self, now: Instant) -> impl Iterator<Item = KademliaId> + '_ {
        self.records
            .iter()
            .filter(move |(_, stored)| stored.rank.expires_at > now)
            .map(|(key, _)| *key)
    }

    /// Returns the record under a key.
    #[must_use]
    pub fn get(&self, now: Instant, key: &KademliaId) -> Option<&SignedRecordEnvelope> {
        self.records
            .get(key)
            .filter(|stored| stored.rank.expires_at > now)
            .map(|stored| &stored.signed)
    }

    /// Stores a record that its author has handed over, or returns why not.
    pub fn put(
        &mut self,
        at: ClockReading,
        record: &VerifiedRecordEntry,
        condition: RecordCondition,
    ) -> PutOutcome {
        self.put_from(at, record, condition, EntryOrigin::DIRECT)
    }

    /// Stores a record of this origin, or returns why not.
    pub(super) fn put_from(
        &mut self,
        at: ClockReading,
        record: &VerifiedRecordEntry,
        condition: RecordCondition,
        origin: EntryOrigin,
    ) -> PutOutcome {
        let key = record.key();
        let Some(deadline) = at.deadline(record.record().expires_at) else {
            return PutOutcome::Expired;
        };

        // Timers are handled in batches, so those of this key may be overdue.
        if self.records.get(&key).is_some_and(|stored| stored.rank.expires_at <= at.now) {
            self.expire(at.now, key);
        }
        if self.timers.get(Timer::Forget(key)).is_some_and(|until| until <= at.now) {
            self.remembered.remove(&key);
            self.timers.clear(Timer::Forget(key));
        }

        match self.refusal(record, condition) {
            None => self.insert(at.now, record, deadline, origin),
            Some(outcome) => {
                if outcome == PutOutcome::Same {
                    self.schedule_replication(at.now, key);
                    if origin.relayed_by.is_none() {
                        self.update_origin(key, None, true);
                    }
                }
                outcome
            }
        }
    }

    /// Returns the result of the put of a record that is not newer than the stored one.
    fn refusal(
        &self,
        record: &VerifiedRecordEntry,
        condition: RecordCondition,
    ) -> Option<PutOutcome> {
        let key = record.key();
        let sequence = record.record().sequence;
        let stored = self.records.get(&key);
        let is_same =
            |author, digest| author == record.record().author && digest == *record.digest();
        if stored.is_some_and(|old| is_same(old.author, old.digest)) {
            return Some(PutOutcome::Same);
        }

        let found = stored.map(|old| old.sequence);
        let holds = match condition {
            RecordCondition::Any => true,
            RecordCondition::Absent => found.is_none(),
            RecordCondition::Sequence(wanted) => found == Some(wanted),
        };
        if !holds {
            return Some(PutOutcome::ConditionFailed { stored: found });
        }

        // Without a stored record, the remembered one counts. That record itself may be stored
        // again.
        let remembered = self.remembered.get(&key).filter(|old| !is_same(old.author, old.digest));
        let stored = found.or_else(|| remembered.map(|old| old.sequence))?;
        if sequence == stored {
            return Some(PutOutcome::Conflict { stored });
        }
        let takes_older = planted!(self.config.bug, super::bug::DhtDefect::TakesOlder);
        (sequence < stored && !takes_older).then_some(PutOutcome::Older { stored })
    }

    fn insert(
        &mut self,
        now: Instant,
        record: &VerifiedRecordEntry,
        expires_at: Instant,
        origin: EntryOrigin,
    ) -> PutOutcome {
        let key = record.key();
        let author = record.record().author;
        let len = record.stored_len();
        let has_known_author = origin.has_known_author();
        let relayed_by = origin.relayed_by;
        let common_prefix = self.own.common_prefix(&key);
        let rank = EvictionRank { has_known_author, common_prefix, expires_at, id: key };

        let evicted = match self.plan_eviction(rank, len, author, relayed_by) {
            Ok(evicted) => evicted,
            Err(bound) => {
                self.crowded_out += 1;
                return PutOutcome::Full(bound);
            }
        };
        for victim in evicted {
            self.crowded_out += 1;
            self.evict(now, victim.id);
        }

        let old = self.remove(key).map(|old| old.replayable_until.max(old.rank.expires_at));
        // The predecessor may be gone, while the record that it replaced is still valid.
        let remembered = self.timers.get(Timer::Forget(key));
        let replayable_until = old.max(remembered).unwrap_or(now);
        self.remembered.remove(&key);
        self.timers.clear(Timer::Forget(key));

        self.all.add(rank, len, relayed_by);
        self.authors.entry(author).or_insert_with(StoreUsage::new).add(rank, len);
        self.timers.set(Timer::Expire(key), expires_at);
        let stored = StoredRecord {
            signed: record.signed().clone(),
            author,
            sequence: record.record().sequence,
            digest: *record.digest(),
            rank,
            relayed_by,
            replayable_until,
        };
        self.records.insert(key, stored);
        self.schedule_replication(now, key);
        PutOutcome::Stored
    }

    /// Returns the records to evict for a new one.
    fn plan_eviction(
        &self,
        rank: EvictionRank<KademliaId>,
        len: usize,
        author: NodeId,
        relayed_by: Option<NodeId>,
    ) -> Result<Vec<EvictionRank<KademliaId>>, Bound> {
        let quota = StoreCapacity {
            count_max: self.config.author_count_max,
            bytes_max: self.config.author_bytes_max,
        };
        let replaced = self.records.get(&rank.id).map(|stored| stored.rank);
        let none = StoreUsage::new();
        let of_author = self.authors.get(&author).unwrap_or(&none);
        if !of_author.has_capacity(quota, len, replaced) {
            return Err(Bound::Author);
        }

        let mut evicted = Vec::new();
        self.all.plan_eviction(rank, len, relayed_by, replaced, &mut evicted).ok_or(Bound::All)?;
        Ok(evicted)
    }

    /// Handles an author that has joined or left the mesh.
    pub(super) fn set_member(&mut self, author: NodeId, is_member: bool) {
        let keys: Vec<_> =
            self.authors.get(&author).into_iter().flat_map(StoreUsage::ids).collect();
        for key in keys {
            let relayed_by = self.records.get(&key).and_then(|stored| stored.relayed_by);
            self.update_origin(key, relayed_by, is_member);
        }
    }

    /// Changes the sender of a record, and its position in the eviction order.
    fn update_origin(
        &mut self,
        key: KademliaId,
        relayed_by: Option<NodeId>,
        has_known_author: bool,
    ) {
        let Some(stored) = self.records.get_mut(&key) else { return };
        let old_rank = stored.rank;
        let old_sender = stored.relayed_by;
        stored.rank.has_known_author = has_known_author;
        stored.relayed_by = relayed_by;

        let len = self.all.remove(&old_rank, old_sender);
        self.all.add(stored.rank, len, relayed_by);
        if let Some(usage) = self.authors.get_mut(&stored.author) {
            usage.remove(&old_rank);
            usage.add(stored.rank, len);
        }
    }

    fn remove(&mut self, key: KademliaId) -> Option<StoredRecord> {
        let stored = self.records.remove(&key)?;
        self.timers.clear(Timer::Expire(key));
        self.timers.clear(Timer::Replicate(key));
        if planted!(self.config.bug, super::bug::DhtDefect::LeaksCapacity) {
            return Some(stored);
        }

        self.all.remove(&stored.rank, stored.relayed_by);
        if let Entry::Occupied(mut usage) = self.authors.entry(stored.author) {
            usage.get_mut().remove(&stored.rank);
            if usage.get().len() == 0 {
                usage.remove();
            }
        }
        Some(stored)
    }

    fn expire(&mut self, now: Instant, key: KademliaId) {
        let Some(stored) = self.remove(key) else { return };
        self.remember(now, key, &stored, stored.replayable_until);
    }

    /// Evicts a record that is still valid. If the record that it replaced is valid too, the
    /// remembered sequence number outlasts both.
    fn evict(&mut self, now: Instant, key: KademliaId) {
        let Some(stored) = self.remove(key) else { return };
        if stored.replayable_until > now {
            self.remember(now, key, &stored, stored.replayable_until.max(stored.rank.expires_at));
        }
    }

    fn remember(&mut self, now: Instant, key: KademliaId, stored: &StoredRecord, until: Instant) {
        if until > now && self.remembered.len() < self.config.remembered_max {
            let &StoredRecord { sequence, author, digest, .. } = stored;
            self.remembered.insert(key, Remembered { sequence, author, digest });
            self.timers.set(Timer::Forget(key), until);
        }
    }

    fn schedule_replication(&mut self, now: Instant, key: KademliaId) {
        let Config { replicate_every, replicate_jitter, .. } = self.config;
        let wait = self.entropy.jitter(replicate_every, replicate_jitter);
        self.timers.set(Timer::Replicate(key), now + wait);
    }

    /// Handles the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        for _ in 0..DUE_MAX {
            match self.timers.due(now) {
                Some(Timer::Expire(key)) => self.expire(now, key),
                Some(Timer::Forget(key)) => drop(self.remembered.remove(&key)),
                Some(Timer::Replicate(key)) => {
                    self.out.push_back(Output::Replicate { key });
                    self.schedule_replication(now, key);
                }
                None => return,
            }
        }
    }

    /// Returns the next output, oldest first.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// Returns the time and reason of the next timeout.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let (at, timer) = self.timers.next()?;
        let reason = match timer {
            Timer::Expire(_) => "expire",
            Timer::Forget(_) => "forget",
            Timer::Replicate(_) => "replicate",
        };
        Some((at, reason))
    }
}

#[cfg(test)]
mod tests;
