//! Operations that wait for members: the first load, reads, and writes that change nothing.

use std::time::Duration;

use super::probe::{NODE, Probe, STEP_MS, WITHIN, dots, increment, settings, writer};
use crate::bucket::Bucket;
use crate::replication::message::{KeyStates, Message};
use crate::replication::{ConsistencyLevel, Event, RememberedMembers, UpdateFailure};

fn read(probe: &mut Probe) {
    probe.event(Event::Read {
        ticket: 1,
        key: "a".into(),
        level: ConsistencyLevel::All,
        within: WITHIN,
    });
}

fn states(bucket: &Bucket, key: &str) -> Message {
    let other = Some((KeyStates::of(bucket, key.into()), bucket.context().clone()));
    Message::ReadResult { read: 1, other }
}

#[test]
fn load_stops_waiting_for_silent_node_only_with_data_of_synced_member() {
    for (has_synced, author, ms, result) in [
        (true, 2, 2 * STEP_MS, Ok((0, 0))),
        (false, 2, 900, Err(UpdateFailure::NotLoaded)),
        (true, NODE, 900, Err(UpdateFailure::NotLoaded)),
    ] {
        let mut probe = Probe::new(settings());
        probe.reach(&[2, 3]);
        probe.hello(2);
        probe.push(2, increment(&mut writer(author, 1), "a"));
        if has_synced {
            probe.confirm(2);
        }
        probe.event(Event::Load { ticket: 1, within: Duration::from_millis(900) });
        assert_eq!(probe.result_after(ms), result);
    }
}

#[test]
fn isolation_is_reported_once_if_no_known_member_was_reached() {
    for (known, reached, is_isolated) in
        [(vec![2], vec![], true), (vec![2], vec![3], false), (vec![], vec![], false)]
    {
        let mut probe = Probe::new(settings());
        let members = known.into_iter().collect();
        probe.event(Event::Remembered(RememberedMembers { members, last_departure: 0 }));
        let mut probe = probe.connect(&reached);
        assert!(probe.replica.is_loaded());
        assert_eq!([(); 2].map(|()| probe.replica.take_isolation()), [is_isolated, false]);
    }
}

#[test]
fn read_is_repeated_to_members_without_valid_response() {
    let mut probe = Probe::connected(&[2, 3]);
    read(&mut probe);
    probe.expect("Read", &[2, 3]);
    probe.say(2, states(&writer(2, 1), "a"));
    probe.say(3, states(&writer(3, 1), "other"));
    probe.expect_after(STEP_MS, "Read", &[3]);
    probe.say(3, Message::ReadResult { read: 1, other: None });
    assert_eq!(probe.results, [Ok((3, 3))]);
}

#[test]
fn read_joins_removal_and_marks_only_stale_member_for_anti_entropy() {
    let (mut probe, mut remote) = (Probe::connected(&[2, 3]), writer(2, 1));
    probe.push(2, increment(&mut remote, "a"));
    let stale = states(&remote, "a");
    remote.remove("a").unwrap();
    probe.replica.set_reports_changes(true);
    read(&mut probe);
    probe.say(2, states(&remote, "a"));
    probe.say(3, stale);
    assert!(probe.keys().is_empty());
    assert_eq!((probe.changed.len(), &probe.changed[0].delta.context), (1, &dots(2, 1, 1)));
    assert_eq!([2, 3].map(|peer| probe.replica.peers[&peer].needs_sync), [false, true]);
}

#[test]
fn read_response_has_states_only_if_digests_differ() {
    let mut probe = Probe::connected(&[2]);
    probe.write("a");
    let bucket = probe.replica.bucket().clone();
    for digests in [Vec::new(), vec![bucket.slot("a")[0].digest()]] {
        probe.say(2, Message::Read { read: 1, key: "a".into(), digests });
    }
    let same = Message::ReadResult { read: 1, other: None };
    assert_eq!(probe.take("ReadResult"), [(2, states(&bucket, "a")), (2, same)]);
}

#[test]
fn write_without_change_waits_for_earlier_changes() {
    let mut probe = Probe::connected(&[2]);
    probe.write("a");
    probe.remove("absent", ConsistencyLevel::All);
    assert_eq!(probe.results, []);
    probe.ack(2, 1);
    assert_eq!(probe.results, [Ok((2, 2))]);
}
