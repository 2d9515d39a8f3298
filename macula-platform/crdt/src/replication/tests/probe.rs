//! Harness for a replica with scripted peers, disk and clock.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::replica::ReplicaId;

use super::disk::Disk;
use crate::bucket::{Bucket, KeyDelta};
use crate::config::Config;
use crate::context::DotSet;
use crate::dot::Dot;
use crate::limits::Limits;
use crate::replication::buffer::SeqSet;
use crate::replication::fragments::{Fragments, split};
use crate::replication::gc::epoch::{GcGeneration, GroupAncestry};
use crate::replication::members::{
    BucketMemberEntry, BucketMemberStatus, BucketMemberTable, known_of_member,
};
use crate::replication::message::{CrdtHeader, Message};
use crate::replication::replica::Timer;
use crate::replication::{
    ConsistencyLevel, Event, Input, KeyMutation, Output, Replica, ReplicaParts, UpdateFailure,
};
use crate::types::GCounter;

/// Node and start number of the replica.
pub(super) const NODE: u64 = 5;
pub(super) const START: u64 = 10;

pub(super) const STEP_MS: u64 = 200;
pub(super) const COLLECT_MS: u64 = 1_000;
pub(super) const WITHIN_MS: u64 = 6_000;
pub(super) const WITHIN: Duration = Duration::from_millis(WITHIN_MS);
pub(super) const WALL: Duration = Duration::from_secs(1_000);

/// Returns settings under which no regular anti-entropy session interferes with a test.
pub(super) fn settings() -> Config {
    Config {
        step_ms: STEP_MS,
        collect_ms: COLLECT_MS,
        sync_ms: 1_000_000,
        ..super::world::config()
    }
}

/// Returns the empty bucket of another writer.
pub(super) fn writer(node: u64, incarnation: u64) -> Bucket {
    Bucket::new(ReplicaId { node, incarnation }, Limits::default()).unwrap()
}

pub(super) fn increment(bucket: &mut Bucket, key: &str) -> KeyDelta {
    bucket.update(key, WALL, |sum: &GCounter, write| sum.increment(1, write)).unwrap()
}

/// Returns the first dots of a replica.
pub(super) fn dots(node: u64, incarnation: u64, last: u64) -> DotSet {
    (1..=last).map(|counter| Dot { replica: ReplicaId { node, incarnation }, counter }).collect()
}

pub(super) fn numbers(all: &[u64]) -> SeqSet {
    let mut set = SeqSet::default();
    all.iter().for_each(|number| set.insert(*number));
    set
}

pub(super) fn holds(version: u64, incarnation: u64) -> BucketMemberEntry {
    BucketMemberEntry { version, status: BucketMemberStatus::Holds(incarnation) }
}

pub(super) fn evicted(version: u64) -> BucketMemberEntry {
    BucketMemberEntry { version, status: BucketMemberStatus::Retired(DotSet::default()) }
}

/// Returns the row of a node that has left as its second incarnation. The version is its number.
pub(super) fn left(node: u64) -> (u64, BucketMemberEntry) {
    let status = BucketMemberStatus::Retired(known_of_member(
        &dots(node, 2, 1),
        ReplicaId { node, incarnation: 2 },
    ));
    (node, BucketMemberEntry { version: node, status })
}

pub(super) fn table(rows: &[(u64, BucketMemberEntry)]) -> BucketMemberTable {
    let mut table = BucketMemberTable::default();
    for (node, entry) in rows {
        table.join_entry(*node, entry, usize::MAX);
    }
    table
}

pub(super) fn lineage(name: u64) -> GroupAncestry {
    let mut ancestry = GroupAncestry::default();
    ancestry.add_current(name);
    ancestry
}

pub(super) struct Probe {
    pub(super) replica: Replica,
    pub(super) now: Instant,
    /// Header of the peers' messages. The start number is also their incarnation.
    pub(super) header: CrdtHeader,
    pub(super) may_evict: bool,
    /// Sent messages with their receivers, by the name of their type.
    pub(super) sent: BTreeMap<String, Vec<(u64, Message)>>,
    pub(super) invited: Vec<u64>,
    pub(super) changed: Vec<Arc<KeyDelta>>,
    /// Results of operations: the number of members reached, and of all members.
    pub(super) results: Vec<Result<(usize, usize), UpdateFailure>>,
    disk: Disk,
}

impl Probe {
    pub(super) fn start(config: Config, node: u64, disk: Disk) -> Self {
        let (kinds, saved) = (Arc::default(), Some(disk.saved()));
        let parts = ReplicaParts { config, kinds, node, life: START, seed: node, saved };
        Self {
            replica: Replica::new(parts).unwrap(),
            now: TokioClock.now(),
            header: CrdtHeader { epoch: GcGeneration::default(), start: 1, lineage: 0 },
            may_evict: true,
            sent: BTreeMap::new(),
            invited: Vec::new(),
            changed: Vec::new(),
            results: Vec::new(),
            disk,
        }
    }

    pub(super) fn new(config: Config) -> Self {
        Self::start(config, NODE, Disk::default())
    }

    pub(super) fn connected(peers: &[u64]) -> Self {
        Self::new(settings()).connect(peers)
    }

    /// Connects members, and completes the first anti-entropy sessions.
    pub(super) fn connect(mut self, peers: &[u64]) -> Self {
        self.reach(peers);
        for peer in peers {
            self.hello(*peer);
            self.confirm(*peer);
        }
        if !peers.is_empty() {
            let (peer, session) = self.next_session();
            self.say(peer, Message::Equal { session });
        }
        self.sent.clear();
        self
    }

    pub(super) fn restart(self) -> Self {
        Self::start(self.replica.config, NODE, self.disk)
    }

    pub(super) fn event(&mut self, event: Event) {
        self.replica.handle(self.now, Input { wall: WALL, event });
        self.drain();
    }

    pub(super) fn reach(&mut self, nodes: &[u64]) {
        self.event(Event::Near(nodes.iter().copied().collect()));
    }

    pub(super) fn say(&mut self, from: u64, message: Message) {
        let frame = split(&message.encode(self.header), usize::MAX).remove(0);
        self.event(match self.may_evict {
            true => Event::Frame { from, frame },
            false => Event::RestrictedFrame { from, frame },
        });
    }

    /// Delivers the hello message of a peer that has the same members and data.
    pub(super) fn hello(&mut self, from: u64) {
        let summary = self.replica.summary();
        self.hello_with(from, false, summary);
    }

    pub(super) fn hello_with(&mut self, from: u64, wants_reply: bool, summary: u64) {
        let (version, incarnation) = (self.header.start, self.header.start);
        let mut table = self.replica.group.members.clone();
        table.join_entry(from, &holds(version, incarnation), usize::MAX);
        let (members, ancestry) = (table.hash(), lineage(1));
        self.say(
            from,
            Message::Hello { wants_reply, version, incarnation, members, summary, ancestry },
        );
    }

    /// Has a peer show by anti-entropy that it has the same data.
    pub(super) fn confirm(&mut self, from: u64) {
        let summary = self.replica.summary();
        self.say(from, Message::Open { session: 0, keys: 0, summary, is_forced: false });
    }

    pub(super) fn report_members(&mut self, from: u64, rows: &[(u64, BucketMemberEntry)]) {
        self.say(from, Message::Members { table: table(rows) });
    }

    pub(super) fn push(&mut self, from: u64, change: KeyDelta) {
        self.say(from, Message::Push { changes: vec![Arc::new(change)], numbers: numbers(&[1]) });
    }

    pub(super) fn ack(&mut self, from: u64, number: u64) {
        self.say(
            from,
            Message::Ack { start: START, numbers: numbers(&[number]), refused: numbers(&[]) },
        );
    }

    /// Increments a counter locally.
    pub(super) fn write(&mut self, key: &str) {
        let change = KeyMutation::of(|sum: &GCounter, write| sum.increment(1, write));
        self.replica.write(self.now, WALL, key, change).unwrap();
        self.drain();
    }

    pub(super) fn remove(&mut self, key: &str, level: ConsistencyLevel) {
        let (key, change) = (key.into(), KeyMutation::removal());
        self.event(Event::Write { ticket: 9, key, change, level, within: WITHIN });
    }

    /// Has a peer announce other data. Returns the session that the replica then opens.
    #[track_caller]
    pub(super) fn session_with(&mut self, peer: u64) -> u64 {
        self.hello_with(peer, false, 0);
        self.next_session().1
    }

    /// Waits for the next session of the replica. Returns the peer and the session.
    #[track_caller]
    pub(super) fn next_session(&mut self) -> (u64, u64) {
        self.fire(Timer::Sync);
        let [(peer, Message::Open { session, .. })] = self.take("Open")[..] else {
            panic!("expected one session")
        };
        (peer, session)
    }

    pub(super) fn keys(&self) -> Vec<&str> {
        self.replica.bucket().keys(Bound::Unbounded).map(|key| &**key).collect()
    }

    pub(super) fn context(&self) -> DotSet {
        self.replica.bucket().context().clone()
    }

    /// Returns the milliseconds until a timer expires.
    pub(super) fn due(&self, timer: Timer) -> Option<u64> {
        self.replica.timers.get(timer).map(|at| u64::try_from((at - self.now).as_millis()).unwrap())
    }

    #[track_caller]
    pub(super) fn fire(&mut self, timer: Timer) {
        self.pass(self.due(timer).unwrap());
    }

    pub(super) fn pass(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        while let Some((at, _)) = self.replica.poll_timeout().filter(|(at, _)| *at <= end) {
            self.now = self.now.max(at);
            self.replica.handle_timeout(self.now);
            self.drain();
        }
        self.now = end;
    }

    /// Removes and returns the sent messages of one type.
    pub(super) fn take(&mut self, kind: &str) -> Vec<(u64, Message)> {
        self.sent.remove(kind).unwrap_or_default()
    }

    /// Removes the sent messages of one type, and checks their receivers.
    #[track_caller]
    pub(super) fn expect(&mut self, kind: &str, receivers: &[u64]) {
        let found: Vec<u64> = self.take(kind).iter().map(|(to, _)| *to).collect();
        assert_eq!(found, receivers, "receivers of {kind}");
    }

    /// Checks that messages of one type are sent after exactly this time.
    #[track_caller]
    pub(super) fn expect_after(&mut self, ms: u64, kind: &str, receivers: &[u64]) {
        self.pass(ms - 1);
        self.expect(kind, &[]);
        self.pass(1);
        self.expect(kind, receivers);
    }

    /// Checks that an operation ends after exactly this time, and returns its result.
    #[track_caller]
    pub(super) fn result_after(&mut self, ms: u64) -> Result<(usize, usize), UpdateFailure> {
        self.pass(ms - 1);
        assert_eq!(self.results, []);
        self.pass(1);
        self.results.pop().unwrap()
    }

    fn drain(&mut self) {
        let mut fragments = Fragments::default();
        while let Some(output) = self.replica.poll_output() {
            match output {
                Output::Send { to, frame } if frame.is_empty() => self.invited.push(to),
                Output::Send { to, frame } => {
                    let Some(bytes) = fragments.take(&frame, 512, 1 << 20).unwrap() else {
                        continue;
                    };
                    let (_, message) = Message::decode(
                        self.replica.bucket().kinds(),
                        &self.replica.config,
                        &bytes,
                    )
                    .unwrap();
                    let kind = format!("{message:?}").split(' ').next().unwrap().to_owned();
                    self.sent.entry(kind).or_default().push((to, message));
                }
                Output::Persist(batch) => {
                    let event = Event::Written(batch.ticket);
                    self.disk.write(batch);
                    self.replica.handle(self.now, Input { wall: WALL, event });
                }
                Output::Done { result, .. } => {
                    self.results.push(result.map(|done| (done.reached, done.members)));
                }
                Output::Changed { change, .. } => self.changed.push(change),
                Output::Skewed(_) => {}
            }
        }
    }
}
