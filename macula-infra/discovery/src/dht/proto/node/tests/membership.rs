//! Reactions of one node to joins and departures, including its own: refreshes and handoffs.

use macula_core::machine::Machine as _;
use macula_core::settings::{ms, secs};
use macula_core::sim::Address;

use super::super::handoff::LEAVING;
use super::super::harness::{COMMAND_TIMEOUT, contact, key, keypair};
use super::super::{Command, CommandId, DhtMode, DhtQueryResult, Input, Output, Quorum};
use super::scripted::{
    EPOCH, KEPT, OTHER, OWN, PEER, ScriptedNode, issue, provide, put, record, signed,
    store_provider,
};
use crate::dht::key::KademliaId;
use crate::dht::proto::requests::RequestId;
use crate::dht::record::Record;
use crate::dht::wire::{KademliaRpc, OPS_MAX};

const LEFT: DhtQueryResult = DhtQueryResult::Left { unconfirmed: 0 };

fn key_of(node: Address) -> KademliaId {
    KademliaId::of_node(contact(node).node)
}

fn members(count: u32) -> Input {
    Input::MembersAdded((1..=count).map(Address).map(contact).collect())
}

/// Returns a name with this number of the peers 1 to 4 closer than `OWN`, and the peers by distance.
fn name_with_closer_peers(closer: usize) -> (String, [Address; 4]) {
    let fitting = |number: u32| {
        let (name, mut peers) = (number.to_string(), [1, 2, 3, 4].map(Address));
        let distance = |node: &Address| key(&name).distance(&key_of(*node));
        peers.sort_by_key(distance);
        let count = peers.partition_point(|peer| distance(peer) < distance(&OWN));
        (count == closer).then_some((name, peers))
    };
    (0..99).find_map(fitting).expect("no name fits")
}

fn handoff(node: &mut ScriptedNode, restarted: Address) -> Vec<KademliaRpc> {
    node.input(Input::Restarted(contact(restarted)));
    node.respond(&KEPT)
}

#[test]
fn node_looks_up_own_key_only_with_its_first_peer() {
    let mut node = ScriptedNode::among(0, |_| {});
    node.input(Input::Connected(contact(PEER)));
    node.input(Input::Connected(contact(OTHER)));
    assert_eq!(node.pending(), [(PEER, KademliaRpc::FindNode { target: key_of(OWN) })]);
}

#[test]
fn new_incarnation_continues_with_saved_peers_and_request_ids() {
    let (before, mut node) = (ScriptedNode::new(), ScriptedNode::among(0, |_| {}));
    node.dht.restore(node.at.now, &before.dht.table().save(before.at.now));
    node.dht.resume(RequestId(7));
    node.command(Command::Lookup { key: key("a") });
    let ops = vec![KademliaRpc::FindNode { target: key("a") }];
    assert_eq!(node.outputs, [Output::Send { id: RequestId(7), to: contact(PEER), ops }]);
}

#[test]
fn refresh_is_skipped_while_routing_table_has_all_members() {
    for (count, lookups) in [(0, 2), (1, 0), (2, 0), (3, 2)] {
        let mut node = ScriptedNode::among(2, |_| {});
        node.input(members(count));
        if count == 3 {
            node.fail(Address(3));
        }
        node.wait(secs(660));
        assert_eq!(node.route(), lookups, "{count} members");
    }
}

#[test]
fn refresh_is_not_needed_for_members_in_replacement_caches() {
    let mut node = ScriptedNode::among(8, |config| config.table.k = 1);
    node.input(members(8));
    assert_ne!(node.dht.stats().table.cached, 0);
    assert!(!node.dht.needs_refresh(node.at.now, key("a")));
}

#[test]
fn refresh_is_needed_for_an_interval_and_a_quarter_after_members_change() {
    let mut node = ScriptedNode::new();
    node.input(members(2));
    let changed_at = node.at.now;
    node.wait(secs(1));
    // Neither a known member nor the departure of a stranger is a change.
    node.input(members(2));
    node.input(Input::Gone(contact(Address(9)).node));
    for (key, time) in [(key_of(OWN), secs(750)), (key("a"), secs(4_500))] {
        assert!(node.dht.needs_refresh(changed_at + time - ms(1), key));
        assert!(!node.dht.needs_refresh(changed_at + time, key));
    }
}

#[test]
fn failed_peer_stays_in_routing_table_only_if_it_may_be_a_member() {
    for (count, stays) in [(0, true), (1, false), (2, true)] {
        let mut node = ScriptedNode::among(2, |config| config.table.failures_max = 1);
        node.input(members(count));
        node.command(Command::Lookup { key: key("a") });
        node.fail(OTHER);
        assert_eq!(node.dht.table().contains(&contact(OTHER).into()), stays, "{count} members");
        assert_eq!(node.dht.needs_refresh(node.at.now, key("a")), stays, "{count} members");
    }
}

#[test]
fn stored_entries_are_handed_to_k_closest_nodes_by_closest_other_node() {
    for (closer, expected) in [(0, [2, 2, 0, 0]), (1, [2, 0, 0, 0])] {
        let (name, peers) = name_with_closer_peers(closer);
        let mut node = ScriptedNode::among(4, |config| config.table.k = 3);
        node.store(&signed(&name));
        node.serve(store_provider(PEER, &name));
        assert_eq!(peers.map(|peer| handoff(&mut node, peer).len()), expected);
    }
}

#[test]
fn published_entries_are_handed_to_k_closest_peers() {
    let (name, peers) = name_with_closer_peers(4);
    let mut node = ScriptedNode::among(4, |config| config.table.k = 3);
    node.input(Input::Mode(DhtMode::Client));
    node.command(put(&name));
    node.command(provide(&name));
    node.respond(&KEPT);
    assert_eq!(peers.map(|peer| handoff(&mut node, peer).len()), [2, 2, 2, 0]);
    assert_eq!(node.dht.stats().repaired, 6);
    assert!(!node.republishes_within(secs(1)));
}

#[test]
fn handoff_leaves_out_records_that_expire_while_they_are_queued() {
    for (delay, count) in [(ms(0), OPS_MAX + 1), (ms(20), OPS_MAX)] {
        let mut node = ScriptedNode::new();
        for name in 0..=OPS_MAX {
            let record = Record { expires_at: EPOCH + ms(10), ..record(&name.to_string()) };
            node.store(&record.sign(keypair(OWN)).unwrap());
        }
        node.input(Input::Restarted(contact(PEER)));
        node.wait(delay);
        assert_eq!(node.respond(&KEPT).len(), count, "after {delay:?}");
    }
}

#[test]
fn handoff_leaves_out_providers_that_are_no_members() {
    for (author, count) in [(OWN, 1), (PEER, 1), (OTHER, 0)] {
        let (mut node, provider) = (ScriptedNode::new(), store_provider(author, "a"));
        node.input(members(1));
        node.serve(provider.clone());
        assert_eq!(handoff(&mut node, PEER), vec![provider; count]);
    }
}

#[test]
fn leave_hands_over_providers_of_others_and_withdraws_its_own_from_remaining_peers() {
    let mut node = ScriptedNode::among(2, |_| {});
    node.input(members(2));
    node.serve(store_provider(PEER, "a"));
    node.command(provide("a"));
    node.respond(&KEPT);
    node.answers.clear();
    node.input(Input::Gone(contact(OTHER).node));
    node.command(Command::Leave);
    let pending = node.pending();
    let [(PEER, handed), (PEER, KademliaRpc::Provide { provider })] = &pending[..] else {
        panic!("{pending:?}")
    };
    assert_eq!(*handed, store_provider(PEER, "a"));
    assert!(provider.verify(EPOCH, None, &node.dht.rules).unwrap().provider().is_withdrawal());
    node.reply(PEER, KEPT);
    assert_eq!(node.answers, []);
    node.reply(PEER, KEPT);
    node.command(provide("b"));
    assert_eq!(node.answers, [Ok(LEFT), Err(LEAVING)]);
    assert_eq!(node.dht.stats().published, 0);
}

#[test]
fn leave_waits_for_withdrawal_in_progress_but_not_for_lookup() {
    let withdraw = Command::Withdraw { key: key("a"), quorum: Quorum::One };
    let mut node = ScriptedNode::new();
    node.command(provide("a"));
    node.respond(&KEPT);
    node.command(withdraw);
    node.route();
    node.command(Command::Lookup { key: key("a") });
    node.command(Command::Leave);
    assert!(!node.answers.contains(&Ok(LEFT)));
    node.reply(PEER, KEPT);
    assert_eq!(node.answers.last(), Some(&Ok(LEFT)));
}

#[test]
fn leave_waits_for_signature_of_withdrawal_and_ends_if_that_is_invalid() {
    let mut node = ScriptedNode::among(0, |_| {});
    node.command(provide("a"));
    let (id, deadline) = (CommandId(2), node.at.now + COMMAND_TIMEOUT);
    node.dht.handle(node.at.now, Input::Command { id, command: Command::Leave, deadline });
    assert!(matches!(node.dht.poll_output(), Some(Output::Sign { .. })));
    assert_eq!(node.dht.poll_output(), None);
    node.input(Input::Signed { key: key("a"), provider: issue(OWN, "another name", EPOCH) });
    assert_eq!(node.answers.last(), Some(&Ok(LEFT)));
}
