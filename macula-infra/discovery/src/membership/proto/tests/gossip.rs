//! Merge of received updates, and their retransmission.

use macula_core::machine::Machine as _;
use macula_core::sim::Address;

use super::super::GossipBody;
use super::super::swim::Timer;
use super::directed::{claim, events, sent};
use super::fixture::{
    LocalNode, alive, ask_for, bodies, certified, id, leaving, receivers, update,
};
use super::{Config, Contact, Event, Input, ms, presence, unsigned};
use crate::membership::update::{AccusedStatus, MemberRole, MemberStatus, NodeRecord, Update};

/// Returns the updates that are piggybacked on the response to a member's ping.
fn piggybacked(local: &mut LocalNode, member: u32) -> Vec<Update> {
    let outputs = local.receive(member, GossipBody::Ping { nonce: 1 });
    assert_eq!(bodies(&outputs, member), [GossipBody::Ack { nonce: 1 }]);
    sent(&outputs, member)[0].updates.clone()
}

#[test]
fn update_is_retransmitted_by_logarithm_of_mesh_size() {
    for (members, expected) in [(1, 6), (2, 6), (3, 9), (7, 12)] {
        let mut local = LocalNode::new(members);
        local.gossip(1, vec![alive(1, 1, 1)]);
        let pushed = receivers(&local.advance(ms(0))).len();
        let responses: usize = (0..20).map(|_| piggybacked(&mut local, 1).len()).sum();
        assert_eq!(pushed + responses, expected, "{members} members");
    }
}

#[test]
fn update_is_pushed_to_other_members_after_burst_of_responses_to_one() {
    let mut local = LocalNode::new(3);
    local.gossip(1, vec![alive(1, 1, 1)]);
    let responses: usize = (0..20).map(|_| piggybacked(&mut local, 1).len()).sum();
    let pushed = local.advance(ms(0));
    for member in 1..=3 {
        assert_eq!(sent(&pushed, member)[0].updates, [alive(1, 1, 1)], "member {member}");
    }
    assert_eq!((responses, local.swim.stats().broadcasts), (6, 0));
}

#[test]
fn message_to_down_member_begins_with_accusation_and_own_record_within_limit() {
    let mut local = LocalNode::new(2);
    local.declare_down(2);
    local.gossip(1, (3..35).map(|number| alive(number, 1, 0)).collect());
    let updates = piggybacked(&mut local, 2);
    assert_eq!(updates[..2], [claim(2, 0, AccusedStatus::Down, 0), alive(0, 5, 0)]);
    assert_eq!(updates.len(), 32);
}

#[test]
fn down_sender_is_notified_once_a_second_and_leaver_never() {
    let mut local = LocalNode::new(2);
    local.gossip(2, vec![leaving(2)]);
    local.declare_down(1);
    for (wait, notices) in [(0, 1), (999, 0), (1, 1), (1_001, 1)] {
        local.advance(ms(wait));
        assert_eq!(sent(&local.gossip(1, Vec::new()), 1).len(), notices, "after {wait} ms");
        assert_eq!(local.gossip(2, Vec::new()), []);
    }
}

#[test]
fn updates_are_pushed_at_once_and_then_every_50_ms() {
    let mut local = LocalNode::new(1);
    for (version, wait) in [(1, ms(0)), (2, ms(50))] {
        local.gossip(1, vec![alive(1, 1, version)]);
        assert_eq!(local.swim.poll_timeout(), Some((local.now + wait, "push")));
        assert_eq!(sent(&local.advance(wait), 1)[0].updates, [alive(1, 1, version)]);
    }
    assert_eq!(local.swim.poll_timeout(), None);
}

#[test]
fn idle_node_neither_pushes_nor_probes() {
    let mut local = LocalNode::idle(Config::default());
    local.gossip(1, vec![alive(1, 1, 0)]);
    assert_eq!(local.input(Input::Disconnected { node: id(1) }), []);
    assert_eq!(local.swim.poll_timeout(), None);
}

#[test]
fn full_table_refuses_new_and_returning_members_but_records_departures() {
    let mut local = LocalNode::with_config(2, Config { members_max: 1, ..Config::default() });
    local.declare_down(2);
    for (update, refused) in [(alive(3, 1, 0), 1), (alive(2, 1, 1), 2), (leaving(2), 2)] {
        assert_eq!(local.gossip(1, vec![update]), []);
        assert_eq!(local.swim.stats().refused, refused);
    }
    let departed: Vec<_> = local.swim.departed().map(|(_, status)| status).collect();
    assert_eq!(departed, [MemberStatus::Left]);
}

#[test]
fn member_is_reported_as_updated_after_change_of_role_address_or_certificate() {
    let next = || presence(Address(1), 1, 1);
    let updated = Some(Event::Updated { node: id(1), life: 1 });
    for (record, expected) in [
        (unsigned(next()), None),
        (unsigned(NodeRecord { role: MemberRole::Client, ..next() }), updated),
        (unsigned(NodeRecord { contact: Contact::new(id(1), []), ..next() }), updated),
        (certified(next(), 100), updated),
    ] {
        let outputs = LocalNode::new(1).gossip(1, vec![update(record)]);
        assert_eq!(events(&outputs), expected.as_slice());
    }
}

#[test]
fn suspicion_is_cleared_only_by_later_version() {
    let mut local = LocalNode::new(2);
    local.gossip(1, vec![claim(2, 0, AccusedStatus::Suspect, 1)]);
    for (version, suspects, cleared) in [(0, 1, 0), (1, 0, 1)] {
        let record = NodeRecord { role: MemberRole::Client, ..presence(Address(2), 1, version) };
        local.gossip(1, vec![update(unsigned(record))]);
        let stats = local.swim.stats();
        assert_eq!((stats.suspects, stats.cleared), (suspects, cleared));
    }
}

#[test]
fn suspicion_of_down_member_is_followed_up_only_for_later_version() {
    let mut local = LocalNode::new(2);
    local.declare_down(2);
    assert_eq!(local.gossip(1, vec![claim(2, 0, AccusedStatus::Suspect, 1)]), []);
    let outputs = local.gossip(1, vec![claim(2, 1, AccusedStatus::Suspect, 1)]);
    assert_eq!(bodies(&outputs, 1), [ask_for(2)]);
}

#[test]
fn suspicion_is_gossiped_and_confirmed_by_failed_probe() {
    let mut local = LocalNode::new(3);
    let accusation = |by| vec![claim(2, 0, AccusedStatus::Suspect, by)];
    assert_eq!(receivers(&local.gossip(1, accusation(1))), [2]);
    assert_eq!(piggybacked(&mut local, 3), accusation(1));
    local.advance(ms(900));
    assert_eq!(piggybacked(&mut local, 3), accusation(0));
}

#[test]
fn suspicion_shrinks_to_minimum_when_accuser_declares_member_down() {
    let mut local = LocalNode::new(5);
    for (verdict, timeout) in [(AccusedStatus::Suspect, 4_000), (AccusedStatus::Down, 1_200)] {
        local.gossip(1, vec![claim(2, 0, verdict, 1)]);
        assert_eq!(local.due_in(Timer::Suspicion(id(2))), Some(ms(timeout)));
    }
}
