//! Founding, refuting, reconnecting and leaving.

use std::collections::{BTreeMap, BTreeSet};

use macula_core::machine::Machine as _;
use macula_core::sim::Address;

use super::super::GossipBody;
use super::super::swim::Timer;
use super::directed::sent;
use super::fixture::{LocalNode, alive, ask_for, bodies, certified, id, leaving, receivers};
use super::{Config, Input, Output, Seal, contact, ms, secs, seen};
use crate::membership::update::{
    Accusation, AccusedStatus, MemberRole, MemberStatus, NodeRecord, RecordVersion,
    SignedNodeRecord, Update,
};

/// Signer whose certificate differs from the initial one.
#[derive(Debug)]
struct RenewedSigner;

impl Seal for RenewedSigner {
    fn seal(&self, record: NodeRecord) -> SignedNodeRecord {
        certified(record, 100)
    }

    fn is_current(&self, record: &SignedNodeRecord) -> bool {
        record.certificate() == self.seal(record.presence().clone()).certificate()
    }
}

/// Delivers a member's accusation against a version of the local node's record.
fn accuse(local: &mut LocalNode, by: u32, version: u64) -> Vec<Output> {
    let (stamp, verdict) = (RecordVersion { life: 5, version }, AccusedStatus::Suspect);
    local.gossip(by, vec![Update::Claim(Accusation { node: id(0), stamp, verdict, by: id(by) })])
}

#[test]
fn founder_knows_members_after_three_unanswered_attempts() {
    let mut local = LocalNode::idle(Config::default());
    local.join(&[1]);
    local.input(Input::SetFounder);
    for unanswered in 1..=3 {
        assert_eq!(receivers(&local.fire(Timer::Join)), [1]);
        assert_eq!(local.swim.knows_members(), unanswered == 3);
    }
}

#[test]
fn reconfiguration_restarts_timers_only_after_join() {
    let config = Config { probe_interval: ms(50), ..Config::default() };
    let (mut idle, mut joined) = (LocalNode::idle(Config::default()), LocalNode::new(1));
    idle.input(Input::Reconfigure(config.clone()));
    assert_eq!(idle.swim.poll_timeout(), None);
    joined.input(Input::Reconfigure(config));
    joined.advance(ms(50));
    assert_eq!(joined.swim.stats().probes, 1);
}

#[test]
fn resumed_suspect_departs_after_new_timeout() {
    let mut local = LocalNode::idle(Config::default());
    let suspect = (seen(Address(1), 1, 0), MemberStatus::Suspect);
    local.swim.resume(local.now, BTreeMap::from([(id(1), suspect)]));
    for (wait, expected) in [(1_199, Some(MemberStatus::Suspect)), (1, None)] {
        local.advance(ms(wait));
        assert_eq!(local.swim.member(id(1)).map(|(_, status)| status), expected);
    }
}

#[test]
fn node_with_resumed_suspects_as_neighbours_uses_all_members() {
    let mut local = LocalNode::idle(Config::default());
    let suspect = |number| (id(number), (seen(Address(number), 1, 0), MemberStatus::Suspect));
    local.swim.resume(local.now, (1..=20).map(suspect).collect());
    assert_eq!(local.swim.probe_list.pick(20, None, &mut local.swim.entropy).len(), 20);
}

#[test]
fn connected_node_is_contacted_only_if_unknown_or_down() {
    let mut local = LocalNode::new(2);
    local.declare_down(2);
    for (number, expected) in
        [(0, None), (1, None), (2, Some(GossipBody::Gossip)), (3, Some(ask_for(3)))]
    {
        let outputs = local.input(Input::Connected { node: id(number) });
        assert_eq!(bodies(&outputs, number), expected.as_slice(), "node {number}");
    }
    local.input(Input::Leave);
    assert_eq!(local.input(Input::Connected { node: id(3) }), []);
}

#[test]
fn delayed_refutation_responds_to_first_eight_accusers() {
    let mut local = LocalNode::new(9);
    accuse(&mut local, 1, 0);
    for accuser in 1..=9 {
        assert_eq!(accuse(&mut local, accuser, 1), []);
    }
    local.advance(ms(99));
    let notified = receivers(&local.advance(ms(1)));
    let (answers, pushes) = notified.split_at(8);
    assert_eq!((answers, pushes.len()), (&[1, 2, 3, 4, 5, 6, 7, 8][..], 3));
    let stats = local.swim.stats();
    assert_eq!((stats.refutations, stats.health), (2, 2));
}

#[test]
fn delayed_refutation_exceeds_own_record_of_later_version() {
    let mut local = LocalNode::new(1);
    accuse(&mut local, 1, 0);
    local.gossip(1, vec![alive(0, 5, 7)]);
    accuse(&mut local, 1, 1);
    local.advance(ms(100));
    assert_eq!(local.swim.local_record().stamp().version, 8);
}

#[test]
fn own_record_of_later_version_is_requested_and_exceeded() {
    let mut local = LocalNode::new(1);
    assert_eq!(bodies(&accuse(&mut local, 1, 7), 1), [ask_for(0)]);
    for (received, version) in [(0, 0), (7, 8), (7, 8), (8, 8)] {
        local.gossip(1, vec![alive(0, 5, received)]);
        local.advance(secs(1));
        assert_eq!(local.swim.local_record().stamp(), RecordVersion { life: 5, version });
    }
}

#[test]
fn incarnation_is_raised_once_an_hour_and_rival_is_reported_once() {
    let mut local = LocalNode::new(1);
    for (wait, incarnation, expected) in [
        (0, 6, Some(Output::Exceeded { incarnation: 7 })),
        (0, 8, Some(Output::Superseded { incarnation: 8 })),
        (3_599_999, 8, None),
        (1, 8, Some(Output::Exceeded { incarnation: 9 })),
    ] {
        local.advance(ms(wait));
        assert_eq!(local.gossip(1, vec![alive(0, incarnation, 0)]), expected.as_slice());
    }
}

#[test]
fn record_is_signed_again_once_after_certificate_renewal() {
    let mut local = LocalNode::new(1);
    local.swim.signer = Box::new(RenewedSigner);
    for _ in 0..2 {
        assert_eq!(sent(&local.fire(Timer::Sync), 1)[0].updates, [alive(0, 5, 1)]);
    }
}

#[test]
fn record_is_signed_again_after_change_of_address_or_role_alone() {
    for (address, role) in [(7, MemberRole::Server), (0, MemberRole::Client)] {
        let (mut local, addresses) = (LocalNode::new(1), contact(Address(address)).addresses);
        local.input(Input::ChangeRecord { addresses: addresses.clone(), role });
        let record = local.swim.local_record().presence();
        assert_eq!(
            (record.stamp.version, &record.contact.addresses, record.role),
            (1, &addresses, role)
        );
    }
}

#[test]
fn reconnect_pings_one_down_member_or_absent_seed_in_each_round() {
    let mut local = LocalNode::new(3);
    local.join(&[1, 2, 4, 5]);
    local.gossip(3, vec![leaving(3)]);
    local.declare_down(2);
    let pinged: BTreeSet<_> = (0..40).map(|_| receivers(&local.fire(Timer::Reconnect))).collect();
    assert_eq!(Vec::from_iter(pinged), [[2], [4], [5]]);
}

#[test]
fn departure_is_announced_three_times_at_intervals_of_100_ms() {
    let mut local = LocalNode::new(1);
    let mut outputs = local.input(Input::Leave);
    assert_eq!(receivers(&local.advance(ms(0))), [1], "the new record was not pushed");
    for _ in 0..3 {
        let first = &sent(&outputs, 1)[0].updates[0];
        assert!(matches!(first, Update::Presence(record) if record.presence().leaving));
        assert_eq!(local.advance(ms(99)), []);
        outputs = local.advance(ms(1));
    }
    assert_eq!(outputs, [Output::Departed]);
}
