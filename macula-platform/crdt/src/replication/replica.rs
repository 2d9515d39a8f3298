//! State of a replica, and the dispatch of its inputs.
//!
//! # Invariants
//!
//! - Each change of the bucket, its context or the metadata goes to the `journal`. Messages and results
//!   pass `emit`, which holds them until the earlier changes are on disk.
//! - Each start writes as a new incarnation, so no dot is used twice.
//! - The context of a peer is claimed only after all differing states are joined, because a dot that is
//!   seen and not live counts as removed.
//! - Changes and states are accepted only from members in the same epoch.
//! - A step that may complete a waiting operation sets `pending.stale`. Each input and timeout then
//!   checks the operations once, at its end.
//!
//! # Messages of other nodes
//!
//! The access rules have admitted the sender to the bucket before. Any such node may say whether it
//! holds the bucket, and that it is full. Member tables and epochs are accepted from members, and as the
//! response to a hello message. All other messages need a member in the current epoch.
//!
//! *Buffers* are the data of a sender that the replica holds from one frame to the next: incomplete
//! messages, deferred pushes, and the contexts of sessions and surveys. Each sender has one budget for
//! them over all buckets. The replica drops the buffers of a sender that exceeds the budget. That equals
//! a loss of messages, which the sender repeats.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::millis;
use macula_core::deadlines::TimerQueue;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_core::replica::ReplicaId;
use macula_core::settings::ms;

use super::anti_entropy::session::{SyncInitiator, SyncResponder, SyncSessionId};
use super::api::{
    Event, Input, KeyMutation, MemberEviction, Output, RememberedMembers, ReplicaParts,
    ReplicaStartError, Stats,
};
use super::budgets::{BudgetShare, ReplicaBudgets};
use super::buffer::Buffer;
use super::consistency::{
    CausalToken, ConsistencyLevel, LoadState, PendingQuorums, QuorumGoal, UpdateFailure,
};
use super::delta_sync::DeferredPush;
use super::fragments::{self, Fragments, InvalidCrdtFrame};
use super::gc::epoch::{GcGeneration, GroupAncestry};
use super::gc::stability::{Stability, SurveyReport};
use super::journal::{Journal, ReplicaMetadata, restore};
use super::leave::{BucketAdoption, Leaving};
use super::member_reports::MemberReports;
use super::members::BucketMemberTable;
use super::message::{CrdtHeader, KeyStates, Message};
use super::peer::CrdtPeerState;
use crate::bucket::{Bucket, KeyDelta, SPAN_WEIGHT, weight_of};
use crate::config::{BucketConfigError, Config};
use crate::context::DotSet;
use crate::limits::UpdateRefused;
use crate::stamps::WriteClock;
use crate::state::State;
use crate::traits::Delta;

/// Maximum number of outputs that wait for the disk. Further messages count as lost.
pub(super) const BLOCKED_MAX: usize = 16_384;

/// Bug that a test plants in a replica.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicationDefect {
    /// Garbage collection before all members have reported that they have seen the data.
    EarlyGcRound,
    /// Dots of a new replica that an earlier one without memory has used.
    ReusedDots,
    /// No further anti-entropy after the first session.
    NeverLooks,
    /// Writes after a restart as the incarnation that is stored on disk.
    KeepsIncarnation,
}

/// Timer of a replica. Simultaneous timers fire in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Hello,
    Push(u64),
    Sync,
    SyncStep,
    SyncSessions,
    Survey,
    Compact,
    Wait,
    Leave,
    Fragments,
}

impl Timer {
    const fn reason(self) -> &'static str {
        match self {
            Self::Hello => "hello to silent members",
            Self::Push(_) => "delta not acknowledged",
            Self::Sync => "anti-entropy",
            Self::SyncStep => "anti-entropy step timeout",
            Self::SyncSessions => "anti-entropy session timeout",
            Self::Survey => "survey of the members' contexts",
            Self::Compact => "garbage collection of keys",
            Self::Wait => "read or write timeout",
            Self::Leave => "leave message not acknowledged",
            Self::Fragments => "expiry of incomplete messages",
        }
    }
}

/// Maximum difference between a new incarnation and the stored one, if the clock is behind it.
const INCARNATION_STEP_MAX: u64 = 1 << 20;

/// Returns the incarnation of a start, after the stored one, which is 0 if there is none.
///
/// The files may be an earlier copy, restored from a backup. The incarnations that were used since
/// that copy are not known here then. No two updates may have the same dot, or the replicas would
/// lose one of them. So an incarnation is the time of the start. If the clock is behind the stored
/// incarnation, the next one is random: two starts from one copy have different ones.
fn next_incarnation(stored: u64, start: u64, rng: &mut SeededRng) -> u64 {
    if stored < start {
        return start;
    }
    stored.saturating_add(1 + rng.gen_range(INCARNATION_STEP_MAX))
}

/// Replica of a bucket on one node.
#[derive(Debug)]
pub struct Replica {
    pub(super) config: Config,
    pub(super) node: u64,
    /// Start number of the node, greater after each restart.
    pub(super) start: u64,
    pub(super) bucket: Bucket,
    pub(super) group: ReplicaMetadata,
    /// Local changes that members have not acknowledged.
    pub(super) buffer: Buffer,
    pub(super) peers: BTreeMap<u64, CrdtPeerState>,
    pub(super) reports: MemberReports,
    /// Members from before a restart that are not in the member table.
    pub(super) remembered: RememberedMembers,
    /// True if the members may have changed since [`Self::take_members_change`].
    pub(super) have_members_changed: bool,
    pub(super) loading: LoadState,
    /// Reachable nodes, whether they hold the bucket or not.
    pub(super) reachable: BTreeSet<u64>,
    /// True once the node has discovered its mesh, so that all members may be among the reachable
    /// nodes.
    pub(super) knows_mesh: bool,
    /// Time until which a replica that entered its epoch without the states of the others waits for
    /// anti-entropy.
    pub(super) catches_up_until: Option<Instant>,
    /// Anti-entropy session that this replica has started.
    pub(super) initiated: Option<SyncInitiator>,
    /// Sessions that other members have started.
    pub(super) responding: BTreeMap<SyncSessionId, SyncResponder>,
    /// Changes of other members that wait for the end of a session.
    pub(super) deferred: VecDeque<DeferredPush>,
    /// Incomplete messages, by sender.
    pub(super) fragments: BTreeMap<u64, Fragments>,
    /// Budgets of the node. A replica without a node has its own.
    pub(crate) budgets: ReplicaBudgets,
    /// Budget that the buffers of each sender use.
    pub(super) buffer_shares: BTreeMap<u64, BudgetShare>,
    /// Budget of a replica that the node holds only for another node.
    pub(super) adoption: Option<BucketAdoption>,
    /// Time of the next anti-entropy session that no known difference causes, and number of such
    /// sessions.
    pub(super) sync_at: Option<Instant>,
    pub(super) syncs: u64,
    pub(super) stability: Stability,
    pub(super) pending: PendingQuorums,
    pub(super) leaving: Option<Leaving>,
    pub(super) journal: Journal,
    pub(super) timers: TimerQueue<Timer>,
    /// Outputs that wait for the disk, each with the batch that must be written before.
    blocked: VecDeque<(u64, Output)>,
    pub(super) out: VecDeque<Output>,
    pub(super) rng: SeededRng,
    /// Wall clock time at a monotonic instant.
    pub(super) wall_clock: Option<(Instant, Duration)>,
    reports_changes: bool,
    pub(super) evictions: Vec<MemberEviction>,
    pub(super) stats: Stats,
    #[cfg(test)]
    pub(super) bug: Option<ReplicationDefect>,
}

/// Interval of the search for incomplete messages without a new fragment. It exceeds the pauses
/// between the repetitions of a message.
const FRAGMENTS_INTERVAL: Duration = Duration::from_secs(15);

/// Number of spans that a member table may have, even if `spans_max` is lower.
const TABLE_SPANS_MIN: usize = 1 << 16;

impl Replica {
    /// Creates a replica, with its data from disk if there is any. Each start begins a new
    /// incarnation.
    ///
    /// # Errors
    ///
    /// [`ReplicaStartError`].
    pub fn new(parts: ReplicaParts) -> Result<Self, ReplicaStartError> {
        let ReplicaParts { config, kinds, node, life: start, seed, saved } = parts;
        config.check()?;

        let stamps = WriteClock::new(ms(config.skew_ms_max));
        let mut journal = Journal::new(saved.is_some());
        let saved = saved.unwrap_or_default();
        let group = saved.group.as_deref().map(ReplicaMetadata::decode).transpose()?;
        let mut rng = SeededRng::from_seed(seed);
        let mut group = group.unwrap_or_default();
        group.incarnation = next_incarnation(group.incarnation, start, &mut rng);

        let replica = ReplicaId { node, incarnation: group.incarnation };
        let bucket = Bucket::new(replica, config.limits).map_err(BucketConfigError::Limit)?;
        let mut bucket = bucket.with_kinds(kinds).with_stamps(stamps);
        restore(&mut journal, &mut bucket, &saved)?;
        bucket.write_as(replica, 0, u64::MAX);

        let has_left = group.members.has_left(node);
        let has_data = !bucket.context().is_empty();
        let mut replica = Self {
            config,
            node,
            start,
            bucket,
            group,
            buffer: Buffer::default(),
            peers: BTreeMap::new(),
            reports: MemberReports::default(),
            remembered: RememberedMembers::default(),
            have_members_changed: true,
            loading: if has_data { LoadState::Loaded } else { LoadState::Waiting(None) },
            reachable: BTreeSet::new(),
            knows_mesh: true,
            catches_up_until: None,
            initiated: None,
            responding: BTreeMap::new(),
            deferred: VecDeque::new(),
            fragments: BTreeMap::new(),
            budgets: ReplicaBudgets::new(&config, 0),
            buffer_shares: BTreeMap::new(),
            adoption: None,
            sync_at: None,
            syncs: 0,
            stability: Stability::default(),
            pending: PendingQuorums::default(),
            leaving: None,
            journal,
            timers: TimerQueue::new(),
            blocked: VecDeque::new(),
            out: VecDeque::new(),
            rng,
            wall_clock: None,
            reports_changes: false,
            evictions: Vec::new(),
            stats: Stats::default(),
            #[cfg(test)]
            bug: None,
        };

        if has_left {
            replica.unconfirm_members(|_| true);
        }
        replica.group.members.join_self(node, replica.group.incarnation);
        replica.journal.group_changed();
        Ok(replica)
    }

    /// Returns the frame with which a node reports that it does not hold a bucket.
    #[must_use]
    pub fn not_member_frame() -> Bytes {
        let header = CrdtHeader { epoch: GcGeneration::default(), start: 0, lineage: 0 };
        let message = Message::NotMember.encode(header);
        fragments::split(&message, usize::MAX).into_iter().next().unwrap_or_default()
    }

    /// Returns the data of the replica.
    #[must_use]
    pub const fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    /// Returns the replication settings.
    #[must_use]
    pub const fn config(&self) -> &Config {
        &self.config
    }

    /// Enables or disables [`Output::Changed`].
    pub const fn set_reports_changes(&mut self, is_enabled: bool) {
        self.reports_changes = is_enabled;
    }

    /// Returns the size and the statistics of the replica.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let bucket = &self.bucket;
        let stamps = self.bucket.stamps();
        Stats {
            epoch: self.group.epoch.number(),
            keys: bucket.len(),
            weight: bucket.weight(),
            spans: bucket.context().spans_len(),
            buffered: self.buffer.len(),
            members: self.known_members().count(),
            in_touch: self.active_peers().len(),
            skewed: stamps.refused(),
            set_back: stamps.set_back(),
            ..self.stats
        }
    }

    /// Returns a causal token of all updates seen here. Other replicas can [wait](Event::Cover) for
    /// it.
    #[must_use]
    pub fn token(&self) -> CausalToken {
        CausalToken::of(self.group.epoch, self.bucket.context().clone())
    }

    /// Makes a change at once. Returns its sequence number and the dots of the change. The number is
    /// 0 if there was nothing to change.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused`]; nothing changed.
    pub fn write(
        &mut self,
        now: Instant,
        wall: Duration,
        key: &str,
        change: KeyMutation,
    ) -> Result<(u64, CausalToken), UpdateRefused> {
        self.wall_clock = Some((now, wall));
        let changes = (change.0)(&mut self.bucket, key, wall)?;

        let mut seen = DotSet::default();
        let mut number = 0;
        for change in changes {
            seen.join(&change.delta.context);
            number = self.record_local_change(Arc::new(change));
        }

        self.push_all(now);
        self.flush_outputs();
        Ok((number, CausalToken::of(self.group.epoch, seen)))
    }

    /// Records a local change, and returns its sequence number.
    pub(super) fn record_local_change(&mut self, change: Arc<KeyDelta>) -> u64 {
        // The first write names the group.
        if self.group.ancestry.name().is_none() {
            let lineage = self.rng.next_u64();
            self.group.ancestry.add_current(lineage);
            self.journal.group_changed();
        }

        self.stats.written += 1;
        self.record_change(&change, true);
        self.buffer.push(change)
    }

    /// Records the removal of unneeded data from a key, which no caller on this node has requested.
    pub(super) fn record_compaction(&mut self, change: Arc<KeyDelta>) {
        self.stats.tidied += 1;
        self.record_change(&change, false);
        self.buffer.push(change);
    }

    /// Records a change of another replica that was joined.
    pub(super) fn record_remote_change(&mut self, change: &Arc<KeyDelta>) {
        self.stats.joined += 1;
        self.record_change(change, false);
    }

    fn record_change(&mut self, change: &Arc<KeyDelta>, is_local: bool) {
        self.journal.change(change);
        if self.reports_changes {
            self.out.push_back(Output::Changed { change: Arc::clone(change), is_local });
        }
    }

    /// Joins the states of a key from another replica, which had seen `context`. Kinds that the other
    /// replica does not have there are bottom.
    pub(super) fn join_states(
        &mut self,
        now: Instant,
        KeyStates { key, states }: &KeyStates,
        context: &DotSet,
    ) -> Result<(), UpdateRefused> {
        let is_absent = |own: &&State| states.iter().all(|state| state.kind() != own.kind());
        let own = self.bucket.slot(key).iter().map(|entry| entry.state());
        let bottoms: Vec<State> = own.filter(is_absent).map(State::bottom).collect();

        for theirs in states.iter().chain(&bottoms) {
            let before = self.dots_of(key, theirs);
            let wall = self.wall(now);
            let weight = || weight_of(key, theirs) + SPAN_WEIGHT * theirs.dots().spans_len();
            let reserved = if theirs.is_bottom() { Ok(()) } else { self.reserve(weight) };
            let joined = reserved.and_then(|()| self.bucket.join_state(key, theirs, context, wall));
            if joined.is_err() {
                self.stats.refused += 1;
            }
            let has_changed = joined?;

            if has_changed {
                // The journal and subscribers need a delta: their state, with its dots and those that
                // the join has removed.
                let mut dots = before.minus(&self.dots_of(key, theirs));
                dots.join(&theirs.dots());
                let delta = Delta { state: theirs.clone(), context: dots };
                self.record_remote_change(&Arc::new(KeyDelta { key: Arc::clone(key), delta }));
                self.pending.stale = true;
            }
        }
        Ok(())
    }

    /// Returns the live dots of a key, for the kind of a state.
    fn dots_of(&self, key: &str, like: &State) -> DotSet {
        let kind = like.kind();
        let mut own = self.bucket.slot(key).iter().map(|entry| entry.state());
        own.find(|own| own.kind() == kind).map(State::dots).unwrap_or_default()
    }

    /// Records that everything was seen that another replica had seen.
    pub(super) fn claim(&mut self, context: &DotSet) -> Result<(), UpdateRefused> {
        if self.bucket.context().includes(context) {
            return Ok(());
        }

        let more = self.bucket.check_claim(context);
        if let Err(refused) = more.and_then(|spans| self.reserve(|| SPAN_WEIGHT * spans)) {
            self.stats.refused += 1;
            return Err(refused);
        }

        self.bucket.claim(context);
        self.journal.claim(context);
        self.pending.stale = true;
        Ok(())
    }

    pub(super) fn wall(&self, now: Instant) -> Duration {
        self.wall_clock.map_or(Duration::ZERO, |(at, wall)| {
            wall.saturating_add(now.saturating_duration_since(at))
        })
    }

    pub(super) fn wall_ms(&self, now: Instant) -> u64 {
        millis(self.wall(now))
    }

    /// Sets a timer, or clears it.
    pub(super) fn schedule(&mut self, timer: Timer, at: Option<Instant>) {
        match at {
            Some(at) => self.timers.set(timer, at),
            None => self.timers.clear(timer),
        }
    }

    /// Sends a message after all earlier changes are on disk.
    pub(super) fn send(&mut self, to: u64, message: &Message) {
        if self.is_provisional() && self.is_confirmation(to, message) {
            self.confirm_adoption();
        }

        let lineage = self.group.ancestry.name().unwrap_or(0);
        let header = CrdtHeader { epoch: self.group.epoch, start: self.start, lineage };
        let message = message.encode(header);
        for frame in fragments::split(&message, self.config.frame_len_max) {
            self.emit(Output::Send { to, frame });
        }
    }

    /// Emits an output once all earlier changes are on disk. Beyond [`BLOCKED_MAX`], a message is dropped,
    /// as the network could drop it. A result is never dropped.
    pub(super) fn emit(&mut self, output: Output) {
        let barrier = self.journal.barrier();
        if barrier <= self.journal.done() && self.blocked.is_empty() {
            self.out.push_back(output);
        } else if self.blocked.len() < BLOCKED_MAX || matches!(output, Output::Done { .. }) {
            self.blocked.push_back((barrier, output));
        } else {
            self.stats.dropped += 1;
        }
    }

    /// Emits the next batch for the disk, and all outputs whose batches are written.
    fn flush_outputs(&mut self) {
        if let Some(batch) = self.journal.next(&self.bucket, &self.group) {
            self.out.push_back(Output::Persist(batch));
        }

        let done = self.journal.done();
        while let Some((_, output)) = self.blocked.pop_front_if(|(barrier, _)| *barrier <= done) {
            self.out.push_back(output);
        }
    }

    fn on_event(&mut self, now: Instant, event: Event) {
        match event {
            Event::Frame { from, frame } => self.on_frame(now, from, true, &frame),
            Event::RestrictedFrame { from, frame } => self.on_frame(now, from, false, &frame),
            Event::Near(reachable) => self.set_reachable(now, reachable),
            Event::KnowsMesh(knows) => {
                self.knows_mesh = knows;
                self.pending.stale = true;
                if knows {
                    self.survey_soon(now);
                }
            }
            Event::Written(ticket) => self.journal.on_written(ticket),
            Event::Write { ticket, .. } if self.leaving.is_some() => {
                self.complete(ticket, Err(UpdateFailure::Leaving));
            }
            Event::Write { ticket, key, change, level, within: timeout } => {
                let goal = match self.write(now, self.wall(now), &key, change) {
                    Ok((0, token)) => QuorumGoal::Nothing(token),
                    Ok((number, token)) => QuorumGoal::Write { number, token },
                    Err(refused) => return self.complete(ticket, Err(refused.into())),
                };
                self.wait(now, ticket, goal, level, timeout);
            }
            Event::Read { ticket, key, level, within: timeout } => {
                let goal = QuorumGoal::Read { key, answered: BTreeSet::new(), retry_at: now };
                self.wait(now, ticket, goal, level, timeout);
            }
            Event::Cover { ticket, token, within: timeout } => {
                self.wait(now, ticket, QuorumGoal::Cover(token), ConsistencyLevel::Local, timeout);
            }
            Event::Load { ticket, within: timeout } => {
                self.wait(now, ticket, QuorumGoal::Load, ConsistencyLevel::Local, timeout);
            }
            Event::HandOver { ticket, spare, within: timeout } => {
                self.hand_over(now, ticket, spare, timeout);
            }
            Event::Remembered(members) => self.remember(members),
            Event::Leave { ticket, level, within: timeout } => {
                self.leave(now, ticket, level, timeout);
            }
            Event::LeaveUnused { ticket } => self.leave_unused(now, ticket),
            Event::Cancel(ticket) => {
                self.pending.operations.remove(&ticket);
                self.cancel_leaving(now, ticket);
            }
            Event::Declined(node) => self.on_declined(node),
            Event::Retire(node) => self.evict(now, node),
        }
    }
}

// Dispatch of the messages of other nodes, by what the replica knows of their sender.
impl Replica {
    pub(super) fn on_frame(&mut self, now: Instant, from: u64, may_evict: bool, frame: &Bytes) {
        if from == self.node {
            return;
        }

        let Config { frame_len_max, message_len_max, .. } = self.config;
        let mut fragments = self.fragments.remove(&from).unwrap_or_default();
        let message = fragments.take(frame, frame_len_max, message_len_max);
        if fragments.weight() > 0 {
            self.fragments.insert(from, fragments);
            let next = self.timers.get(Timer::Fragments).unwrap_or(now + FRAGMENTS_INTERVAL);
            self.timers.set(Timer::Fragments, next);
        }

        let message = match message {
            Ok(Some(message)) => Message::decode(self.bucket.kinds(), &self.config, &message).ok(),
            Ok(None) => return,
            Err(InvalidCrdtFrame) => None,
        };
        match message {
            Some((header, Message::Members { table })) if self.may_be_member(from) => {
                // An evicted member must learn of its eviction only from members that know which of its
                // updates are known.
                if header.epoch == self.group.epoch && self.admits_table(&table) {
                    self.join_members(now, from, may_evict, &table);
                }
            }
            Some((header, message)) => self.on_message(now, from, header, message),
            None => self.stats.malformed += 1,
        }
        self.handle_overflow(now, from);
    }

    /// Returns `true` for a member, and for a node that may respond to a hello message.
    ///
    /// A replica that was away does not know the members that have joined since. Only these may be
    /// left to tell it what it has missed.
    fn may_be_member(&self, node: u64) -> bool {
        let is_greeted =
            |peer: &CrdtPeerState| !peer.lacks_bucket && (peer.hellos > 0 || peer.start.is_some());
        self.group.members.holds(node) || self.peers.get(&node).is_some_and(is_greeted)
    }

    fn on_message(&mut self, now: Instant, from: u64, header: CrdtHeader, message: Message) {
        if matches!(message, Message::Close { refused: true, .. }) {
            // A full node may have left the bucket already.
            self.on_full(from);
        }
        match message {
            Message::Hello { .. } => self.on_hello(now, from, header, message),
            Message::NotMember => self.on_not_member(now, from),
            _ if !self.may_be_member(from) => self.greet(now, from, true),
            Message::Collect { gc_round, ancestry } => {
                if self.reserve(|| SPAN_WEIGHT * gc_round.departed.len()).is_ok() {
                    self.on_collect(now, from, &gc_round, &ancestry);
                }
            }
            Message::Resync { gc_round, known, ancestry } => {
                if self.reserve(|| SPAN_WEIGHT * gc_round.departed.len()).is_ok() {
                    self.resync(now, gc_round, known.as_ref(), &ancestry);
                }
            }
            other => self.on_member_message(now, from, header, other),
        }
    }

    /// Returns `true` if the known updates of the evicted nodes in a table fit into the own one.
    fn admits_table(&mut self, table: &BucketMemberTable) -> bool {
        let more = table.spans_beyond(&self.group.members);
        let spans_max = self.config.limits.spans_max.max(TABLE_SPANS_MIN);
        let fits = more == 0 || self.group.members.spans_len() + more <= spans_max;
        let is_admitted = fits && self.reserve(|| SPAN_WEIGHT * more).is_ok();
        if !is_admitted {
            self.stats.refused += 1;
        }
        is_admitted
    }

    fn on_member_message(&mut self, now: Instant, from: u64, header: CrdtHeader, message: Message) {
        let is_known = self.group.members.holds(from)
            && self.peers.get(&from).is_some_and(|peer| peer.start == Some(header.start));
        if !is_known || header.epoch > self.group.epoch {
            // The hello message makes the peer identify itself, or send what this node has missed.
            return self.greet(now, from, true);
        }
        if header.epoch < self.group.epoch {
            // A peer that has missed just the last GC round gets it. For any other, `send_epoch`
            // needs the ancestry from a hello message.
            if header.epoch != self.group.gc_round.before {
                return self.greet(now, from, true);
            }
            return self.send_epoch(from, header.epoch, &GroupAncestry::default());
        }

        if header.lineage != 0 && self.group.ancestry.add_current(header.lineage) {
            self.journal.group_changed();
        }

        match message {
            Message::Push { changes, numbers } => self.on_push(now, from, changes, numbers),
            Message::Ack { start, numbers, refused } if start == self.start => {
                self.on_ack(now, from, &numbers, &refused);
            }
            // The numbers of changes begin again with each start, so this one is outdated.
            Message::Ack { .. } => {}
            Message::Survey { round, members, departed } => {
                self.on_survey(now, from, round, members, &departed);
            }
            Message::Report { round, members, context, live } => {
                self.on_report(now, from, round, members, SurveyReport { context, live });
            }
            Message::Skewed { ahead_ms } => self.report_skew(from, true, ahead_ms),
            Message::Read { read, key, digests } => self.on_read(from, read, key, &digests),
            Message::ReadResult { read, other } => self.on_read_result(now, from, read, other),
            other => self.on_sync_message(now, from, other),
        }
    }

    /// Drops the incomplete messages that got no new fragment for a whole interval.
    pub(super) fn expire_fragments(&mut self, now: Instant) {
        self.fragments.retain(|_, fragments| {
            fragments.expire();
            fragments.weight() > 0
        });
        let next = (!self.fragments.is_empty()).then(|| now + FRAGMENTS_INTERVAL);
        self.schedule(Timer::Fragments, next);
    }

    /// Returns the approximate size of the buffers in bytes, by sender.
    fn buffer_weights(&self) -> BTreeMap<u64, usize> {
        let fragments = self.fragments.iter().map(|(from, all)| (*from, all.weight()));
        let deferred = self.deferred.iter().map(|push| (push.from, push.weight));
        let spans = self.session_spans().chain(self.report_spans());
        let contexts = spans.map(|(from, spans)| (from, SPAN_WEIGHT * spans));

        let mut weights = BTreeMap::new();
        for (from, weight) in fragments.chain(deferred).chain(contexts) {
            *weights.entry(from).or_default() += weight;
        }
        weights
    }

    /// Updates the use of all budgets, and drops the buffers of senders that exceed theirs.
    pub(super) fn settle_budgets(&mut self, now: Instant) {
        self.settle_adoption();

        let weights = self.buffer_weights();
        self.buffer_shares.retain(|from, _| weights.contains_key(from));
        for (from, weight) in weights {
            let empty = || BudgetShare::new(&self.budgets.buffers, from);
            if !self.buffer_shares.entry(from).or_insert_with(empty).resize(weight) {
                self.stats.refused += 1;
                self.buffer_shares.remove(&from);
                self.fragments.remove(&from);
                self.drop_report(from);
                self.end_sessions_with(now, from);
            }
        }
    }
}

impl Machine for Replica {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, Input { wall, event }: Input) {
        self.wall_clock = Some((now, wall));
        let is_write = matches!(event, Event::Write { .. });
        self.on_event(now, event);
        if !is_write {
            self.settle_budgets(now);
        }
        self.check_pending(now);
        self.flush_outputs();
    }

    fn handle_timeout(&mut self, now: Instant) {
        let mut has_fired = false;
        while let Some(timer) = self.timers.due(now) {
            has_fired = true;
            match timer {
                Timer::Hello => self.greet_silent(now),
                Timer::Push(node) => self.retry_push(now, node),
                Timer::Sync => self.sync(now),
                Timer::SyncStep => self.repeat_step(now),
                Timer::SyncSessions => self.drop_sessions(now),
                Timer::Survey => self.survey(now),
                Timer::Compact => self.compact(now),
                Timer::Wait => self.pending.stale = true,
                Timer::Leave => self.on_leave_timeout(now),
                Timer::Fragments => self.expire_fragments(now),
            }
        }

        if has_fired {
            self.settle_budgets(now);
            self.check_pending(now);
            self.flush_outputs();
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, timer)| (at, timer.reason()))
    }
}
