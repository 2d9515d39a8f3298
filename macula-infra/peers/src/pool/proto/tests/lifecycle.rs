//! Backoff, replacement and end of connections, and their counters.

use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::settings::{DAY, HOUR, MINUTE, secs};

use super::super::{
    ADOPTED, AcquireId, CloseReason, ConnId, Input, Output, Policy, ProtectReason, Stats,
};
use super::directed::{
    accepted, close, closed, dial, dialed, drain_as, retire, use_it, via_relay, want,
};
use super::{address, begin, failed, ms, nodes, policy, tell, wake};
use crate::pool::{AddressBook, Config, ConnectError};

fn deny(request: u64, reason: ConnectError) -> Output {
    Output::Deny { request: AcquireId(request), reason }
}

#[test]
fn stats_count_each_event_once() {
    let (now, nodes, none) = (begin(), nodes(2), Stats::default());
    let peer = nodes[0];
    let (request, own) = (|| want(1, peer, &[]).input, |conn| dialed(1, conn, peer));
    let theirs = |conn, incarnation| accepted(conn, peer, incarnation);
    let (one, two) = (Stats { accepted: 1, ..none }, Stats { accepted: 2, live: 2, ..none });
    let granted = Stats { dials: 1, granted: 1, live: 2, ..none };
    for (inputs, expected) in [
        (vec![request(), failed(1)], Stats { dials: 1, dial_failures: 1, denied: 1, ..none }),
        (vec![request(), own(1), own(2)], Stats { duplicates: 1, ..granted }),
        (vec![request(), own(1), theirs(2, 1)], Stats { accepted: 1, duplicates: 1, ..granted }),
        (vec![request(), own(1), via_relay(theirs(2, 1))], Stats { accepted: 1, ..granted }),
        (
            vec![request(), via_relay(own(1)), theirs(2, 1)],
            Stats { accepted: 1, upgraded: 1, ..granted },
        ),
        (vec![theirs(1, 1), theirs(2, 1)], Stats { duplicates: 1, ..two }),
        (vec![theirs(1, 1), theirs(2, 2)], Stats { stale: 1, ..two }),
        (vec![theirs(1, 2), theirs(2, 1)], Stats { stale: 1, ..two }),
        (vec![theirs(1, 1), closed(1, false)], Stats { lost: 1, ..one }),
        (vec![theirs(1, 1), closed(1, true)], one),
        (vec![theirs(1, 1), Input::Draining { conn: ConnId(1) }, closed(1, false)], one),
    ] {
        let mut policy = Policy::new(
            nodes[1],
            Config::default(),
            AddressBook::default(),
            SeededRng::from_seed(1),
        );
        policy.book.add(peer, [address(1)]);
        for input in &inputs {
            policy.handle(now, input.clone());
        }
        assert_eq!(policy.stats(), expected, "{inputs:?}");
    }
}

#[test]
fn stats_count_upgrade_by_dialler_of_relayed_connection() {
    let (now, peer) = (begin(), nodes(8)[1]);
    let own = |conn| Input::Dialed {
        attempt: ADOPTED,
        conn: ConnId(conn),
        peer,
        incarnation: 1,
        relayed: false,
        tunnel: None,
    };
    for [first, second] in [[own(1), own(2)], [accepted(1, peer, 1), accepted(2, peer, 1)]] {
        let mut policy = policy(Config::default());
        tell(&mut policy, now, via_relay(first));
        tell(&mut policy, now, second.clone());
        let stats = policy.stats();
        assert_eq!((stats.upgraded, stats.duplicates), (1, 0), "{second:?}");
    }
}

#[test]
fn early_losses_cause_short_backoff_until_connection_lasts() {
    let (mut policy, mut now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    let early = [0, 50, 100, 200, 400, 500, 500].map(|backoff_ms| (9_999, backoff_ms));
    let losses = early.into_iter().chain([(10_000, 0), (0, 0), (0, 50)]);
    for (conn, (age_ms, backoff_ms)) in (1..).zip(losses) {
        tell(&mut policy, now, accepted(conn, peer, 1));
        now += ms(age_ms);
        tell(&mut policy, now, closed(conn, false));
        assert_eq!(policy.poll_timeout(), None, "a timer outlived its connection");
        let reason = match backoff_ms {
            0 => ConnectError::NoAddress,
            _ => ConnectError::BackingOff { retry_in: ms(backoff_ms) },
        };
        assert_eq!(tell(&mut policy, now, want(conn, peer, &[])), [deny(conn, reason)]);
    }
}

#[test]
fn backoff_varies_in_both_directions() {
    let (now, nodes) = (begin(), nodes(2));
    let mut delays = Vec::from_iter((0..100).map(|seed| {
        let mut policy = Policy::new(
            nodes[0],
            Config::default(),
            AddressBook::default(),
            SeededRng::from_seed(seed),
        );
        tell(&mut policy, now, want(1, nodes[1], &[1]));
        tell(&mut policy, now, failed(1));
        match tell(&mut policy, now, want(2, nodes[1], &[1])).pop() {
            Some(Output::Deny { reason: ConnectError::BackingOff { retry_in }, .. }) => retry_in,
            other => panic!("no backoff: {other:?}"),
        }
    }));
    delays.sort_unstable();
    assert!((ms(40)..ms(42)).contains(&delays[0]), "{delays:?}");
    assert!((ms(58)..ms(60)).contains(&delays[99]), "{delays:?}");
}

#[test]
fn backoff_ends_at_network_change() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    policy.book.add(peer, [address(1)]);
    for input in [want(1, peer, &[]).input, failed(1), Input::NetworkChanged] {
        tell(&mut policy, now, input);
    }
    assert_eq!(tell(&mut policy, now, want(2, peer, &[1])), [dial(2, peer, 1)]);
}

#[test]
fn redial_is_cancelled_with_last_protection() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    let classes = [ProtectReason::Voter, ProtectReason::Pinned];
    for reason in classes {
        tell(&mut policy, now, Input::Protect { peer, reason }.at(vec![address(1)]));
    }
    tell(&mut policy, now, failed(1));
    let timers = classes.map(|reason| {
        tell(&mut policy, now, Input::Unprotect { peer, reason });
        policy.poll_timeout()
    });
    assert_eq!(timers, [Some((now + ms(50), "redial")), None]);
}

#[test]
fn learned_address_keeps_pace_of_race() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, want(1, peer, &[1]));
    for (at, port) in [(100, 2), (200, 3)] {
        tell(&mut policy, now + ms(at), Input::Learned { peer }.at(vec![address(port)]));
        assert_eq!(policy.poll_timeout(), Some((now + ms(350), "race")));
    }
}

#[test]
fn incoming_connection_is_granted_without_known_address() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, accepted(1, peer, 1));
    let grant = Output::Grant { request: AcquireId(1), conn: ConnId(1) };
    assert_eq!(tell(&mut policy, now, want(1, peer, &[])), [grant]);
}

#[test]
fn connection_to_earlier_incarnation_fails_request_only_if_its_dial_has_ended() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    for input in [
        accepted(1, peer, 2).into(),
        Input::Draining { conn: ConnId(1) }.into(),
        want(1, peer, &[1]),
    ] {
        tell(&mut policy, now, input);
    }
    assert_eq!(tell(&mut policy, now, dialed(9, 2, peer)), [close(2, CloseReason::Stale)]);
    let denied =
        deny(1, ConnectError::Failed { why: "the node has restarted during the dial".to_owned() });
    assert_eq!(tell(&mut policy, now, dialed(1, 3, peer)), [close(3, CloseReason::Stale), denied]);
}

#[test]
fn busy_connection_is_asked_again_when_idle_but_not_within_a_second() {
    for (used_s, asked_s) in [(80, 170), (0, 91)] {
        let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
        let last_used = now + secs(used_s);
        tell(&mut policy, now, accepted(1, peer, 1));
        wake(&mut policy, now + secs(90));
        tell(&mut policy, now + secs(90), Input::Busy { conn: ConnId(1), last_used });
        assert_eq!(wake(&mut policy, now + secs(asked_s) - ms(1)), []);
        assert_eq!(wake(&mut policy, now + secs(asked_s)), [retire(1, last_used)]);
    }
}

#[test]
fn old_connection_of_protected_peer_is_drained_unless_node_can_replace_it() {
    let (now, peer, reason) = (begin(), nodes(8)[1], ProtectReason::Pinned);
    for (opened, addresses) in
        [(accepted(1, peer, 1), vec![address(1)]), (dialed(9, 1, peer), vec![])]
    {
        let mut policy = policy(Config { idle_ttl: DAY, ..Config::default() });
        tell(&mut policy, now, opened);
        tell(&mut policy, now, Input::Protect { peer, reason }.at(addresses));
        assert_eq!(wake(&mut policy, now + HOUR * 2)[0], drain_as(1, CloseReason::Lifetime));
        assert_eq!(policy.stats().aged, 1);
    }
}

#[test]
fn relayed_connection_of_peer_replaces_its_direct_one_from_two_seconds_on() {
    for (age_ms, replaces) in [(1_999, false), (2_000, true)] {
        let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
        tell(&mut policy, now, accepted(1, peer, 1));
        let outputs = tell(&mut policy, now + ms(age_ms), via_relay(accepted(2, peer, 1)));
        assert_eq!(outputs.contains(&use_it(peer, 2)), replaces);
    }
}

#[test]
fn upgrade_dials_only_relayed_peer_without_running_dial() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    policy.book.add(peer, [address(1)]);
    tell(&mut policy, now, via_relay(accepted(1, peer, 1)));
    assert_eq!(wake(&mut policy, now + secs(1)), [dial(1, peer, 1)]);
    assert_eq!(wake(&mut policy, now + secs(3)), []);
    tell(&mut policy, now + secs(3), dialed(1, 2, peer));
    assert_eq!(wake(&mut policy, now + secs(60)), []);
}

#[test]
fn unused_peer_is_forgotten_after_an_hour_by_sweep_each_minute() {
    let (mut policy, now, nodes) = (policy(Config::default()), begin(), nodes(8));
    tell(&mut policy, now, accepted(1, nodes[1], 1));
    tell(&mut policy, now, want(1, nodes[2], &[]));
    tell(&mut policy, now + ms(1), want(2, nodes[3], &[]));
    for (age, remembered) in [(HOUR, 2), (HOUR + MINUTE - ms(1), 2), (HOUR + MINUTE, 1)] {
        tell(&mut policy, now + age, Input::Cancel { request: AcquireId(9) });
        assert_eq!(policy.peers_len(), remembered, "{age:?}");
    }
    assert!(policy.health(nodes[1]).is_some(), "the connected peer was forgotten");
}
