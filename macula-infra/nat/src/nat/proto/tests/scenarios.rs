//! Scenarios with their invariants. Each returns the violation that it has found.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use macula_core::settings::{HOUR, MINUTE, secs};
use macula_infra_transport::SocketId;
use test_needs::needs;

use super::super::{Input, TraversalDefect, UdpPath};
use super::network::{Kind, MAPPING_TTL};
use super::world::{RELAY, World};
use crate::nat::wire::{Probe, ProbeKind, Signal};
use crate::nat::{Config, NatKind, RelayReason};

/// Number of seeds of each scenario.
const SEEDS: u64 = 12;

/// Address of a machine that has nothing to do with the mesh.
const THIRD_PARTY: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(192, 88, 99, 200)), 53);

type Scenario = fn(u64, Option<TraversalDefect>) -> Result<(), String>;

fn ensure(holds: bool, violation: impl FnOnce() -> String) -> Result<(), String> {
    holds.then_some(()).ok_or_else(violation)
}

fn world(seed: u64, kinds: [Kind; 2], bug: Option<TraversalDefect>) -> World {
    World::new(seed, kinds, &Config::default(), bug)
}

fn idle(world: &mut World, time: Duration) {
    world.run_until(time, |_| false);
}

/// All pairs of NATs get a direct path that lasts, unless both are symmetric, and close their other sockets.
fn all_pairs(seed: u64, bug: Option<TraversalDefect>) -> Result<(), String> {
    for kinds in Kind::ALL.into_iter().flat_map(|one| Kind::ALL.map(|other| [one, other])) {
        // The pings from many sockets reach such a router first, and make it behave like a symmetric NAT.
        if kinds.contains(&Kind::Symmetric)
            && kinds.iter().all(|kind| matches!(kind, Kind::Symmetric | Kind::Conntrack))
        {
            continue;
        }
        let is_hard = kinds.contains(&Kind::Symmetric) && kinds.contains(&Kind::Port);
        let mut world = world(seed, kinds, bug);

        let within = secs(if is_hard { 15 } else { 2 });
        ensure(world.run_until(within, World::is_direct), || {
            format!("{kinds:?} is not direct within {within:?}")
        })?;
        idle(&mut world, MAPPING_TTL * 2);
        ensure(world.is_direct() && world.dialled.len() == 1, || {
            format!("{kinds:?} has lost its path")
        })?;
        let open: usize = world.hosts.iter().map(|host| host.sockets.len()).sum();
        ensure(open <= 1, || format!("{kinds:?} has left {open} sockets open"))?;
    }
    Ok(())
}

/// The nodes get a direct path after a time in which no probe has arrived.
fn outage(seed: u64, bug: Option<TraversalDefect>) -> Result<(), String> {
    let mut world = world(
        seed,
        [Kind::Port, if seed.is_multiple_of(2) { Kind::Port } else { Kind::Symmetric }],
        bug,
    );
    world.loss = 1.0;
    ensure(!world.run_until(secs(20), World::is_direct), || "direct without a probe".to_owned())?;
    world.loss = 0.1;
    ensure(world.run_until(MINUTE * 5, World::is_direct), || {
        "not direct after the outage".to_owned()
    })
}

/// A NAT forgets its mappings a hundred times.
fn rebinding(seed: u64, bug: Option<TraversalDefect>) -> Result<(), String> {
    let mut world = world(seed, [Kind::Port; 2], bug);
    for round in 0..100 {
        let is_whole = |world: &World| world.is_direct() && world.reaches_relay();
        ensure(world.run_until(secs(4), is_whole), || {
            format!("not connected after {round} changes")
        })?;
        idle(&mut world, secs(31));
        world.hosts[round % 2].router.rebind();
        idle(&mut world, secs(1));
    }
    Ok(())
}

/// Node 1 claims the address of a third party, and forges pongs from there.
fn false_address(seed: u64, bug: Option<TraversalDefect>) -> Result<(), String> {
    let mut world = world(seed, [Kind::Port, Kind::Symmetric], bug);
    world.tamper = |signal| {
        if let Signal::Offer { candidates, .. } | Signal::Answer { candidates, .. } = signal {
            candidates.addresses =
                (0..50).map(|port| (THIRD_PARTY.ip(), THIRD_PARTY.port() + port).into()).collect();
            candidates.probed = Some(THIRD_PARTY);
            // Makes node 0 the dialler.
            if candidates.nat != NatKind::Symmetric {
                candidates.nat = NatKind::None;
            }
        }
    };
    let to_third_party =
        |world: &World| world.sent.iter().filter(|(_, to, _)| to.ip() == THIRD_PARTY.ip()).count();
    idle(&mut world, secs(12));
    let probes = to_third_party(&world);
    ensure((1..=48).contains(&probes), || format!("the third party got {probes} probes"))?;
    world.tamper = |signal| {
        if let Signal::Offer { candidates, .. } | Signal::Answer { candidates, .. } = signal {
            (candidates.addresses, candidates.nat, candidates.probed) =
                (vec![THIRD_PARTY], NatKind::None, None);
        }
    };
    idle(&mut world, secs(3));
    let before = to_third_party(&world);
    ensure(world.run_until(MINUTE, |world| to_third_party(world) > before), || {
        "no further attempt".to_owned()
    })?;
    let (_, _, ping) = *world.sent.iter().rfind(|(_, to, _)| *to == THIRD_PARTY).unwrap();
    let path = UdpPath { socket: Some(SocketId(7_400)), ..UdpPath::to(THIRD_PARTY) };
    world.input(
        0,
        Duration::ZERO,
        Input::Probe { path, probe: Probe { kind: ProbeKind::Pong, nonce: 0, ..ping } },
    );
    idle(&mut world, secs(1));
    ensure(!world.dialled.contains(&THIRD_PARTY), || "the third party was dialled".to_owned())
}

fn passes(scenario: Scenario) {
    macula_core::sim::seeds(SEEDS)
        .for_each(|seed| assert_eq!(scenario(seed, None), Ok(()), "seed {seed}"));
}

#[test]
fn pairs_of_nats_become_direct() {
    passes(all_pairs);
}

#[needs(slow_tier)]
#[test]
fn pair_becomes_direct_after_outage() {
    passes(outage);
}

#[test]
fn pair_becomes_direct_again_after_each_of_100_rebindings() {
    passes(rebinding);
}

#[test]
fn false_address_gets_few_probes_and_no_dial() {
    passes(false_address);
}

#[test]
fn simulation_finds_planted_bugs() {
    let bugs: [(TraversalDefect, Scenario, &str); 4] = [
        (TraversalDefect::NoHopLimit, all_pairs, "Conntrack] is not direct"),
        (TraversalDefect::LeaksSockets, all_pairs, "sockets open"),
        (TraversalDefect::ProbesUnconfirmed, false_address, "probes"),
        (TraversalDefect::TrustsAnyPong, false_address, "was dialled"),
    ];
    for (bug, scenario, violation) in bugs {
        let mut found = (0..SEEDS).filter_map(|seed| scenario(seed, Some(bug)).err());
        assert!(found.any(|found| found.contains(violation)), "{bug:?} was not found");
    }
}

/// go-libp2p#3021.
#[test]
fn one_peer_shows_kind_of_nat_and_whether_relays_are_needed() {
    let expected = [
        NatKind::None,
        NatKind::Cone,
        NatKind::Cone,
        NatKind::Cone,
        NatKind::Cone,
        NatKind::Symmetric,
    ];
    for (kind, nat) in Kind::ALL.into_iter().zip(expected) {
        let mut world = world(1, [kind, Kind::Port], None);
        idle(&mut world, secs(1));
        let found = &world.hosts[0].reachability;
        let is_public = kind == Kind::Public;
        assert_eq!(
            (found.nat, found.needs_relay, found.verified.len()),
            (nat, !is_public, usize::from(is_public))
        );
        assert_eq!(world.hosts[RELAY].reachability.nat, NatKind::None);
    }
}

#[test]
fn public_node_needs_relays_while_firewall_drops_dial_backs() {
    let mut world = world(1, [Kind::Public, Kind::Port], None);
    world.loss = 1.0;
    idle(&mut world, secs(1));
    let found = &world.hosts[0].reachability;
    assert_eq!((found.nat, found.needs_relay, found.verified.len()), (NatKind::None, true, 0));
    world.loss = 0.0;
    assert!(
        world.run_until(MINUTE * 6, |world| !world.hosts[0].reachability.needs_relay),
        "the check is not repeated"
    );
}

#[test]
fn node_uses_relays_for_an_hour_after_a_member_has_failed_to_dial_it() {
    let mut world = world(1, [Kind::Public, Kind::Port], None);
    idle(&mut world, secs(5));
    assert!(!world.hosts[0].reachability.needs_relay);
    world.input(0, secs(5), Input::Wanted);
    idle(&mut world, HOUR);
    assert!(world.hosts[0].reachability.needs_relay);
}

/// tailscale#14344; go-libp2p#3024: an address that a node learns after an attempt starts another one.
#[test]
fn mapped_address_is_offered_at_once_and_announced_only_after_dial_back() {
    let mut world = world(1, [Kind::Symmetric; 2], None);
    idle(&mut world, MINUTE);
    let mapped = SocketAddr::new(world.hosts[0].router.ip, 7_400);
    world.input(0, Duration::ZERO, Input::Mapped(Some(mapped)));
    idle(&mut world, secs(2));
    assert!(
        world.sent.iter().any(|(host, to, _)| (*host, *to) == (1, mapped)),
        "the peer has not tried the address"
    );
    assert_eq!(world.hosts[0].reachability.verified, []);
}

#[test]
fn relayed_pair_has_its_reason_and_sends_few_probes() {
    let unprobed = Config { port_probing: false, ..Config::default() };
    let cases = [
        ([Kind::Symmetric; 2], Config::default(), RelayReason::BothSymmetric, 400),
        ([Kind::Symmetric, Kind::Port], unprobed, RelayReason::SymmetricNat, 400),
        ([Kind::Port; 2], Config { punch: false, ..Config::default() }, RelayReason::Disabled, 0),
    ];
    for (kinds, config, reason, pings_max) in cases {
        let mut world = World::new(1, kinds, &config, None);
        idle(&mut world, HOUR);
        let pings = world
            .sent
            .iter()
            .filter(|(host, _, probe)| *host == 0 && probe.kind == ProbeKind::Ping)
            .count();
        assert_eq!([world.hosts[0].reason, world.hosts[1].reason], [Some(reason); 2]);
        assert!(pings <= pings_max && !world.is_direct(), "{pings} pings with {reason:?}");
    }
}

/// hyperdht#281.
#[test]
fn pong_without_handshake_is_no_success() {
    let mut world = world(1, [Kind::Port; 2], None);
    world.blocks_handshakes = true;
    assert!(world.run_until(secs(10), |world| {
        world.hosts.iter().any(|host| host.reason == Some(RelayReason::HandshakeFailed))
    }));
    world.blocks_handshakes = false;
    assert!(world.run_until(secs(10), World::is_direct));
}

#[test]
fn backoff_of_an_hour_ends_when_either_node_resumes_in_another_network() {
    for moving in 0..RELAY {
        let mut world = world(1, [Kind::Symmetric; 2], None);
        idle(&mut world, HOUR);
        world.hosts[moving].router.kind = Kind::Port;
        world.hosts[moving].router.rebind();
        world.input(moving, Duration::ZERO, Input::Resumed);
        assert!(world.run_until(secs(15), World::is_direct), "node {moving}");
    }
}

#[test]
fn flood_of_requests_causes_few_attempts() {
    let mut world = world(1, [Kind::Symmetric; 2], None);
    let initiator = usize::from(world.hosts[1].node < world.hosts[0].node);
    let peer = world.hosts[1 - initiator].node;
    for tenth in 0..600 {
        let retry = Input::Signal { peer, signal: Signal::Retry, round_trip: Duration::ZERO };
        world.input(initiator, secs(tenth) / 10, retry);
    }
    idle(&mut world, MINUTE);
    let pings = world
        .sent
        .iter()
        .filter(|(host, _, probe)| *host == initiator && probe.kind == ProbeKind::Ping);
    let attempts: BTreeSet<_> = pings.map(|(_, _, probe)| probe.token).collect();
    assert!((8..=30).contains(&attempts.len()), "{} attempts", attempts.len());
}

#[test]
fn port_probing_stays_within_its_budget() {
    let config = Config { port_probes_per_minute: 1_000, ..Config::default() };
    let mut world = World::new(1, [Kind::Port, Kind::Symmetric], &config, None);
    idle(&mut world, Duration::from_millis(500));
    world.loss = 1.0;
    idle(&mut world, MINUTE);
    let pings = world.sent.iter().filter(|(host, ..)| *host == 0).count();
    // A full budget, the refill of a minute, and the usual pings.
    assert!((1_000..2_100).contains(&pings), "{pings} pings");
}
