//! Puts and issues of providers: their targets, their results, and their repetition.

use macula_core::machine::Machine as _;
use macula_core::settings::{ms, secs};
use macula_core::sim::Address;

use super::super::harness::{COMMAND_TIMEOUT, address_of, contact, key};
use super::super::queries::OVERLOADED;
use super::super::{
    Command, CommandId, DhtMode, DhtQueryError, DhtQueryResult, DhtStoreStatus, Input, PutRecordOk,
    REPLICATE_DELAY_MAX, RETRY_DELAY_MAX,
};
use super::scripted::{BUSY, EPOCH, KEPT, OTHER, OWN, PEER, ScriptedNode, provide, put, signed};
use crate::dht::key::KademliaId;
use crate::dht::validation::millis;
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};

const FULL: OpResult = OpResult::Refused(DhtRejectReason::Full);
const OLDER: OpResult = OpResult::Refused(DhtRejectReason::Older { stored: 2 });

fn stored(node: &mut ScriptedNode) -> PutRecordOk {
    match node.answers.pop() {
        Some(Ok(DhtQueryResult::Stored(stored))) => stored,
        other => panic!("{other:?}"),
    }
}

fn client(peers: usize) -> ScriptedNode {
    let mut node = ScriptedNode::among(u32::try_from(peers).unwrap(), |_| {});
    node.input(Input::Mode(DhtMode::Client));
    node
}

/// Completes the lookup of a store, and lets each peer return its result.
fn complete(node: &mut ScriptedNode, results: &[OpResult]) {
    node.route();
    (1..).zip(results).for_each(|(peer, result)| node.reply(Address(peer), result.clone()));
}

fn client_after(command: Command, results: &[OpResult]) -> ScriptedNode {
    let mut node = client(results.len());
    node.command(command);
    complete(&mut node, results);
    node
}

#[test]
fn put_goes_to_k_closest_nodes_and_to_more_in_a_dense_region() {
    let mut closest: Vec<_> = (0..=13).map(Address).collect();
    closest.sort_by_key(|node| key("a").distance(&KademliaId::of_node(contact(*node).node)));
    for (is_dense, lookups, width) in [(false, 3, 3), (true, 3 + 12, 12)] {
        let mut node =
            ScriptedNode::among(13, |config| (config.lookup.k, config.lookup.paths) = (3, 1));
        if is_dense {
            // Any region is dense in a mesh that seems empty.
            (0..9).for_each(|_| node.dht.estimator.add(&key("b"), &[], 3));
        }
        node.command(put("a"));
        assert_eq!(node.route(), lookups);
        node.respond(&KEPT);
        let targets: Vec<_> =
            stored(&mut node).nodes.iter().map(|(node, _)| address_of(*node)).collect();
        assert_eq!(targets, closest[..width]);
    }
}

#[test]
fn put_fails_without_storing_if_no_peer_responds_or_client_is_alone() {
    let mut node = ScriptedNode::new();
    node.command(put("a"));
    node.fail(PEER);
    assert_eq!(node.answers, [Err(DhtQueryError::Unanswered { asked: 1 })]);
    assert_eq!(node.dht.stats().records, 0);
    assert_eq!(client_after(put("a"), &[]).answers, [Err(DhtQueryError::Alone)]);
}

#[test]
fn put_fails_beside_busy_peer_unless_k_others_respond() {
    for (peers, failure) in [(3, Some(OVERLOADED)), (4, None)] {
        let mut node = ScriptedNode::among(peers, |config| config.lookup.k = 3);
        node.command(put("a"));
        node.reply(PEER, BUSY);
        node.respond(&KEPT);
        assert_eq!(node.answers.remove(0).err(), failure);
    }
}

#[test]
fn put_reports_silent_peer_shortly_before_its_deadline() {
    for (within, ends_after) in [(secs(2), ms(1_750)), (secs(10), ms(9_500))] {
        let mut node = ScriptedNode::among(1, |_| {});
        node.command_within(put("a"), within);
        node.route();
        node.wait(ends_after - ms(1));
        assert_eq!(node.answers, []);
        node.wait(ms(1));
        let stored = stored(&mut node);
        assert!(stored.nodes.contains(&(contact(OWN).node, DhtStoreStatus::Kept)));
        assert_eq!(stored.why_not(), Some(&DhtStoreStatus::Failed("no response")));
    }
}

#[test]
fn put_is_renewed_if_any_node_stores_it_and_soon_if_quorum_is_missed() {
    for (results, is_reached, is_renewed, is_repeated) in [
        ([KEPT, KEPT, FULL], true, true, false),
        ([KEPT, FULL, FULL], false, true, true),
        ([FULL, FULL, FULL], false, false, false),
    ] {
        let mut node = client_after(put("a"), &results);
        let stored = stored(&mut node);
        assert_eq!((stored.is_reached(), stored.is_renewed), (is_reached, is_renewed));
        assert_eq!(node.republishes_within(RETRY_DELAY_MAX), is_repeated, "{results:?}");
        assert!(!node.republishes_within(REPLICATE_DELAY_MAX), "{results:?}");
    }
}

#[test]
fn renewal_ends_if_most_nodes_have_a_newer_record_and_none_has_this_one() {
    for (results, published) in [
        ([OLDER, OLDER, OLDER, FULL], 0),
        ([OLDER, OLDER, FULL, FULL], 1),
        ([OLDER, OLDER, OLDER, KEPT], 1),
    ] {
        let mut node = client(4);
        node.input(Input::Renew(signed("a")));
        complete(&mut node, &results);
        assert_eq!(node.dht.stats().published, published, "{results:?}");
    }
}

#[test]
fn provider_is_reissued_early_unless_four_nodes_and_half_of_its_targets_store_it() {
    for (kept, targets, is_early) in [(3, 4, true), (4, 4, false), (4, 10, true), (5, 10, false)] {
        let mut results = vec![KEPT; kept];
        results.resize(targets, FULL);
        let mut node = client_after(provide("a"), &results);
        assert!(!node.republishes_within(secs(74)));
        assert_eq!(node.republishes_within(secs(76)), is_early, "{kept} of {targets}");
    }
}

#[test]
fn provider_is_reissued_just_after_median_of_newer_issues() {
    let older = |ahead_s| {
        OpResult::Refused(DhtRejectReason::Older { stored: millis(EPOCH + secs(ahead_s)) })
    };
    let mut node = client_after(provide("a"), &[20, 200, 10, 30, 40].map(older));
    node.wait(secs(1));
    let Some(KademliaRpc::Provide { provider }) = node.respond(&KEPT).pop() else {
        panic!("no new issue")
    };
    let issue = provider.verify(EPOCH, None, &node.dht.rules).unwrap().into_what();
    assert_eq!(issue.issued_at, EPOCH + ms(30_001));
}

#[test]
fn provider_is_reissued_after_clock_jumps_by_a_second() {
    for (jump_ms, is_reissued) in [(999, false), (1_000, true)] {
        let mut node = client_after(provide("a"), &[KEPT]);
        node.wait(secs(10));
        node.input(Input::WallClock(node.at.since_epoch + ms(jump_ms)));
        assert_eq!(node.republishes_within(secs(2)), is_reissued);
    }
}

#[test]
fn provider_is_reissued_when_a_node_that_stores_it_departs() {
    for (departed, is_reissued) in [(OTHER, true), (Address(9), false)] {
        let mut node = client_after(provide("a"), &[KEPT; 4]);
        node.input(Input::MembersAdded(vec![contact(departed)]));
        node.respond(&KEPT);
        node.input(Input::Gone(contact(departed).node));
        assert_eq!(node.republishes_within(REPLICATE_DELAY_MAX), is_reissued);
    }
}

#[test]
fn provide_that_is_abandoned_before_its_signature_gets_no_result() {
    for (abandoned, answers) in [(1, 0), (2, 1)] {
        let mut node = ScriptedNode::among(0, |_| {});
        let (id, command, deadline) = (CommandId(1), provide("a"), node.at.now + COMMAND_TIMEOUT);
        node.dht.handle(node.at.now, Input::Command { id, command, deadline });
        node.input(Input::Forget { id: CommandId(abandoned) });
        assert_eq!(node.answers.len(), answers);
    }
}
