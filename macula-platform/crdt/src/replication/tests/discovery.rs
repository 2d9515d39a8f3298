//! Hello messages, and the eviction of members that are gone.

use super::probe::{NODE, Probe, STEP_MS, lineage, settings};
use crate::config::Config;
use crate::replication::membership::EVICTIONS_MAX;
use crate::replication::message::Message;
use crate::replication::replica::Timer;
use crate::replication::{ConsistencyLevel, Event, MemberEviction};

/// Intervals between the first six hello messages to a silent node.
const HELLO_INTERVALS_MS: [u64; 5] = [200, 400, 800, 1_600, 2_000];

#[test]
fn silent_node_counts_as_possible_member_until_sixth_hello() {
    let mut probe = Probe::new(settings());
    probe.reach(&[2]);
    probe.expect("Hello", &[2]);
    probe.remove("a", ConsistencyLevel::All);
    for interval in HELLO_INTERVALS_MS {
        assert_eq!(probe.results, []);
        // Messages of an unknown node cause no additional hello.
        probe.ack(2, 1);
        probe.expect_after(interval, "Hello", &[2]);
    }
    assert_eq!(probe.results, [Ok((1, 1))]);
}

#[test]
fn hello_is_answered_only_on_request() {
    let mut probe = Probe::connected(&[2]);
    probe.hello(2);
    assert!(probe.sent.is_empty(), "{:?}", probe.sent);
    probe.hello_with(2, true, 0);
    assert!(matches!(probe.take("Hello")[..], [(2, Message::Hello { wants_reply: false, .. })]));
}

#[test]
fn node_without_bucket_is_asked_again_after_long_pause() {
    let mut probe = Probe::new(settings());
    probe.reach(&[2]);
    probe.expect("Hello", &[2]);
    probe.say(2, Message::NotMember);
    probe.expect_after(10 * settings().greet_ms_max, "Hello", &[2]);
}

#[test]
fn member_is_evicted_after_denying_six_hellos() {
    let mut probe = Probe::connected(&[2]);
    probe.say(2, Message::NotMember);
    for _ in 0..6 {
        assert_eq!(probe.replica.members(), [2, NODE]);
        probe.fire(Timer::Hello);
        probe.say(2, Message::NotMember);
    }
    assert_eq!(probe.replica.take_evictions(), [MemberEviction { by: NODE, member: 2 }]);
}

#[test]
fn unreported_evictions_are_bounded() {
    let mut probe = Probe::new(settings());
    (0..=EVICTIONS_MAX as u64).for_each(|member| probe.replica.record_eviction(2, member));
    assert_eq!([(); 2].map(|()| probe.replica.take_evictions().len()), [EVICTIONS_MAX, 0]);
}

#[test]
fn evicted_node_is_notified_and_awaited_after_its_hello() {
    let mut probe = Probe::connected(&[2]);
    probe.event(Event::Retire(2));
    probe.hello(2);
    probe.expect("Members", &[2]);
    assert_eq!((probe.replica.stats().in_touch, probe.replica.possible_members()), (0, 1));
    probe.expect_after(STEP_MS / 10, "Hello", &[2]);
}

#[test]
fn node_beyond_member_limit_is_not_connected() {
    let mut probe = Probe::new(Config { members_max: 2, ..settings() }).connect(&[2]);
    probe.hello(3);
    assert_eq!(probe.replica.active_peers(), [2]);
}

#[test]
fn peer_state_is_kept_only_for_members_and_reachable_nodes() {
    let mut probe = Probe::connected(&[2]);
    probe.reach(&[2, 3, 4]);
    probe.event(Event::Declined(3));
    probe.reach(&[3]);
    assert_eq!(Vec::from_iter(probe.replica.peers.keys().copied()), [2, 3]);
    assert_eq!(probe.replica.possible_members(), 0);
}

/// Returns the time after which the replica evicts the members that are not among the reachable.
fn eviction_delay_ms(retire_ms: u64, members: &[u64], reachable: &[u64]) -> Option<u64> {
    let mut probe = Probe::new(Config { retire_ms, collect_ms: STEP_MS, ..settings() });
    members.iter().for_each(|member| probe.hello(*member));
    probe.reach(members);
    probe.pass(STEP_MS);
    probe.reach(reachable);
    (1..=12).map(|steps| steps * STEP_MS).find(|_| {
        probe.pass(STEP_MS);
        probe.replica.members().len() == 1 + reachable.len()
    })
}

#[test]
fn first_reachable_member_evicts_before_others() {
    assert_eq!(eviction_delay_ms(1_600, &[2, 7], &[7]), Some(1_600));
    assert_eq!(eviction_delay_ms(1_600, &[2, 7], &[2]), Some(1_800));
}

#[test]
fn eviction_needs_majority_and_timeout() {
    assert_eq!(eviction_delay_ms(1_600, &[6, 7, 8, 9], &[6, 7]), Some(1_600));
    assert_eq!(eviction_delay_ms(1_600, &[6, 7, 8], &[6]), None);
    assert_eq!(eviction_delay_ms(0, &[6, 7], &[6]), None);
}

#[test]
fn replica_learns_lineages_from_hellos_and_headers() {
    let mut probe = Probe::connected(&[2]);
    let mut expected = lineage(1);
    assert_eq!(probe.replica.group.ancestry, expected);
    probe.header.lineage = 7;
    probe.ack(2, 1);
    expected.add_current(7);
    assert_eq!(probe.restart().replica.group.ancestry, expected);
}
