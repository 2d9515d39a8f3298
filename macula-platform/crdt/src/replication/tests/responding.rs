//! Anti-entropy sessions that other members start, and the changes that wait for their end.

use super::probe::{NODE, Probe, START, STEP_MS, dots, increment, settings, writer};
use crate::config::Config;
use crate::limits::Limits;
use crate::replication::delta_sync::DEFERRED_MAX;
use crate::replication::message::{KeyStates, Message};
use crate::replication::replica::Timer;

fn open(session: u64, keys: u64) -> Message {
    Message::Open { session, keys, summary: 0, is_forced: false }
}

fn with_keys(config: Config, keys: usize, key_len: usize) -> Probe {
    let mut probe = Probe::new(config);
    (0..keys).for_each(|key| probe.write(&format!("{key:0key_len$}")));
    probe.connect(&[2, 3, 4])
}

/// Returns a replica in session 1 with node 2, which has seen two updates of node 3.
fn in_session(config: Config, keys: usize) -> Probe {
    let mut probe = with_keys(config, keys, 1);
    probe.say(2, open(1, 1));
    probe.say(2, Message::More { session: 1, from: 0, to: 1, context: Some(dots(3, 1, 2)) });
    probe.sent.clear();
    probe
}

#[test]
fn responder_offers_pages_to_peer_with_less_than_a_quarter_of_its_keys() {
    let mut probe = with_keys(settings(), 8, 1);
    for (keys, pages) in [(1, true), (2, false)] {
        probe.say(2, open(keys, keys));
        let begin = Message::Begin { session: keys, context: probe.context(), keys: 8, pages };
        assert_eq!(probe.take("Begin"), [(2, begin)]);
    }
}

#[test]
fn responder_admits_one_comparing_session_and_paging_ones_up_to_limit() {
    let mut probe = with_keys(Config { sessions_max: 2, ..settings() }, 1, 1);
    for (from, message, response) in [
        (2, open(1, 1), "Begin"),
        (3, open(2, 1), "Close"),
        (3, open(3, 0), "Begin"),
        (4, open(4, 0), "Close"),
        // A new session of a peer replaces its earlier one.
        (2, open(5, 1), "Begin"),
    ] {
        probe.say(from, message);
        probe.expect(response, &[from]);
    }
}

#[test]
fn page_fills_four_frames_or_half_a_message_and_has_at_least_one_key() {
    let key_len = 512 - increment(&mut writer(NODE, START), "a").delta.state.weight();
    for (message_len_max, keys) in [(1 << 20, 4), (2_048, 2), (2_047, 1), (512, 1)] {
        let mut probe =
            with_keys(Config { frame_len_max: 512, message_len_max, ..settings() }, 5, key_len);
        probe.say(2, open(1, 0));
        probe.say(2, Message::Page { session: 1, after: None });
        let [(2, Message::Paged { slots, last, .. })] = &probe.take("Paged")[..] else {
            panic!("expected one page")
        };
        assert_eq!((slots.len(), *last), (keys, false), "{message_len_max}");
    }
}

#[test]
fn responder_closes_session_on_empty_or_excessive_symbol_range() {
    for (to, response) in [(8_195, "Close"), (8_196, "Symbols"), (8_197, "Close")] {
        let mut probe = in_session(settings(), 1);
        probe.say(2, Message::More { session: 1, from: 8_195, to, context: None });
        probe.expect(response, &[2]);
    }
}

#[test]
fn responder_sends_no_symbols_before_it_has_context_of_peer() {
    let mut probe = Probe::connected(&[2]);
    probe.say(2, open(1, 1));
    probe.say(2, Message::More { session: 1, from: 0, to: 1, context: None });
    probe.expect("Symbols", &[]);
}

#[test]
fn responder_ends_session_without_claim_if_common_keys_differ() {
    let mut probe = in_session(settings(), 1);
    probe.say(2, Message::Offer { session: 1, common: 0, ids: vec![1] });
    assert_eq!(probe.take("Done"), [(2, Message::Done { session: 1, success: false })]);
    assert_eq!(probe.context(), dots(NODE, START, 1));
    probe.say(3, open(2, 1));
    probe.expect("Begin", &[3]);
}

#[test]
fn responder_requests_twice_as_many_keys_as_it_has_received() {
    let mut probe = in_session(settings(), 0);
    probe.say(2, Message::Offer { session: 1, common: 0, ids: (0..200).collect() });
    let slots = vec![KeyStates { key: "a".into(), states: Vec::new() }; 20];
    probe.say(2, Message::Slots { session: 1, first: 0, slots });
    let wanted = [0..32, 20..60].map(|ids| (2, Message::Want { session: 1, ids: ids.collect() }));
    assert_eq!(probe.take("Want"), wanted);
}

#[test]
fn full_responder_refuses_offered_states() {
    let limits = Limits { weight_max: 1, ..Limits::default() };
    let (mut probe, mut remote) = (in_session(Config { limits, ..settings() }, 0), writer(3, 1));
    let slots = ["a", "b"].map(|key| KeyStates {
        key: key.into(),
        states: vec![increment(&mut remote, key).delta.state],
    });
    probe.say(2, Message::Offer { session: 1, common: 0, ids: vec![1, 2] });
    probe.say(2, Message::Slots { session: 1, first: 1, slots: slots.into() });
    assert_eq!(probe.take("Close"), [(2, Message::Close { session: 1, refused: true })]);
    assert_eq!(probe.replica.stats().refused, 1);
}

#[test]
fn push_that_peer_of_session_had_seen_waits_until_session_times_out() {
    let mut probe = in_session(settings(), 0);
    probe.push(3, increment(&mut writer(3, 1), "seen"));
    probe.push(4, increment(&mut writer(4, 1), "new"));
    probe.expect("Ack", &[4]);
    assert_eq!(probe.due(Timer::SyncSessions), Some(7 * STEP_MS));
    // Each message extends the session.
    probe.pass(50);
    probe.say(2, open(1, 1));
    probe.expect_after(7 * STEP_MS, "Ack", &[3]);
    assert_eq!(probe.keys(), ["new", "seen"]);
}

#[test]
fn deferred_pushes_are_bounded_and_do_not_restore_removed_key() {
    let mut probe = in_session(settings(), 0);
    let change = increment(&mut writer(3, 1), "a");
    (0..=DEFERRED_MAX).for_each(|_| probe.push(3, change.clone()));
    probe.say(2, Message::Offer { session: 1, common: 0, ids: Vec::new() });
    probe.expect("Ack", &[3; DEFERRED_MAX]);
    assert!(probe.keys().is_empty());
}

#[test]
fn restart_of_peer_ends_its_session_and_releases_pushes_of_others() {
    let mut probe = in_session(settings(), 0);
    probe.push(3, increment(&mut writer(3, 1), "a"));
    probe.header.start = 2;
    probe.hello(4);
    probe.expect("Ack", &[]);
    probe.hello(2);
    probe.expect("Ack", &[3]);
}
