//! The exchange of member tables, and the members that a restarted node remembers.

use macula_core::replica::ReplicaId;
use macula_core::settings::ms;

use super::probe::{
    COLLECT_MS, NODE, Probe, START, STEP_MS, evicted, holds, increment, left, settings, table,
    writer,
};
use crate::config::Config;
use crate::replication::membership::VERSION_STEP_MAX;
use crate::replication::message::Message;
use crate::replication::{Event, MemberEviction, RememberedMembers};

fn remembered(members: &[u64], last_departure: u64) -> RememberedMembers {
    RememberedMembers { members: members.iter().copied().collect(), last_departure }
}

/// Checks that an action makes the replica send its table to node 2 only once a pause is over.
#[track_caller]
fn expect_table_after(probe: &mut Probe, pause_ms: u64, action: fn(&mut Probe)) {
    probe.pass(pause_ms - 1);
    action(probe);
    probe.expect("Members", &[]);
    probe.pass(1);
    action(probe);
    probe.expect("Members", &[2]);
}

#[test]
fn member_table_tells_departure_from_eviction() {
    let table = table(&[(2, holds(9, 1)), (3, evicted(9)), left(7), left(8)]);
    assert_eq!([2, 3, 4, 7].map(|node| table.has_left(node)), [false, false, false, true]);
    assert_eq!(
        [1, 2, 3].map(|incarnation| table.has_ended(ReplicaId { node: 7, incarnation })),
        [true, true, false]
    );
    assert_eq!([6, 7, 8].map(|version| table.left_after(version)), [2, 1, 0]);
}

#[test]
fn member_entry_changes_only_for_later_incarnation() {
    assert_eq!([1, 2, 3].map(|other| holds(1, 2).join(&holds(1, other))), [false, false, true]);
}

#[test]
fn differing_table_is_answered_less_often_if_difference_lasts() {
    let mut probe = Probe::connected(&[2]);
    probe.report_members(2, &[(2, holds(1, 1)), (NODE, holds(1, START))]);
    probe.expect("Members", &[]);
    probe.report_members(2, &[]);
    probe.expect("Members", &[2]);
    expect_table_after(&mut probe, COLLECT_MS, |probe| probe.report_members(2, &[]));
    expect_table_after(&mut probe, STEP_MS, |probe| probe.report_members(2, &[(2, holds(1, 1))]));
}

#[test]
fn hello_of_earlier_incarnation_is_answered_with_table_at_limited_rate() {
    let mut probe = Probe::connected(&[2]);
    probe.header.start = 0;
    probe.hello(2);
    probe.expect("Members", &[2]);
    expect_table_after(&mut probe, STEP_MS, |probe| probe.hello(2));
}

#[test]
fn member_learns_of_refused_eviction_at_limited_rate() {
    let mut probe = Probe::connected(&[2, 3]);
    probe.may_evict = false;
    let evict = |probe: &mut Probe| probe.report_members(3, &[(2, evicted(1))]);
    evict(&mut probe);
    probe.expect("Members", &[2, 3]);
    expect_table_after(&mut probe, STEP_MS, evict);
}

#[test]
fn restricted_member_may_leave_and_report_eviction_of_disconnected_member() {
    let mut probe = Probe::connected(&[2, 3]);
    probe.may_evict = false;
    probe.reach(&[2]);
    probe.report_members(2, &[left(2), (3, evicted(2))]);
    assert_eq!((probe.replica.members(), probe.replica.stats().in_touch), (vec![NODE], 0));
    assert_eq!(probe.replica.take_evictions(), [MemberEviction { by: 2, member: 3 }]);
}

#[test]
fn reported_version_is_accepted_up_to_maximum_step() {
    let mut probe = Probe::connected(&[2, 3]);
    for (step, members) in [(VERSION_STEP_MAX + 1, 3), (VERSION_STEP_MAX, 2)] {
        probe.report_members(2, &[(3, evicted(1 + step))]);
        assert_eq!(probe.replica.members().len(), members);
    }
}

#[test]
fn report_adds_unreachable_members_up_to_an_eighth_of_table() {
    let mut probe = Probe::new(Config { members_max: 16, ..settings() }).connect(&[2]);
    assert_eq!([(); 2].map(|()| probe.replica.take_members_change()), [true, false]);
    probe.report_members(2, &[7, 8, 9].map(|node| (node, holds(1, 1))));
    assert!(probe.replica.take_members_change());
    assert_eq!(probe.restart().replica.members(), [2, NODE, 7, 8]);
}

#[test]
fn replica_skips_past_later_incarnation_of_its_node() {
    let mut probe = Probe::connected(&[2]);
    probe.report_members(2, &[(NODE, holds(1, 9_000_000))]);
    assert_eq!(probe.replica.bucket().replica().incarnation, 9_000_001);
}

#[test]
fn news_of_own_eviction_unconfirms_unreachable_members_that_table_lacks() {
    for (own, is_confirmed) in [(evicted(1), false), (evicted(0), true), (holds(1, START), true)] {
        let mut probe = Probe::connected(&[2, 3, 4]);
        probe.reach(&[2]);
        probe.report_members(2, &[(3, holds(1, 1)), (NODE, own)]);
        assert_eq!(
            [2, 3, 4].map(|node| probe.replica.group.members.holds(node)),
            [true, true, is_confirmed]
        );
        assert_eq!(probe.replica.members(), [2, 3, 4, NODE]);
    }
}

#[test]
fn old_departures_are_dropped_once_all_members_are_connected_for_long() {
    for (connected_ms, reachable, is_kept) in
        [(2 * COLLECT_MS - 1, 2, true), (2 * COLLECT_MS, 2, false), (2 * COLLECT_MS, 3, true)]
    {
        let mut probe = Probe::new(settings());
        probe.reach(&[2]);
        probe.hello(2);
        probe.push(2, increment(&mut writer(10, 2), "a"));
        probe.now += ms(connected_ms);
        probe.reach(&[reachable]);
        probe.report_members(2, &Vec::from_iter((10..28).map(left)));
        // Writers stay, and so do the latest sixteen departures.
        assert_eq!(
            [10, 11, 12].map(|node| probe.replica.group.members.has_left(node)),
            [true, is_kept, true]
        );
    }
}

#[test]
fn remembered_members_join_with_earliest_departure_of_nonempty_sets() {
    let mut all = remembered(&[], 1);
    for other in [remembered(&[2], 7), remembered(&[], 1), remembered(&[3], 4)] {
        all.join(other);
    }
    assert_eq!(all, remembered(&[2, 3], 4));
}

#[test]
fn remembered_member_counts_once_until_it_declines_or_is_evicted() {
    let mut probe = Probe::connected(&[2]);
    probe.event(Event::Remembered(remembered(&[2, 3, 4, 6], 0)));
    assert_eq!(probe.replica.members(), [2, 3, 4, NODE, 6]);
    probe.hello(3);
    assert_eq!(probe.replica.members(), [2, 3, 4, NODE, 6]);
    assert!(probe.replica.take_members_change());
    probe.event(Event::Declined(4));
    assert!(probe.replica.take_members_change());
    assert_eq!(probe.replica.members_to_remember(), remembered(&[2, 3, 6], 0));
    probe.event(Event::Retire(6));
    probe.event(Event::Retire(7));
    assert_eq!(probe.replica.take_evictions(), [MemberEviction { by: NODE, member: 6 }]);
}

#[test]
fn remembered_member_is_forgotten_when_table_shows_or_has_displaced_its_departure() {
    let mut probe = Probe::connected(&[2]);
    probe.event(Event::Remembered(remembered(&[3, 10], 10)));
    probe.session_with(2);
    assert_eq!(probe.take("Members"), [(2, Message::Members { table: table(&[]) })]);
    probe.report_members(2, &Vec::from_iter((10..=25).map(left)));
    assert_eq!(probe.replica.members(), [2, 3, NODE]);
    probe.report_members(2, &Vec::from_iter((10..=26).map(left)));
    assert_eq!(probe.replica.members(), [2, NODE]);
}
