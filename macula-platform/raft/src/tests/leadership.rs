//! Deadlines of a leadership: its election, its lease, and when the leader steps down.

use std::collections::BTreeSet;
use std::time::Instant;

use futures_util::future::join_all;
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::settings::ms;
use macula_platform_storage::harness::node;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use tokio::time::{sleep, sleep_until};

use super::{Sum, vote};
use crate::election::election_timer::{ElectionTimer, Input, RoleAndConfig};
use crate::election::leader_lease::LeaderLease;
use crate::harness::Group;
use crate::types::MemberId;
use crate::{Config, timer};

fn voters(count: u64) -> BTreeSet<MemberId> {
    (1..=count).map(MemberId::from).collect()
}

#[test]
fn election_timer_adds_round_trips_to_pre_vote_and_election() {
    let (now, config) = (timer::now(), Config::default().elections);
    let mut elector = ElectionTimer::new(config, 1.into(), SeededRng::from_seed(1), now);
    let role = RoleAndConfig { voters: voters(3), groups: vec![voters(3)], leads: false };
    elector.handle(now, Input::Stands(role));
    elector.set_round_trips(ms(300));
    let (at, _) = elector.poll_timeout().unwrap();
    elector.handle_timeout(at - ms(1));
    assert_eq!(elector.poll_output(), None);
    elector.handle_timeout(at);
    assert_eq!(elector.poll_timeout(), Some((at + ms(500), "pre-vote")));
    elector.handle(at, Input::Answered { round: 1, member: 2.into(), would: true });
    let timeout = elector.poll_timeout().unwrap().0 - at;
    assert!((ms(800)..ms(900)).contains(&timeout), "{timeout:?}");
}

#[test]
fn lease_records_acknowledgement_and_step_down_for_one_vote() {
    let mut lease = LeaderLease::default();
    lease.step_down(vote(2));
    assert_eq!([1, 2, 3].map(|term| lease.has_stepped_down(vote(term))), [false, true, false]);
    assert!(!lease.has_acks(vote(2)));
    lease.on_ack(vote(3), 2.into(), timer::now());
    assert_eq!([2, 3, 4].map(|term| lease.has_acks(vote(term))), [false, true, false]);
    assert!(!lease.has_stepped_down(vote(3)));
}

#[test]
fn quorum_contact_needs_more_than_half_of_even_group() {
    let (mut lease, now) = (LeaderLease::default(), timer::now());
    for (member, expected) in [(2, None), (3, Some(now))] {
        lease.on_ack(vote(1), MemberId::from(member), now);
        assert_eq!(lease.quorum_contact_at(vote(1), 1.into(), &[voters(4)], now), expected);
    }
}

#[test]
fn disk_is_behind_since_majority_first_stored_entries_that_it_still_lacks() {
    let (mut lease, began, groups) = (LeaderLease::default(), timer::now(), [voters(5)]);
    for (term, member, index, at_ms, flushed_before, since_ms) in [
        (2, 2, 9, 10, 5, None),
        (2, 3, 9, 20, 5, None),
        // Neither an earlier term counts, nor an entry that the leader has flushed.
        (1, 4, 5, 30, 5, None),
        (2, 4, 4, 40, 5, None),
        (2, 4, 5, 50, 5, Some(50)),
        (2, 4, 6, 60, 5, Some(50)),
        // Progress of the leader's disk restarts the time.
        (2, 3, 9, 70, 6, None),
        (2, 4, 7, 80, 6, Some(80)),
    ] {
        lease.on_stored(
            vote(term),
            MemberId::from(member),
            index,
            began + ms(at_ms),
            flushed_before,
        );
        let since = lease.quorum_ahead_of_disk_at(vote(2), &groups, flushed_before);
        assert_eq!(since.map(|at| at - began), since_ms.map(ms), "at {at_ms} ms");
    }
    assert_eq!(lease.quorum_ahead_of_disk_at(vote(3), &groups, 6), None);
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_share_a_round_and_leave_lease_without_drift_margin() {
    let group = Group::<Sum>::of(1, Config::default()).await;
    let leader = &group.members[&1];
    let rounds = leader.read_rounds();
    assert!(join_all((0..3).map(|_| leader.read_index())).await.iter().all(Result::is_ok));
    assert_eq!(leader.read_rounds(), rounds + 1);
    assert_eq!(leader.lease_until(), Some(leader.now() + ms(450)));
}

/// Asserts that the first member leads until a time, and ends its term within a quarter of a lease.
async fn assert_steps_down(group: &Group<Sum>, at: Instant) {
    let leader = &group.members[&1];
    let term = leader.term();
    sleep_until((at - ms(1)).into()).await;
    assert_eq!(leader.leader(), Some(leader.id()));
    sleep(ms(130)).await;
    assert_eq!((leader.leader(), leader.term()), (None, term + 1));
}

#[tokio::test(start_paused = true)]
async fn leader_steps_down_after_three_leases_and_two_round_trips_without_quorum() {
    let group = Group::<Sum>::of(2, Config::default()).await;
    let (leader, follower) = (&group.members[&1], group.members[&2].id());
    group.wires.slow_pair(1, 2, ms(50), u64::MAX);
    group.wires.isolated.lock().insert(node(2));
    let contact = leader.network.acks.lock().last_acked_at(leader.vote(), follower).unwrap();
    assert_steps_down(&group, contact + ms(1_700)).await;
}

#[tokio::test(start_paused = true)]
async fn leader_steps_down_after_three_leases_behind_disks_of_quorum() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let (leader, now) = (&group.members[&1], timer::now());
    // A stalled disk would stop virtual time, so the followers report an entry that the leader never flushes.
    for follower in [2, 3].map(|number| group.members[&number].id()) {
        leader.network.acks.lock().on_stored(leader.vote(), follower, 1_000, now, 1_000);
    }
    assert_steps_down(&group, now + ms(1_500)).await;
}

/// Recorder that notes the series of counters, also those without an increment.
#[derive(Default)]
struct CounterSeries(parking_lot::Mutex<Vec<String>>);

impl Recorder for CounterSeries {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let labels = key.labels().map(|label| format!("{} {}", key.name(), label.value()));
        self.0.lock().extend(labels);
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[tokio::test(start_paused = true)]
async fn voter_exports_count_of_elections_before_its_first_one() {
    let series = CounterSeries::default();
    let _recorder = metrics::set_default_local_recorder(&series);
    let group = Group::<Sum>::of(1, Config::default()).await;
    group.propose(1).await;

    for reason in ["silence", "transfer"] {
        let name = format!("macula_raft_elections_total {reason}");
        assert!(series.0.lock().contains(&name), "{name} is missing");
    }
}
