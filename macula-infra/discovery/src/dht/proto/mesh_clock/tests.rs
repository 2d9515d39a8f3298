//! The clock of one node, among members that the test plays.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine as _;

use super::{
    ClockReading, DIFFERING_MAX, Input, MeshClock, Output, POLL_TIMEOUT, RealmId, SenderTime,
    WITNESSES_MAX, WrongClock,
};

const NOON: Duration = Duration::from_secs(1_800_000_000);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);
const HOUR_MS: i64 = 3_600_000;

fn node(number: usize) -> NodeId {
    Keypair::from_seed([u8::try_from(number).unwrap(); 32]).node_id()
}

struct Bench {
    clock: MeshClock,
    began: Instant,
    now: Instant,
    /// Leads of the wall clocks over the true time: of the node, and of the members that reply.
    own_ms: i64,
    members_ms: BTreeMap<NodeId, i64>,
    asked: Vec<NodeId>,
    announcements: usize,
}

impl Bench {
    /// Creates a node with a right clock. The members have the numbers from 0 on.
    fn new(members_ms: &[i64]) -> Self {
        let now = TokioClock.now();
        let own = ClockReading { now, since_epoch: NOON };
        let mut clock = MeshClock::new(own, 5 * MINUTE, RealmId::named("home"), [7; 32]);
        let members_ms: BTreeMap<_, _> = (0..).map(node).zip(members_ms.iter().copied()).collect();
        members_ms.keys().for_each(|member| clock.handle(now, Input::MemberAdded(*member)));
        Self { clock, began: now, now, own_ms: 0, members_ms, asked: Vec::new(), announcements: 0 }
    }

    fn wall_clock(&self, ahead_ms: i64) -> Duration {
        let true_ms = u64::try_from((NOON + (self.now - self.began)).as_millis()).unwrap();
        Duration::from_millis(true_ms.saturating_add_signed(ahead_ms))
    }

    fn receive(&mut self, node: NodeId, ahead_ms: i64, correction_ms: i64, poll: Option<u32>) {
        let time =
            SenderTime { since_epoch: self.wall_clock(ahead_ms + correction_ms), correction_ms };
        self.clock.handle(self.now, Input::PeerTime { node, time, poll });
    }

    /// Receives a message of each member, and lets a minute pass.
    fn exchange(&mut self) {
        for (member, ahead_ms) in self.members_ms.clone() {
            self.receive(member, ahead_ms, 0, None);
        }
        self.run(MINUTE);
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.clock.handle(self.now, Input::WallClock(self.wall_clock(self.own_ms)));
            self.clock.handle_timeout(self.now);
            while let Some(output) = self.clock.poll_output() {
                let Output::Ask { node, poll } = output else {
                    self.announcements += 1;
                    continue;
                };
                self.asked.push(node);
                if let Some(&ahead_ms) = self.members_ms.get(&node) {
                    self.receive(node, ahead_ms, 0, Some(poll));
                }
            }
            self.now += SECOND;
        }
    }

    /// Returns the lead of the DHT's time over the true time.
    fn time_ms(&self) -> i64 {
        self.own_ms + self.clock.correction_ms
    }
}

#[test]
fn time_moves_only_as_far_as_a_majority_is_ahead_or_behind() {
    let hour = HOUR_MS;
    for (members_ms, expected_ms) in [
        (&[hour][..], 0),
        (&[hour, 0], 0),
        (&[hour, -hour], 0),
        (&[hour, hour], hour),
        (&[-hour, -hour], -hour),
        (&[hour, 9 * hour], hour),
        (&[hour, hour, 0], 0),
        (&[hour, hour, 2 * hour], hour),
        (&[hour, hour, hour, -9 * hour], hour),
        (&[100_000, 100_000], 0),
    ] {
        let mut bench = Bench::new(members_ms);
        bench.exchange();
        assert_eq!(bench.time_ms(), expected_ms, "members: {members_ms:?}");
    }
}

#[test]
fn node_asks_nobody_while_times_agree() {
    let mut bench = Bench::new(&[0, 100_000, -100_000]);
    bench.exchange();
    assert_eq!((bench.asked.len(), bench.clock.poll_timeout()), (0, None));

    let mut corrected = Bench::new(&[HOUR_MS, HOUR_MS]);
    corrected.exchange();
    assert_eq!(corrected.clock.poll_timeout(), None);
}

#[test]
fn silent_witnesses_count_against_a_correction() {
    let mut bench = Bench::new(&[HOUR_MS; 4]);
    bench.members_ms.retain(|member, _| [node(0), node(1)].contains(member));
    bench.exchange();
    assert_eq!(bench.time_ms(), 0);

    bench.members_ms.insert(node(2), HOUR_MS);
    bench.exchange();
    assert_eq!(bench.time_ms(), HOUR_MS);
}

#[test]
fn only_the_first_timely_reply_of_a_witness_is_a_vote() {
    let mut bench = Bench::new(&[HOUR_MS; 2]);
    bench.members_ms.clear();
    bench.receive(node(0), HOUR_MS, 0, None);
    bench.run(SECOND);

    for (sender, poll) in [(0, Some(1)), (0, Some(1)), (9, Some(1)), (1, None), (1, Some(2))] {
        bench.receive(node(sender), HOUR_MS, 0, poll);
    }
    bench.now += POLL_TIMEOUT;
    bench.receive(node(1), HOUR_MS, 0, Some(1));
    assert_eq!(bench.time_ms(), 0);
}

#[test]
fn corrections_of_witnesses_are_no_votes() {
    let mut bench = Bench::new(&[0; 2]);
    bench.members_ms.clear();
    bench.receive(node(0), 0, HOUR_MS, None);
    bench.run(SECOND);
    (0..2).for_each(|sender| bench.receive(node(sender), 0, HOUR_MS, Some(1)));
    assert_eq!(bench.time_ms(), 0);
}

#[test]
fn members_that_are_no_witnesses_move_no_time_however_many_they_are() {
    let mut bench = Bench::new(&[HOUR_MS; 100]);
    let witnesses: BTreeSet<NodeId> = bench.clock.witnesses().collect();
    bench.members_ms.extend(witnesses.iter().map(|witness| (*witness, 0)));
    bench.exchange();
    assert_eq!((witnesses.len(), bench.time_ms()), (WITNESSES_MAX, 0));
    assert_eq!(bench.clock.wrong_clocks().len(), DIFFERING_MAX);
}

#[test]
fn polls_back_off_while_a_peer_keeps_another_time() {
    let mut bench = Bench::new(&[HOUR_MS]);
    (0..60).for_each(|_| bench.exchange());
    assert!(bench.asked.len() <= 16, "{} polls in an hour", bench.asked.len());
    assert!(bench.clock.is_isolated());

    bench.members_ms.insert(node(0), 0);
    bench.run(11 * MINUTE);
    assert_eq!((bench.clock.wrong_clocks(), bench.clock.poll_timeout()), (Vec::new(), None));
}

#[test]
fn correction_stays_when_witnesses_leave_and_ends_when_the_clock_is_set() {
    let mut bench = Bench::new(&[HOUR_MS; 2]);
    bench.exchange();
    for member in [node(1), node(0)] {
        bench.members_ms.remove(&member);
        bench.clock.handle(bench.now, Input::Gone(member));
        bench.receive(node(9), 5 * HOUR_MS, 0, None);
        bench.run(MINUTE);
        assert_eq!(bench.time_ms(), HOUR_MS);
    }

    bench.own_ms = HOUR_MS;
    bench.run(SECOND);
    assert_eq!((bench.clock.correction_ms, bench.announcements), (0, 1));
}

#[test]
fn time_goes_on_through_a_jump_of_the_clock_that_the_majority_contradicts() {
    let mut bench = Bench::new(&[0; 2]);
    bench.own_ms = -HOUR_MS;
    bench.clock.handle(bench.now, Input::WallClock(bench.wall_clock(-HOUR_MS)));
    assert_eq!(bench.time_ms(), 0);
    bench.run(MINUTE);
    assert_eq!(bench.time_ms(), 0);
}

#[test]
fn time_follows_a_jump_of_the_clock_that_no_majority_contradicts() {
    let mut bench = Bench::new(&[0; 2]);
    bench.members_ms.remove(&node(1));
    bench.own_ms = HOUR_MS;
    bench.run(POLL_TIMEOUT + SECOND);
    assert_eq!(bench.time_ms(), HOUR_MS);
}

#[test]
fn wrong_clocks_are_those_that_differ_from_the_majority() {
    let wrong = |peer, is_corrected| [WrongClock { peer, ahead_ms: -HOUR_MS, is_corrected }];
    let mut late = Bench::new(&[HOUR_MS; 2]);
    late.exchange();
    assert_eq!(late.clock.wrong_clocks(), wrong(None, true));

    let mut right = Bench::new(&[0, -HOUR_MS]);
    right.exchange();
    assert_eq!(right.clock.wrong_clocks(), wrong(Some(node(1)), false));
    assert!(!right.clock.is_isolated());
    right.receive(node(1), -HOUR_MS, HOUR_MS, None);
    assert_eq!(right.clock.wrong_clocks(), wrong(Some(node(1)), true));
    right.clock.handle(right.now, Input::Disconnected(node(1)));
    assert_eq!(right.clock.wrong_clocks(), []);
}

#[test]
fn clock_of_departed_node_is_forgotten() {
    let mut bench = Bench::new(&[HOUR_MS, -HOUR_MS, 2 * HOUR_MS]);
    bench.exchange();
    bench.clock.handle(bench.now, Input::Gone(node(0)));
    bench.clock.retain(&|other| other != node(1));
    assert!(matches!(bench.clock.wrong_clocks()[..], [left] if left.peer == Some(node(2))));
}

#[test]
fn extreme_times_of_members_do_not_overflow() {
    for (since_epoch, correction_ms) in [(Duration::MAX, i64::MIN), (Duration::ZERO, i64::MAX)] {
        let mut bench = Bench::new(&[0; 2]);
        bench.members_ms.clear();
        let time = SenderTime { since_epoch, correction_ms };
        for poll in [None, Some(1)] {
            (0..2).for_each(|number| {
                bench.clock.handle(bench.now, Input::PeerTime { node: node(number), time, poll });
            });
            bench.run(SECOND);
        }
        assert!(
            bench.clock.time(NOON).since_epoch != NOON && !bench.clock.wrong_clocks().is_empty()
        );
    }
}
