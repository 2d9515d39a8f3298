//! Anti-entropy sessions that the replica starts.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::disk::Disk;
use super::probe::{NODE, Probe, STEP_MS, WITHIN, dots, increment, settings, writer};
use crate::config::Config;
use crate::context::DotSet;
use crate::replication::Event;
use crate::replication::anti_entropy::riblt::{Sketch, Symbol};
use crate::replication::membership::SYNC_SOON_MS;
use crate::replication::message::{KeyStates, Message, SymbolRange};
use crate::replication::replica::Timer;

/// Returns the numbers of completed and of aborted sessions since the members connected.
fn sessions(probe: &Probe) -> (u64, u64) {
    let stats = probe.replica.stats();
    (stats.compared - 1, stats.given_up)
}

#[test]
fn regular_sessions_have_jitter_and_every_eighth_compares_all_states() {
    let mut probe = Probe::new(Config { sync_ms: 4, ..settings() }).connect(&[2]);
    let mut waits = BTreeSet::new();
    for number in 2..=32 {
        waits.extend(probe.due(Timer::Sync));
        probe.fire(Timer::Sync);
        let [(2, Message::Open { session, is_forced, .. })] = probe.take("Open")[..] else {
            panic!("expected one session")
        };
        assert_eq!(is_forced, number % 8 == 0, "session {number}");
        probe.say(2, Message::Equal { session });
    }
    assert_eq!(waits, BTreeSet::from([3, 4, 5, 6]));
}

#[test]
fn differing_hello_starts_session_soon_unless_difference_is_gone() {
    let mut probe = Probe::connected(&[2]);
    probe.hello_with(2, false, 0);
    probe.confirm(2);
    probe.pass(SYNC_SOON_MS);
    probe.expect("Open", &[]);
    probe.hello_with(2, false, 0);
    probe.pass(SYNC_SOON_MS);
    probe.expect("Open", &[2]);
}

#[test]
fn initiator_runs_one_session_at_a_time() {
    let mut probe = Probe::connected(&[2, 3]);
    probe.session_with(2);
    probe.hello_with(3, false, 0);
    probe.fire(Timer::Sync);
    probe.expect("Open", &[]);
}

#[test]
fn initiator_repeats_request_and_then_gives_up() {
    let mut probe = Probe::connected(&[2]);
    probe.session_with(2);
    for _ in 0..settings().step_tries_max {
        probe.expect_after(STEP_MS, "Open", &[2]);
    }
    probe.expect_after(STEP_MS, "Hello", &[2]);
    assert_eq!(sessions(&probe), (0, 1));
}

#[test]
fn session_exchanges_only_differences_despite_duplicates_and_third_member() {
    let mut probe = Probe::connected(&[2, 3]);
    let mut peer = Probe::start(settings(), 2, Disk::default()).connect(&[NODE]);
    let common = increment(&mut writer(3, 1), "common");
    probe.push(3, common.clone());
    peer.push(NODE, common);
    probe.write("ours");
    peer.write("theirs");
    probe.hello_with(2, false, 0);
    probe.fire(Timer::Sync);
    for (request, response) in [
        ("Open", "Begin"),
        ("More", "Symbols"),
        ("Want", "Slots"),
        ("Offer", "Want"),
        ("Slots", "Done"),
    ] {
        let [(2, message)] = &probe.take(request)[..] else { panic!("expected one {request}") };
        assert_eq!(probe.due(Timer::SyncStep), Some(STEP_MS));
        peer.say(NODE, message.clone());
        let (_, message) = peer.take(response).remove(0);
        probe.sent.clear();
        probe.say(3, message.clone());
        assert!(probe.sent.values().flatten().all(|(to, _)| *to == 3), "{:?}", probe.sent);
        assert_eq!(sessions(&probe), (0, 0));
        probe.say(2, message.clone());
        // A repeated request is answered again.
        if response != "Want" {
            probe.say(2, message);
        }
    }
    assert_eq!((sessions(&probe), probe.context()), ((1, 0), peer.context()));
    for side in [probe, peer] {
        assert_eq!(side.keys(), ["common", "ours", "theirs"]);
        assert_eq!(side.replica.stats().fetched, 1);
    }
}

#[test]
fn initiator_ignores_end_of_other_session() {
    let mut probe = Probe::connected(&[2]);
    let session = probe.session_with(2);
    probe.say(2, Message::Equal { session: !session });
    for refused in [false, true] {
        probe.say(2, Message::Close { session: !session, refused });
    }
    assert_eq!(sessions(&probe), (0, 0));
    probe.say(2, Message::Close { session, refused: false });
    assert_eq!(sessions(&probe), (0, 1));
}

#[test]
fn initiator_sizes_symbol_requests_by_expected_difference() {
    for (updates, keys, first, second) in
        [(1, 1, 32, 64), (80, 900, 110, 142), (900, 320, 440, 495)]
    {
        let mut probe = Probe::connected(&[2]);
        let session = probe.session_with(2);
        probe.say(2, Message::Begin { session, context: dots(2, 1, updates), keys, pages: false });
        let context = Some(DotSet::default());
        assert_eq!(
            probe.take("More"),
            [(2, Message::More { session, from: 0, to: first, context })]
        );
        // Empty and repeated ranges do not count.
        for len in [0, first, first] {
            let symbols = (0..len).map(|sum| Symbol { sum, check: 0, count: 2 }).collect();
            probe.say(
                2,
                Message::Symbols { session, symbols: SymbolRange { from: 0, keys, symbols } },
            );
        }
        let more = Message::More { session, from: first, to: second, context: None };
        assert_eq!(probe.take("More"), [(2, more)]);
    }
}

#[test]
fn initiator_aborts_session_when_symbols_name_key_that_it_lacks() {
    let mut probe = Probe::connected(&[2]);
    let session = probe.session_with(2);
    probe.say(2, Message::Begin { session, context: dots(2, 1, 1), keys: 1, pages: false });
    // With negated counts, the number appears to be one that only the initiator has.
    let mut symbols = Sketch::of(std::iter::once(42)).symbols(0..32).to_vec();
    for symbol in &mut symbols {
        symbol.count = -symbol.count;
    }
    probe.say(2, Message::Symbols { session, symbols: SymbolRange { from: 0, keys: 1, symbols } });
    assert_eq!(sessions(&probe), (0, 1));
    probe.expect("Offer", &[]);
}

#[test]
fn page_removes_absent_keys_only_within_its_range() {
    let (mut probe, mut remote) = (Probe::connected(&[2]), writer(2, 1));
    for key in ["a", "b", "c", "d"] {
        probe.push(2, increment(&mut remote, key));
    }
    remote.remove("a").unwrap();
    remote.remove("d").unwrap();
    let (session, context) = (probe.session_with(2), remote.context().clone());
    probe.say(2, Message::Begin { session, context, keys: 2, pages: true });
    probe.expect("Page", &[2]);
    let page = |session, after: Option<&str>, key: &str, last| {
        let slots = vec![KeyStates::of(&remote, key.into())];
        Message::Paged { session, after: after.map(Arc::from), slots, last }
    };
    probe.say(2, page(!session, None, "b", true));
    probe.say(2, page(session, None, "b", false));
    assert_eq!(probe.keys(), ["b", "c", "d"]);
    assert_eq!(probe.take("Page"), [(2, Message::Page { session, after: Some("b".into()) })]);
    probe.say(2, page(session, Some("b"), "c", true));
    let probe = probe.restart();
    assert_eq!(probe.keys(), ["b", "c"]);
    assert_eq!(probe.context(), *remote.context());
}

#[test]
fn initiator_yields_only_unanswered_session_to_smaller_node() {
    for (from, has_begun, response) in
        [(2, false, "Begin"), (7, false, "Close"), (2, true, "Close")]
    {
        let mut probe = Probe::connected(&[2, 7]);
        let session = probe.session_with(7);
        if has_begun {
            probe.say(7, Message::Begin { session, context: dots(7, 1, 1), keys: 1, pages: false });
        }
        probe.say(from, Message::Open { session: 1, keys: 1, summary: 0, is_forced: false });
        probe.expect(response, &[from]);
    }
}

#[test]
fn repeated_refusals_pause_sessions_until_member_reconnects() {
    let mut probe = Probe::connected(&[2]);
    probe.hello_with(2, false, 0);
    let pauses = [(); 6].map(|()| {
        let (peer, session) = probe.next_session();
        probe.say(peer, Message::Close { session, refused: true });
        probe.due(Timer::Sync).unwrap()
    });
    assert_eq!(pauses[3..], [150, 300, 600]);
    probe.reach(&[]);
    assert_eq!(probe.replica.peers[&2].pause_end(), None);
    probe.reach(&[2]);
    probe.hello(2);
    probe.pass(SYNC_SOON_MS);
    probe.expect("Open", &[2]);
}

#[test]
fn next_session_follows_at_once_only_after_success_that_a_caller_awaits() {
    for (is_awaited, succeeds) in [(true, true), (true, false), (false, true)] {
        let mut probe = Probe::connected(&[2, 3]);
        probe.hello_with(2, false, 0);
        probe.hello_with(3, false, 0);
        if is_awaited {
            probe.event(Event::HandOver { ticket: 1, spare: 0, within: WITHIN });
        }
        let (peer, session) = probe.next_session();
        let close = Message::Close { session, refused: false };
        probe.say(peer, if succeeds { Message::Equal { session } } else { close });
        assert_eq!(probe.due(Timer::Sync) == Some(0), is_awaited && succeeds);
    }
}

#[test]
fn initiator_aborts_session_only_when_its_peer_restarts() {
    let mut probe = Probe::connected(&[2, 3]);
    probe.session_with(2);
    for (peer, start, aborted) in [(2, 1, 0), (3, 2, 0), (2, 2, 1)] {
        probe.header.start = start;
        probe.hello(peer);
        assert_eq!(sessions(&probe), (0, aborted));
    }
}
