//! Bucket: states under keys, with one causal context.
//!
//! A bucket is a replica's copy of a group of keys, with all that is needed to merge two copies.
//! The module does no I/O: the caller passes in the time, and no method blocks.
//!
//! Deltas ([`KeyDelta`]) may arrive in any order and any number of times. Whole states arrive with
//! the context of the sending replica, and are joined key by key ([`Bucket::join_state`]). Of that
//! context, only the dots that are live in the joined states count as seen at first.
//! [`Bucket::claim`] adds the others once all differing states are joined. A dot that is in the
//! context but in no state counts as removed. So a context that is claimed too early removes
//! updates that never arrived.
//!
//! Each change has its own dot, even if it only removes data. So it is always known whether a
//! replica has seen a change.

mod entry;
mod forgetting;

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use macula_core::replica::ReplicaId;
use smallvec::SmallVec;

use super::context::DotSet;
use super::dot::Dot;
use super::kind::Kind;
use super::stamps::WriteClock;
use super::state::{Kinds, State};
use super::traits::{Crdt, Delta, StateChunk, StatePath, Tidy};
use super::write::MutationContext;
use crate::codec::{Decoder, Encoder, InvalidEncoding};
use crate::limits::{InvalidLimit, KEY_LEN_CAP, Limits, UpdateRefused};
use entry::{Slots, Summary};

pub use entry::CrdtEntry;

/// Factor by which remote updates may exceed the size limit for local writes.
const OTHERS_WEIGHT_FACTOR: usize = 2;

/// Maximum encoded size in bytes of a span of a context, with the replica that it names.
pub(crate) const SPAN_WEIGHT: usize = 48;

/// A change of the state of one key.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyDelta {
    /// The key.
    pub key: Arc<str>,
    /// The change.
    pub delta: Delta<State>,
}

impl KeyDelta {
    /// Merges a later delta of the same key and kind into this one. Returns `false` and changes
    /// nothing if key or kind differ.
    pub fn join(&mut self, later: &Self) -> bool {
        if self.key != later.key {
            return false;
        }

        let Delta { state, context } = &mut self.delta;
        let is_same_kind = state.join(context, &later.delta.state, &later.delta.context).is_some();
        if is_same_kind {
            context.join(&later.delta.context);
        }
        is_same_kind
    }

    /// Divides the change into deltas whose states and contexts weigh `weight_max` each at most, as far
    /// as possible. Between them, other replicas see a part of the change: first the new data, and
    /// then the removal of what it replaces.
    #[must_use]
    pub fn split(self, weight_max: usize) -> Vec<Self> {
        let Self { key, delta: Delta { state, context } } = self;
        let spans_max = (weight_max / SPAN_WEIGHT).max(1);
        if state.weight() <= weight_max && context.spans_len() <= spans_max {
            return vec![Self { key, delta: Delta { state, context } }];
        }

        let mut all = Vec::new();
        let mut path = if state.is_bottom() { None } else { Some(StatePath::new()) };
        while let Some(from) = path {
            let StateChunk { state: piece, next } = state.piece(&from, weight_max);
            path = next;
            let context = piece.dots();
            let delta = Delta { state: piece, context };
            if !delta.is_empty() {
                all.push(Self { key: Arc::clone(&key), delta });
            }
        }

        // The dots of the context that are not live are the removals.
        for context in context.minus(&state.dots()).parts(spans_max) {
            let delta = Delta { state: state.bottom(), context };
            all.push(Self { key: Arc::clone(&key), delta });
        }
        all
    }

    /// Returns the approximate size in bytes, which is the most that a join adds to a bucket.
    pub(crate) fn weight(&self) -> usize {
        weight_of(&self.key, &self.delta.state) + SPAN_WEIGHT * self.delta.context.spans_len()
    }

    /// Writes the key, the kind, the state and the context.
    pub fn encode(&self, out: &mut Encoder) {
        put_state(out, &self.key, &self.delta.state);
        out.context(&self.delta.context);
    }

    /// Reads what [`encode`](Self::encode) has written.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are invalid.
    pub fn decode(kinds: &Kinds, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let (key, state) = take_state(kinds, from)?;
        Ok(Self { key, delta: Delta { state, context: from.context()? } })
    }
}

/// Writes a key, and the kind and the state that it has.
pub fn put_state(out: &mut Encoder, key: &str, state: &State) {
    out.bytes(key.as_bytes());
    out.kind(&state.kind());
    state.encode(out);
}

/// Reads what [`put_state`] has written.
///
/// # Errors
///
/// [`InvalidEncoding`] if the bytes are invalid.
pub fn take_state(
    kinds: &Kinds,
    from: &mut Decoder<'_>,
) -> Result<(Arc<str>, State), InvalidEncoding> {
    let key = from.text("a key", KEY_LEN_CAP)?;
    if key.is_empty() {
        return Err(from.form("empty key"));
    }
    let kind = from.kind()?;
    Ok((key, kinds.decode(&kind, from)?))
}

/// A replica's states of a group of keys, and its causal context.
///
/// ```
/// use macula_platform_crdt::bucket::Bucket;
/// use macula_platform_crdt::types::LwwRegister;
/// # use macula_core::replica::ReplicaId;
/// # use std::time::Duration;
/// # let now = Duration::from_secs(1_700_000_000);
///
/// let mut bucket = Bucket::new(ReplicaId { node: 1, incarnation: 1 }, Default::default())?;
/// bucket.update("topic", now, |topic: &LwwRegister, write| topic.set(*b"cheese", write))?;
/// assert_eq!(bucket.read::<LwwRegister>("topic")?.and_then(|topic| topic.get()), Some(&(*b"cheese").into()));
///
/// // An update of another type is refused, and changes nothing.
/// use macula_platform_crdt::types::OrSet;
/// let refused = bucket.update("topic", now, |set: &OrSet, write| set.add(*b"ada", write));
/// assert_eq!(
///     refused.unwrap_err().to_string(),
///     "\"topic\" is of type lww-register, not of the requested type or-set"
/// );
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Bucket {
    limits: Limits,
    kinds: Arc<Kinds>,
    replica: ReplicaId,
    /// Counter of the last used dot, and greatest counter that may be used.
    counter: u64,
    counter_max: u64,
    /// Number of times that other replicas knew updates that this one had lost.
    lost_own_writes: u64,
    stamps: WriteClock,
    context: DotSet,
    slots: Slots,
    summary: Summary,
    weight: usize,
}

impl Bucket {
    /// Creates an empty bucket that writes as `replica`, which has never written to it.
    ///
    /// # Errors
    ///
    /// [`InvalidLimit`] if nothing can be written under the limits.
    pub fn new(replica: ReplicaId, limits: Limits) -> Result<Self, InvalidLimit> {
        limits.check()?;
        Ok(Self {
            limits,
            kinds: Arc::default(),
            replica,
            counter: 0,
            counter_max: u64::MAX,
            lost_own_writes: 0,
            stamps: WriteClock::default(),
            context: DotSet::default(),
            slots: Slots::new(),
            summary: Summary::default(),
            weight: 0,
        })
    }

    /// Sets the kinds that the bucket can read. The bucket must be empty.
    #[must_use]
    pub fn with_kinds(mut self, kinds: Arc<Kinds>) -> Self {
        self.kinds = kinds;
        self
    }

    /// Sets the clock.
    #[must_use]
    pub const fn with_stamps(mut self, stamps: WriteClock) -> Self {
        self.stamps = stamps;
        self
    }

    /// Sets the replica id for further writes. Their dots follow `counter` and all dots of the
    /// replica that were seen, up to `counter_max`.
    ///
    /// A replica that persists its counter reserves a block of dots before using them, and
    /// continues after that block when it restarts after a crash. A replica that persists nothing
    /// continues as the next incarnation.
    pub fn write_as(&mut self, replica: ReplicaId, counter: u64, counter_max: u64) {
        self.replica = replica;
        self.counter = counter.max(self.context.last(replica));
        self.counter_max = counter_max;
    }

    /// Returns the replica as which the bucket writes.
    #[must_use]
    pub const fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns the counter of the last used dot, and the greatest counter that may be used.
    #[must_use]
    pub const fn counter(&self) -> (u64, u64) {
        (self.counter, self.counter_max)
    }

    /// Returns the limits for local writes.
    #[must_use]
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the kinds that the bucket can read.
    #[must_use]
    pub const fn kinds(&self) -> &Arc<Kinds> {
        &self.kinds
    }

    /// Returns all updates that have been seen.
    #[must_use]
    pub const fn context(&self) -> &DotSet {
        &self.context
    }

    /// Returns the clock, which counts the timestamps that it refused.
    #[must_use]
    pub const fn stamps(&self) -> &WriteClock {
        &self.stamps
    }

    /// Returns how often other replicas knew updates of this replica that it had lost. The replica
    /// continues after those updates. A value above 0 means that the caller chose a replica id that
    /// was already in use.
    #[must_use]
    pub const fn lost_own_writes(&self) -> u64 {
        self.lost_own_writes
    }

    /// Returns the approximate size of all keys and states, in bytes.
    #[must_use]
    pub const fn weight(&self) -> usize {
        self.weight
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns `true` if the bucket has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the entries from a bound on, in key order. A key that is used for several kinds has
    /// one entry for each, in the order of their names.
    pub fn entries(&self, from: Bound<&str>) -> impl Iterator<Item = (&Arc<str>, &CrdtEntry)> {
        let slots = self.slots.range::<str, _>((from, Bound::Unbounded));
        slots.flat_map(|(key, slot)| slot.iter().map(move |entry| (key, entry)))
    }

    /// Returns the keys from a bound on, in order.
    pub(crate) fn keys(&self, from: Bound<&str>) -> impl Iterator<Item = &Arc<str>> {
        self.slots.range::<str, _>((from, Bound::Unbounded)).map(|(key, _)| key)
    }

    /// Returns the state of a key, or `None` if it is bottom.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::OtherKind`] if the key is in use, and not for this kind.
    pub fn read<C: Crdt>(&self, key: &str) -> Result<Option<&C>, UpdateRefused> {
        let Some((key, slot)) = self.slots.get_key_value(key) else { return Ok(None) };
        let state = slot.iter().find_map(|entry| entry.state.of());
        state.map(Some).ok_or_else(|| other_kind(key, slot, C::kind()))
    }

    /// Returns the entries of a key.
    pub(crate) fn slot(&self, key: &str) -> &[CrdtEntry] {
        self.slots.get(key).map_or(&[], SmallVec::as_slice)
    }

    /// Returns a hash of all states and their keys. Buckets with equal states have equal hashes,
    /// and others differ with high probability. The cost is proportional to the changes since the
    /// last call.
    ///
    /// The result is a sum of hashes. A writer that can choose very many states can therefore
    /// construct a collision.
    pub fn summary(&mut self) -> u128 {
        self.summary.update(&mut self.slots)
    }

    /// Changes the state of a key. `change` gets the state, or bottom, and returns a delta. The
    /// delta is applied, and returned for the other replicas. It is empty if nothing changed.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused`] if a limit is exceeded, the key is in use for another kind, the kind is not
    /// registered, or `change` is refused.
    pub fn update<C: Crdt>(
        &mut self,
        key: &str,
        now: Duration,
        change: impl FnOnce(&C, &mut MutationContext<'_>) -> Result<Delta<C>, UpdateRefused>,
    ) -> Result<KeyDelta, UpdateRefused> {
        let bottom = C::default();
        let (key, state, key_weight) = match self.slots.get_key_value(key) {
            Some((key, slot)) => {
                let state = slot.iter().find_map(|entry| entry.state.of::<C>());
                let state = state.ok_or_else(|| other_kind(key, slot, C::kind()))?;
                (Arc::clone(key), state, ENTRY_WEIGHT + key.len() + state.weight())
            }
            None => {
                self.check_new(key, C::kind())?;
                (Arc::from(key), &bottom, 0)
            }
        };

        let mut write = self.mutation(now);
        let delta = with_own_dot(change(state, &mut write)?, self.counter, &mut write)?;

        // Updates that only remove data always pass.
        if !delta.state.is_bottom() {
            let weight = self.weight;
            let Limits { weight_max, key_weight_max, .. } = self.limits;
            if weight > weight_max {
                return Err(UpdateRefused::WeightMax { weight, weight_max });
            }
            if key_weight > key_weight_max {
                return Err(UpdateRefused::KeyWeightMax { weight: key_weight, key_weight_max });
            }
        }

        (_, self.stamps) = write.spent();
        // A dot that was drawn and is not in the delta was never used, and leaves no gap.
        self.counter = self.counter.max(delta.context.last(self.replica));

        let change = KeyDelta { key, delta: delta.map(State::new) };
        if !change.delta.is_empty() {
            self.apply(&change);
        }
        Ok(change)
    }

    /// Removes a key of any kind, as far as its updates are known here. Concurrent updates by other
    /// replicas stay. The key can be reused at once, for any kind. Removing a missing key has no
    /// effect.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::DotsSpent`]; the key is unchanged.
    pub fn remove(&mut self, key: &str) -> Result<Vec<KeyDelta>, UpdateRefused> {
        let only = Bound::Included(key);
        self.remove_dots((only, only), |_| true)
    }

    /// Removes the given updates where they are live, and returns the deltas for other replicas.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::DotsSpent`]; no update is removed.
    pub fn remove_updates(&mut self, updates: &DotSet) -> Result<Vec<KeyDelta>, UpdateRefused> {
        self.remove_dots((Bound::Unbounded, Bound::Unbounded), |dot| updates.contains(dot))
    }

    /// Removes the live dots of some keys for which `is_removed` is true.
    fn remove_dots(
        &mut self,
        keys: (Bound<&str>, Bound<&str>),
        is_removed: impl Fn(Dot) -> bool,
    ) -> Result<Vec<KeyDelta>, UpdateRefused> {
        let mut removed = Vec::new();
        let mut write = self.mutation(Duration::ZERO);
        for (key, slot) in self.slots.range::<str, _>(keys) {
            for entry in slot {
                let mut context = entry.state.dots_where(&is_removed);
                if !context.is_empty() {
                    context.insert(write.dot()?);
                    let delta = Delta { state: entry.state.bottom(), context };
                    removed.push(KeyDelta { key: Arc::clone(key), delta });
                }
            }
        }

        (self.counter, _) = write.spent();
        removed.iter().for_each(|change| self.apply(change));
        Ok(removed)
    }

    /// Removes data of a key that no member needs any more, and returns the deltas for the other
    /// replicas.
    pub fn tidy(&mut self, key: &str, tidy: &Tidy<'_>, now: Duration) -> Vec<KeyDelta> {
        let Some((key, slot)) = self.slots.get_key_value(key) else { return Vec::new() };
        let mut deltas = Vec::new();
        let mut write = self.mutation(now);
        for entry in slot {
            let before = write.last();
            let Some(mut delta) = entry.state.tidy(tidy, &mut write) else { continue };
            // Each change needs a dot of its own, also one that only removes data.
            if write.last() == before {
                let Ok(dot) = write.dot() else { break };
                delta.context.insert(dot);
            }
            deltas.push(KeyDelta { key: Arc::clone(key), delta });
        }

        (self.counter, self.stamps) = write.spent();
        deltas.iter().for_each(|change| self.apply(change));
        deltas
    }

    /// Returns the dots, the clock and the limits for an update.
    fn mutation(&self, now: Duration) -> MutationContext<'_> {
        let counters = (self.counter, self.counter_max);
        MutationContext::new(self.replica, counters, self.stamps, now, &self.limits)
    }

    /// Joins a change that needs no check: a local one, or one that this replica had stored.
    pub(crate) fn apply(&mut self, KeyDelta { key, delta }: &KeyDelta) {
        self.join_slot(key, &delta.state, &delta.context);
        self.context.join(&delta.context);
    }

    /// Applies a delta from another replica. Returns `true` if the state changed.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused`] if a limit is exceeded, or the type of the state is not known here.
    pub fn join(&mut self, change: &KeyDelta, now: Duration) -> Result<bool, UpdateRefused> {
        let KeyDelta { key, delta: Delta { state, context } } = change;
        self.check_spans(context)?;
        let changed = self.join_checked(key, state, context, now)?;
        self.context.join(context);
        Ok(changed)
    }

    /// Joins a whole state from a replica that has seen `context`. If that replica does not have
    /// the key, `theirs` is bottom. Returns `true` if the state changed.
    ///
    /// Afterwards only the dots that are live in `theirs` count as seen; see
    /// [`claim`](Self::claim).
    ///
    /// # Errors
    ///
    /// As [`join`](Self::join).
    pub fn join_state(
        &mut self,
        key: &Arc<str>,
        theirs: &State,
        context: &DotSet,
        now: Duration,
    ) -> Result<bool, UpdateRefused> {
        // The claim closes the gaps between these dots, and the size limit bounds their number.
        let live = theirs.dots();
        let changed = self.join_checked(key, theirs, context, now)?;
        self.context.join(&live);
        Ok(changed)
    }

    /// Marks all of `context` as seen. Every state that differed from those of the context's
    /// replica must have been joined before.
    pub fn claim(&mut self, context: &DotSet) {
        self.skip_own_dots(context);
        self.context.join(context);
    }

    /// Returns the number of spans that a [claim](Self::claim) adds, if the limit allows them.
    pub(crate) fn check_claim(&self, context: &DotSet) -> Result<usize, UpdateRefused> {
        let mut joined = self.context.clone();
        joined.join(context);
        let spans = joined.spans_len();
        let spans_max = self.limits.spans_max;
        let added = spans.saturating_sub(self.context.spans_len());
        if added > 0 && spans > spans_max {
            return Err(UpdateRefused::SpansMax { spans, spans_max });
        }
        Ok(added)
    }

    fn join_checked(
        &mut self,
        key: &Arc<str>,
        theirs: &State,
        context: &DotSet,
        now: Duration,
    ) -> Result<bool, UpdateRefused> {
        let weight_max = self.limits.weight_max.saturating_mul(OTHERS_WEIGHT_FACTOR);
        if self.weight > weight_max && !theirs.is_bottom() {
            return Err(UpdateRefused::WeightMax { weight: self.weight, weight_max });
        }

        let changed = self.join_slot(key, theirs, context);
        let changed = changed.ok_or_else(|| UpdateRefused::UnknownKind(theirs.kind()))?;

        if let Some(latest) = theirs.latest() {
            self.stamps.observe(latest, now);
        }
        self.skip_own_dots(context);
        Ok(changed)
    }

    /// Joins a state with that of its key and kind. Returns `None` if they cannot be joined.
    fn join_slot(&mut self, key: &Arc<str>, theirs: &State, context: &DotSet) -> Option<bool> {
        for entry in self.slots.get_mut(key).into_iter().flatten() {
            let before = weight_of(key, &entry.state);
            // An entry of another kind refuses the join.
            let Some(changed) = entry.state.join(&self.context, theirs, context) else { continue };

            let after = weight_of(key, &entry.state);
            self.weight = (self.weight + after).saturating_sub(before);
            if changed {
                self.summary.change(key, entry);
            }
            if entry.state.is_bottom() {
                self.drop_bottom(key);
            }
            return Some(changed);
        }

        // The key has no such entry. The join with bottom leaves out what this replica has seen and
        // removed.
        let mut state = theirs.bottom();
        let changed = state.join(&self.context, theirs, context)?;
        if !state.is_bottom() {
            self.insert(key, state)?;
        }
        Some(changed)
    }

    /// Adds an entry. Returns `None` if the key has one of that kind, which stays as it is.
    pub(crate) fn insert(&mut self, key: &Arc<str>, state: State) -> Option<()> {
        let kind = state.kind();
        let weight = weight_of(key, &state);
        let slot = self.slots.entry(Arc::clone(key)).or_default();
        let index = slot.binary_search_by_key(&kind, |entry| entry.state.kind()).err()?;

        slot.insert(index, CrdtEntry::new(state));
        self.summary.add(key);
        self.weight += weight;
        Some(())
    }

    /// Drops entries of a key that have become bottom.
    fn drop_bottom(&mut self, key: &Arc<str>) {
        let Some(slot) = self.slots.get_mut(key) else { return };
        slot.retain_mut(|entry| {
            let stays = !entry.state.is_bottom();
            if !stays {
                self.weight = self.weight.saturating_sub(weight_of(key, &entry.state));
                self.summary.remove(key, entry);
            }
            stays
        });

        if slot.is_empty() {
            self.slots.remove(key);
            self.summary.remove_key(key);
        }
    }

    /// Skips own dots that another replica has seen, so that they are not reused even if this
    /// replica has lost them.
    fn skip_own_dots(&mut self, context: &DotSet) {
        let seen = context.last(self.replica);
        if seen > self.counter {
            self.counter = seen;
            self.lost_own_writes += 1;
        }
    }

    fn check_new(&self, key: &str, kind: Kind) -> Result<(), UpdateRefused> {
        self.limits.check_key(key)?;
        let keys = self.slots.len();
        let keys_max = self.limits.keys_max;
        if keys >= keys_max {
            return Err(UpdateRefused::KeysMax { keys, keys_max });
        }
        if !self.kinds.knows(&kind) {
            return Err(UpdateRefused::UnknownKind(kind));
        }
        Ok(())
    }

    fn check_spans(&self, more: &DotSet) -> Result<(), UpdateRefused> {
        let spans = self.context.spans_len().saturating_add(more.spans_len());
        let spans_max = self.limits.spans_max;
        if spans > spans_max && !self.context.includes(more) {
            return Err(UpdateRefused::SpansMax { spans, spans_max });
        }
        Ok(())
    }
}

/// Adds a dot to a change that only removes data, so that the context shows whether a replica has
/// seen the change. `before` is the last dot before the change.
fn with_own_dot<C: Crdt>(
    mut delta: Delta<C>,
    before: u64,
    write: &mut MutationContext<'_>,
) -> Result<Delta<C>, UpdateRefused> {
    let replica = write.replica();
    if !delta.is_empty() && delta.context.last(replica) <= before {
        // A dot that was drawn but not used is as good as a new one, and leaves no gap.
        let is_drawn = write.last().counter > before;
        let dot = if is_drawn { Dot { replica, counter: before + 1 } } else { write.dot()? };
        delta.context.insert(dot);
    }
    Ok(delta)
}

/// Approximate size of an entry in bytes, without its key and state.
const ENTRY_WEIGHT: usize = 128;

pub(crate) fn weight_of(key: &str, state: &State) -> usize {
    ENTRY_WEIGHT + key.len() + state.weight()
}

fn other_kind(key: &Arc<str>, slot: &[CrdtEntry], requested: Kind) -> UpdateRefused {
    let key = Arc::clone(key);
    match slot.first().map(|entry| entry.state.kind()) {
        Some(existing) if existing != requested => {
            UpdateRefused::OtherKind { key, there: existing, asked: requested }
        }
        Some(_) | None => UpdateRefused::UnknownKind(requested),
    }
}

#[cfg(test)]
mod tests;
