//! Addresses that become known while a peer is dialled.

use macula_infra_transport::overlay::Overlay;

use super::super::{AttemptId, DialFailure, Input, Output, ProtectReason};
use super::directed::{dial, want};
use super::{address, begin, ms, nodes, policy, tell, wake};
use crate::pool::config::Config;

#[test]
fn running_dial_takes_further_addresses() {
    let (now, peer) = (begin(), nodes(8)[1]);
    let addresses = vec![address(1), address(2)];
    let inputs = [
        want(2, peer, &[1, 2]),
        Input::Learned { peer, addresses: addresses.clone() },
        Input::Protect { peer, reason: ProtectReason::Relay, addresses },
    ];
    for input in inputs {
        let mut policy = policy(Config::default());
        assert_eq!(tell(&mut policy, now, want(1, peer, &[1])), [dial(1, peer, 1)]);
        assert_eq!(tell(&mut policy, now + ms(10), input.clone()), []);
        assert_eq!(wake(&mut policy, now + ms(260)), [dial(2, peer, 2)], "after {input:?}");
        assert_eq!(tell(&mut policy, now + ms(300), input), []);
        assert_eq!(wake(&mut policy, now + ms(900)), [], "an address was dialled twice");
    }
}

#[test]
fn running_dial_tries_at_most_eight_addresses() {
    let (mut policy, mut now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    let mut outputs = Vec::new();
    for port in 1..20 {
        outputs.extend(tell(&mut policy, now, want(port.into(), peer, &[port])));
        now += ms(250);
        outputs.extend(wake(&mut policy, now));
    }
    let expected: Vec<Output> = (1..=8).map(|port| dial(u64::from(port), peer, port)).collect();
    assert_eq!(outputs, expected);
}

#[test]
fn protected_peer_is_dialled_at_its_latest_addresses() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    let learned = |port| Input::Learned { peer, addresses: vec![address(port)] };
    assert_eq!(tell(&mut policy, now, learned(1)), []);
    assert_eq!(policy.peers_len(), 0, "a peer that is not needed was stored");
    let protect = Input::Protect { peer, reason: ProtectReason::Pinned, addresses: Vec::new() };
    assert_eq!(tell(&mut policy, now, protect), []);
    assert_eq!(tell(&mut policy, now, learned(1)), [dial(1, peer, 1)]);
    let failure = DialFailure::TimedOut;
    tell(&mut policy, now, Input::DialFailed { attempt: AttemptId(1), failure });
    assert_eq!(tell(&mut policy, now, learned(2)), [], "the backoff has ended early");
    assert_eq!(wake(&mut policy, now + ms(50)), [dial(2, peer, 2)]);
}

#[test]
fn running_dial_gives_relayed_address_more_time_only_before_later_address() {
    let (now, peer) = (begin(), nodes(8)[1]);
    let (relayed, direct) = (Overlay::address_of(peer), address(1));
    for (addresses, delay_ms) in [(vec![relayed, direct], 2_000), (vec![direct, relayed], 250)] {
        let mut policy = policy(Config::default());
        let reason = ProtectReason::Pinned;
        tell(&mut policy, now, Input::Protect { peer, reason, addresses: vec![relayed] });
        tell(&mut policy, now, Input::Learned { peer, addresses });
        assert_eq!(wake(&mut policy, now + ms(delay_ms - 1)), []);
        assert_eq!(wake(&mut policy, now + ms(delay_ms)), [dial(2, peer, 1)]);
    }
}
