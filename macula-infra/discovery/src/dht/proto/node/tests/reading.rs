//! Searches for nodes, records and providers: their results, their ends, and read repair.

use macula_core::machine::Machine as _;
use macula_core::settings::{ms, secs};
use macula_core::sim::Address;
use macula_infra_transport::contact::Contact;

use super::super::harness::{address_of, contact, key};
use super::super::queries::OVERLOADED;
use super::super::{
    Command, CommandId, DhtQueryError, DhtQueryResult, GetRecordOk, Input, RecordRole,
};
use super::scripted::{
    BUSY, EPOCH, NO_NODES, OTHER, PEER, ScriptedNode, issue, put, signed, store_provider, version,
};
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::proto::lookup::DhtStopReason;
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult, PROVIDERS_MAX};

fn get(fresh: bool) -> Command {
    Command::Get { key: key("a"), fresh }
}

fn find(max: usize) -> Command {
    Command::Find { key: key("a"), max }
}

fn value(sequence: u64) -> OpResult {
    OpResult::Value { record: version(sequence), contacts: vec![] }
}

fn providers(nodes: &[u32], total: u64) -> OpResult {
    let providers = nodes.iter().map(|node| issue(Address(*node), "a", EPOCH)).collect();
    OpResult::Providers { providers, total, contacts: vec![] }
}

/// Returns the sequence number that was found, and the numbers of agreeing and responding nodes.
fn got(node: &mut ScriptedNode) -> (u64, usize, usize) {
    let Some(Ok(DhtQueryResult::Value(got))) = node.answers.pop() else { panic!("no value") };
    (got.record.unwrap().record().sequence, got.agreed, got.answered)
}

/// Returns the providers that were found, and true if these are all.
fn found(node: &mut ScriptedNode) -> (Vec<u32>, bool) {
    let Some(Ok(DhtQueryResult::Providers(list))) = node.answers.pop() else { panic!("no list") };
    let mut nodes: Vec<_> =
        list.providers.iter().map(|one| address_of(one.provider().node()).0).collect();
    nodes.sort_unstable();
    (nodes, list.is_complete)
}

#[test]
fn get_ends_once_three_nodes_agree_and_caches_the_record() {
    let mut node = ScriptedNode::among(4, |_| {});
    node.command(get(false));
    for peer in 1..=3 {
        assert_eq!(node.answers, []);
        node.reply(Address(peer), value(1));
    }
    assert_eq!(got(&mut node), (1, 3, 3));
    node.command(get(false));
    assert_eq!(got(&mut node), (1, 3, 3));
    let stats = node.dht.stats();
    assert_eq!((stats.hits, stats.cached, stats.searches, stats.requests.pending), (1, 1, 0, 0));
}

#[test]
fn get_sends_newest_record_to_nodes_with_an_older_one_or_none() {
    let mut node = ScriptedNode::among(3, |_| {});
    node.store(&version(1));
    node.command(get(true));
    node.reply(PEER, value(1));
    node.reply(OTHER, NO_NODES);
    node.reply(Address(3), value(2));
    assert_eq!(got(&mut node), (2, 1, 4));
    assert_eq!(node.pending(), [PEER, OTHER].map(|peer| (peer, KademliaRpc::store(version(2)))));
    assert_eq!(node.refusals, [(PEER, RecordRole::Reader, DhtRejectReason::Older { stored: 2 })]);
    assert_eq!(node.offences, [DhtPenaltyReason::Stale]);
    assert_eq!((node.dht.stats().repaired, node.dht.stats().blamed), (2, 0));
}

#[test]
fn get_any_ends_with_first_record_and_neither_caches_nor_repairs() {
    let mut node = ScriptedNode::among(3, |_| {});
    node.command(Command::GetAny { key: key("a") });
    node.reply(PEER, NO_NODES);
    node.reply(OTHER, value(1));
    assert_eq!(got(&mut node), (1, 1, 2));
    assert_eq!((node.dht.stats().cached, node.dht.stats().repaired), (0, 0));
}

#[test]
fn get_counts_record_of_other_rules_as_absent_but_blames_record_of_another_key() {
    let absent = DhtQueryResult::Value(GetRecordOk { record: None, agreed: 0, answered: 1 });
    for (record, answer, blamed) in [
        (version(u64::MAX), Ok(absent), 0),
        (signed("b"), Err(DhtQueryError::Unanswered { asked: 1 }), 1),
    ] {
        let mut node = ScriptedNode::new();
        node.command(get(true));
        node.reply(PEER, OpResult::Value { record, contacts: vec![] });
        assert_eq!((node.dht.stats().blamed, node.answers), (blamed, vec![answer]));
    }
}

#[test]
fn search_reports_no_absence_if_node_is_alone_or_a_peer_is_busy() {
    for (command, empty) in [(get(true), NO_NODES), (find(1), providers(&[], 0))] {
        let mut node = ScriptedNode::among(0, |_| {});
        node.command(command.clone());
        assert_eq!(node.answers, [Err(DhtQueryError::Alone)]);
        let mut node = ScriptedNode::among(2, |_| {});
        node.command(command);
        node.reply(PEER, BUSY);
        node.reply(OTHER, empty);
        assert_eq!(node.answers, [Err(OVERLOADED)]);
    }
}

#[test]
fn search_among_members_without_addresses_does_not_report_that_the_node_is_alone() {
    for command in [get(true), find(1)] {
        let mut node = ScriptedNode::among(0, |_| {});
        let members = [PEER, OTHER].map(|member| Contact::new(contact(member).node, []));
        node.input(Input::MembersAdded(members.into()));
        node.command(command);
        assert_eq!(node.answers, [Err(DhtQueryError::NoReplica { members: 2 })]);
    }
}

#[test]
fn lookup_ends_after_two_thirds_of_the_time_of_its_command() {
    let mut node = ScriptedNode::among(1, |_| {});
    node.command_within(Command::Lookup { key: key("a") }, secs(3));
    node.wait(ms(1_999));
    assert_eq!(node.dht.poll_timeout(), Some((node.at.now + ms(1), "lookup deadline")));
    node.wait(ms(1));
    let [Ok(DhtQueryResult::Nodes(outcome))] = &node.answers[..] else { panic!("no nodes") };
    assert_eq!(outcome.end, DhtStopReason::Deadline);
}

#[test]
fn population_is_estimated_only_from_lookups_of_nodes() {
    let lookup = Command::Lookup { key: key("a") };
    for (command, population) in [(lookup, Some(3.0)), (put("a"), Some(3.0)), (get(true), None)] {
        let mut node = ScriptedNode::among(3, |_| {});
        node.command(command);
        (1..=3).for_each(|peer| node.reply(Address(peer), NO_NODES));
        assert_eq!(node.dht.stats().population, population);
    }
}

#[test]
fn abandoned_command_ends_without_result_while_others_continue() {
    let mut node = ScriptedNode::new();
    node.command(Command::Lookup { key: key("b") });
    node.command(get(true));
    node.input(Input::Forget { id: CommandId(1) });
    node.respond(&value(1));
    assert_eq!(got(&mut node), (1, 1, 1));
    assert_eq!(node.answers, []);
}

#[test]
fn find_ends_once_it_has_enough_members() {
    let mut node = ScriptedNode::among(4, |_| {});
    node.input(Input::MembersAdded(vec![contact(PEER), contact(OTHER)]));
    node.command(find(2));
    node.reply(PEER, providers(&[1, 8, 9], 3));
    assert_eq!(node.answers, []);
    node.reply(OTHER, providers(&[2], 1));
    assert_eq!(found(&mut node), (vec![1, 2], false));
}

#[test]
fn find_is_complete_only_if_some_peer_responds_and_none_is_busy() {
    let (empty, refused) = (providers(&[], 0), OpResult::Refused(DhtRejectReason::Unsupported));
    for (first, second, is_complete) in [
        (&empty, &empty, true),
        (&empty, &refused, true),
        (&empty, &BUSY, false),
        (&refused, &refused, false),
    ] {
        let mut node = ScriptedNode::among(2, |_| {});
        node.serve(store_provider(PEER, "a"));
        node.command(find(9));
        node.reply(PEER, first.clone());
        node.reply(OTHER, second.clone());
        assert_eq!(found(&mut node), (vec![1], is_complete), "{first:?}, {second:?}");
    }
}

#[test]
fn find_is_repeated_once_with_longer_responses_if_samples_miss_providers() {
    for is_filled in [true, false] {
        let mut node = ScriptedNode::among(2, |_| {});
        node.command(find(9));
        node.reply(PEER, providers(&[7], 3));
        node.reply(OTHER, providers(&[8], 3));
        let again = KademliaRpc::FindProviders { key: key("a"), max: PROVIDERS_MAX };
        assert_eq!(node.pending(), [(PEER, again.clone()), (OTHER, again)]);
        if is_filled {
            node.reply(PEER, providers(&[7, 8, 9], 3));
            assert_eq!(found(&mut node), (vec![7, 8, 9], true));
        } else {
            node.reply(PEER, providers(&[7], 3));
            assert_eq!(node.answers, []);
            node.reply(OTHER, providers(&[8], 3));
            assert_eq!(found(&mut node), (vec![7, 8], false));
        }
    }
}

#[test]
fn find_is_not_repeated_if_samples_cover_all_providers() {
    let mut node = ScriptedNode::among(2, |_| {});
    node.command(find(9));
    node.reply(PEER, providers(&[7], 2));
    node.reply(OTHER, providers(&[8], 2));
    assert_eq!(found(&mut node), (vec![7, 8], true));
}

#[test]
fn find_leaves_out_expired_provider_without_repeating() {
    let mut node = ScriptedNode::new();
    node.command(find(9));
    let providers = vec![issue(PEER, "a", EPOCH), issue(OTHER, "a", EPOCH - secs(3_600))];
    node.reply(PEER, OpResult::Providers { providers, total: 2, contacts: vec![] });
    assert_eq!(found(&mut node), (vec![1], true));
}
