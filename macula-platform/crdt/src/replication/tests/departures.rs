//! The steps of a handover, and of leaving a bucket.

use super::probe::{NODE, Probe, STEP_MS, WITHIN, WITHIN_MS, left, settings};
use crate::replication::message::Message;
use crate::replication::{ConsistencyLevel, Event, UpdateFailure};

fn leave(probe: &mut Probe, level: ConsistencyLevel) {
    probe.event(Event::Leave { ticket: 1, level, within: WITHIN });
}

/// Returns a replica that has announced its departure. Node 2 has its data, and node 3 may not.
fn notifying() -> Probe {
    let mut probe = Probe::connected(&[2, 3]);
    leave(&mut probe, ConsistencyLevel::N(2));
    probe.expect("Members", &[]);
    probe.confirm(2);
    probe.expect("Members", &[2, 3]);
    probe
}

/// Returns a replica that has begun to hand over one key. The other nodes do not hold the bucket.
fn handing_over(members: &[u64], others: &[u64], spare: usize) -> Probe {
    let mut probe = Probe::new(settings());
    probe.write("a");
    let mut probe = probe.connect(members);
    probe.reach(&[members, others].concat());
    others.iter().for_each(|node| probe.say(*node, Message::NotMember));
    probe.event(Event::HandOver { ticket: 1, spare, within: WITHIN });
    probe
}

#[test]
fn leave_completes_when_member_with_data_confirms() {
    let mut probe = notifying();
    probe.hello(3);
    assert!(!probe.replica.has_left());
    probe.hello(2);
    assert_eq!(probe.results, [Ok((2, 2))]);
    probe.event(Event::Cancel(1));
    assert!(probe.replica.has_left());
}

#[test]
fn leave_fails_when_all_members_with_data_leave_too() {
    let mut probe = notifying();
    probe.report_members(2, &[left(2)]);
    assert_eq!(
        probe.results,
        [Err(UpdateFailure::NotReached { reached: 1, wanted: 2, members: 1 })]
    );
    assert_eq!(probe.replica.members(), [3, NODE]);
}

#[test]
fn leave_refuses_writes_until_its_ticket_is_cancelled() {
    let mut probe = notifying();
    for ticket in [2, 1] {
        probe.event(Event::Cancel(ticket));
        probe.remove("a", ConsistencyLevel::Local);
    }
    assert_eq!(probe.results, [Err(UpdateFailure::Leaving), Ok((2, 3))]);
}

#[test]
fn leave_of_only_member_fails_at_once() {
    let mut probe = Probe::connected(&[]);
    leave(&mut probe, ConsistencyLevel::All);
    assert_eq!(
        probe.results,
        [Err(UpdateFailure::NotReached { reached: 1, wanted: 2, members: 1 })]
    );
}

#[test]
fn local_leave_waits_for_no_confirmation() {
    let mut probe = Probe::connected(&[2]);
    leave(&mut probe, ConsistencyLevel::Local);
    probe.expect("Members", &[2]);
    assert!(probe.replica.has_left());
}

#[test]
fn leave_of_unused_bucket_times_out_after_all_tries_of_a_step() {
    let mut probe = Probe::connected(&[2]);
    probe.event(Event::LeaveUnused { ticket: 1 });
    let failure = UpdateFailure::NotReached { reached: 1, wanted: 2, members: 2 };
    assert_eq!(probe.result_after(6 * STEP_MS), Err(failure));
}

#[test]
fn hand_over_compares_with_each_reachable_member() {
    let mut probe = handing_over(&[2, 3, 4], &[], 0);
    probe.reach(&[2, 3]);
    probe.confirm(2);
    assert_eq!(probe.results, []);
    probe.confirm(3);
    assert_eq!(probe.results, [Ok((3, 4))]);
    assert!(probe.invited.is_empty());
}

#[test]
fn hand_over_ends_when_each_node_has_refused_twice() {
    let mut probe = handing_over(&[], &[2, 3], 0);
    for refusals in 0..4 {
        assert_eq!((probe.invited.len(), probe.results.len()), (refusals + 1, 0));
        probe.say(probe.invited[refusals], Message::NotMember);
    }
    probe.invited.sort_unstable();
    assert_eq!(probe.invited, [2, 2, 3, 3]);
    assert_eq!(probe.results, [Ok((1, 1))]);
}

#[test]
fn hand_over_fails_if_spare_node_ignores_invitations() {
    let mut probe = handing_over(&[2, 3], &[4], 1);
    probe.confirm(2);
    probe.confirm(3);
    probe.pass(STEP_MS - 1);
    assert_eq!(probe.invited, [4]);
    probe.pass(1);
    assert_eq!(probe.invited, [4, 4]);
    let failure = UpdateFailure::NotReached { reached: 3, wanted: 4, members: 3 };
    assert_eq!(probe.result_after(WITHIN_MS - STEP_MS), Err(failure));
    assert_eq!(probe.invited, [4, 4]);
}
