//! Delta push: retries, acknowledgements, and the buffer of unacknowledged changes.

use std::sync::Arc;

use macula_core::machine::Machine as _;
use macula_core::replica::ReplicaId;

use super::probe::{NODE, Probe, START, WALL, dots, increment, numbers, settings, writer};
use crate::bucket::KeyDelta;
use crate::config::Config;
use crate::limits::Limits;
use crate::replication::KeyMutation;
use crate::replication::buffer::{Buffer, len_of};
use crate::replication::message::Message;
use crate::types::LwwRegister;

fn change(key: &str) -> Arc<KeyDelta> {
    Arc::new(increment(&mut writer(NODE, START), key))
}

#[test]
fn push_is_repeated_with_backoff_until_member_counts_as_unresponsive() {
    let mut probe =
        Probe::new(Config { push_retry_ms: 50, push_tries_max: 2, ..settings() }).connect(&[2]);
    probe.write("a");
    probe.expect("Push", &[2]);
    assert_eq!(probe.replica.poll_timeout().unwrap().1, "delta not acknowledged");
    probe.expect_after(50, "Push", &[2]);
    probe.expect_after(100, "Push", &[2]);
    probe.expect_after(200, "Hello", &[2]);
    probe.expect("Push", &[]);
    assert_eq!((probe.replica.stats().in_touch, probe.replica.stats().buffered), (0, 0));
    probe.write("b");
    assert_eq!(probe.replica.stats().buffered, 0);
}

#[test]
fn push_waits_for_acknowledgement_of_earlier_changes() {
    let mut probe = Probe::connected(&[2, 3]);
    probe.write("a");
    probe.write("b");
    probe.expect("Push", &[2, 3]);
    probe.ack(3, 1);
    probe.expect("Push", &[3]);
}

#[test]
fn buffer_keeps_change_until_its_receivers_have_acknowledged() {
    let mut probe = Probe::connected(&[2, 3]);
    probe.write("a");
    probe.write("b");
    // A later member gets these changes by anti-entropy.
    probe.hello(4);
    for (peer, number, kept) in [(2, 1, 2), (2, 2, 2), (3, 1, 1), (3, 2, 0)] {
        probe.ack(peer, number);
        assert_eq!(probe.replica.stats().buffered, kept * len_of(&change("a")));
    }
}

#[test]
fn buffer_overflow_requires_anti_entropy_only_of_members_that_lack_dropped_change() {
    let buffer_len_max = 2 * len_of(&change("a"));
    let mut probe = Probe::new(Config { buffer_len_max, ..settings() }).connect(&[2, 3]);
    probe.write("a");
    probe.ack(3, 1);
    probe.write("b");
    probe.write("c");
    assert_eq!([2, 3].map(|peer| probe.replica.peers[&peer].needs_sync), [true, false]);
    probe.sent.clear();
    probe.ack(2, 1);
    let [(2, Message::Push { numbers: pushed, .. })] = &probe.take("Push")[..] else {
        panic!("expected one push")
    };
    assert_eq!(*pushed, numbers(&[2, 3]));
}

#[test]
fn full_replica_refuses_push_and_needs_anti_entropy() {
    let limits = Limits { weight_max: 1, ..Limits::default() };
    let mut probe = Probe::new(Config { limits, ..settings() }).connect(&[2]);
    let mut remote = writer(2, 1);
    for (key, taken, refused) in
        [("a", numbers(&[1]), numbers(&[])), ("b", numbers(&[]), numbers(&[1]))]
    {
        probe.push(2, increment(&mut remote, key));
        assert_eq!(probe.replica.peers[&2].needs_sync, !refused.is_empty());
        assert_eq!(probe.take("Ack"), [(2, Message::Ack { start: 1, numbers: taken, refused })]);
    }
    assert_eq!((probe.replica.stats().joined, probe.replica.stats().refused), (1, 1));
}

#[test]
fn change_length_counts_header_key_state_and_spans() {
    let mut change = increment(&mut writer(2, 1), "key");
    change.delta.context.join(&dots(3, 1, 1));
    assert_eq!(len_of(&change) - change.delta.state.weight(), 43);
}

#[test]
fn buffer_fills_batch_up_to_its_length() {
    let mut buffer = Buffer::after(7);
    assert_eq!(["a", "b", "c", "d"].map(|key| buffer.push(change(key))), [8, 9, 10, 11]);
    let three = 3 * len_of(&change("a"));
    assert_eq!(buffer.next(0, &numbers(&[]), three).1, numbers(&[8, 9, 10]));
    assert_eq!(buffer.next(0, &numbers(&[]), three - 1).1, numbers(&[8, 9]));
}

#[test]
fn buffer_merges_into_unsent_change_after_earlier_one_is_dropped() {
    let mut buffer = Buffer::default();
    assert_eq!([buffer.push(change("a")), buffer.seal(), buffer.push(change("a"))], [1, 1, 2]);
    buffer.drop_before(2);
    assert_eq!(buffer.push(change("a")), 2);
}

#[test]
fn buffer_removes_collected_replicas_from_changes() {
    let (mut buffer, mut change) = (Buffer::default(), increment(&mut writer(2, 1), "a"));
    change.delta.context.join(&dots(9, 1, 3));
    buffer.push(Arc::new(change));
    buffer.forget(&[ReplicaId { node: 9, incarnation: 1 }]);
    assert_eq!(buffer.next(0, &numbers(&[]), 1).0[0].delta.context, dots(2, 1, 1));
}

#[test]
fn stats_show_size_writes_and_clock_faults() {
    let mut probe = Probe::connected(&[2, 3]);
    for (node, wall) in [(2, WALL), (3, WALL * 2)] {
        let change = writer(node, 1)
            .update("a", wall, |register: &LwwRegister, write| register.set([1], write));
        probe.push(node, change.unwrap());
    }
    let set = KeyMutation::of(|register: &LwwRegister, write| register.set([2], write));
    probe.replica.write(probe.now, WALL / 2, "b", set).unwrap();
    let stats = probe.replica.stats();
    assert_eq!((stats.written, stats.skewed, stats.set_back), (1, 1, 1));
    assert_eq!((stats.members, stats.spans, stats.weight), (3, 3, probe.replica.bucket().weight()));
}
