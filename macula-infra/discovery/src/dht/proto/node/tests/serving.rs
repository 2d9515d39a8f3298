//! Responses of a node to its peers, and its statistics.

use macula_core::settings::{ms, secs};
use macula_core::sim::Address;

use super::super::harness::{contact, key};
use super::super::{DhtMode, Input, RecordRole};
use super::scripted::{
    EPOCH, KEPT, NO_NODES, OTHER, OWN, PEER, ScriptedNode, issue, provide, signed, store_provider,
};
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};

fn find_providers(name: &str) -> KademliaRpc {
    KademliaRpc::FindProviders { key: key(name), max: 9 }
}

#[test]
fn node_lookup_returns_known_peers_without_requester() {
    let result = ScriptedNode::among(2, |_| {}).serve(KademliaRpc::FindNode { target: key("a") });
    assert_eq!(result, OpResult::Nodes { contacts: vec![contact(OTHER)] });
}

#[test]
fn requester_with_addresses_enters_routing_table_after_ping() {
    let mut node = ScriptedNode::new();
    node.input(Input::Request {
        from: contact(OTHER),
        is_foreign: false,
        id: 1,
        ops: Some(vec![]),
    });
    assert_eq!(node.pending(), [(OTHER, KademliaRpc::Ping)]);
    assert_eq!(node.dht.stats().table.entries, 1);
    node.reply(OTHER, OpResult::Pong);
    assert_eq!(node.dht.stats().table.entries, 2);
}

#[test]
fn peer_of_another_realm_neither_reads_nor_stores_entries() {
    let mut node = ScriptedNode::new();
    let stores = [KademliaRpc::store(signed("record")), store_provider(PEER, "provider")];
    for op in stores {
        assert_eq!(node.serve_as(true, op.clone()), OpResult::Refused(DhtRejectReason::OtherRealm));
        assert_eq!(
            node.refusals.pop(),
            Some((PEER, RecordRole::Replica, DhtRejectReason::OtherRealm))
        );
        assert_eq!(node.serve(op), KEPT);
    }
    let none = OpResult::Providers { providers: vec![], total: 0, contacts: vec![] };
    for (name, reports) in [("record", 2), ("provider", 2), ("absent", 0)] {
        assert_eq!(node.serve_as(true, KademliaRpc::FindValue { key: key(name) }), NO_NODES);
        assert_eq!(node.serve_as(true, find_providers(name)), none);
        let report = (PEER, RecordRole::Server, DhtRejectReason::OtherRealm);
        assert_eq!(std::mem::take(&mut node.refusals), vec![report; reports], "{name}");
    }
    assert_eq!(node.dht.stats().refused, 6);
}

#[test]
fn client_neither_returns_records_nor_takes_providers() {
    let mut node = ScriptedNode::new();
    node.store(&signed("a"));
    let ops = [KademliaRpc::FindValue { key: key("a") }, store_provider(PEER, "a")];
    for (mode, results) in [
        (DhtMode::Client, [NO_NODES, OpResult::Refused(DhtRejectReason::Unsupported)]),
        (DhtMode::Server, [OpResult::Value { record: signed("a"), contacts: vec![] }, KEPT]),
    ] {
        node.input(Input::Mode(mode));
        assert_eq!(ops.clone().map(|op| node.serve(op)), results);
    }
}

#[test]
fn node_refuses_and_counts_operations_beyond_rate_limit() {
    let mut node =
        ScriptedNode::among(0, |config| (config.limits.rate_per_s, config.limits.burst) = (1, 2));
    let busy = OpResult::Refused(DhtRejectReason::Busy { retry_in: secs(1) });
    assert_eq!(
        [(); 3].map(|()| node.serve(KademliaRpc::Ping)),
        [OpResult::Pong, OpResult::Pong, busy]
    );
    let stats = node.dht.stats();
    assert_eq!((stats.served, stats.limited, stats.rated_peers), (2, 1, 1));
}

#[test]
fn stats_report_stores_and_work_in_progress() {
    let mut node = ScriptedNode::among(1, |config| {
        (config.records.author_count_max, config.providers.node_count_max) = (1, 2);
        config.published.count_max = 1;
    });
    for name in ["a", "b", "c"] {
        node.serve(KademliaRpc::store(signed(name)));
        node.serve(store_provider(PEER, name));
    }
    node.command(provide("a"));
    let stats = node.dht.stats();
    let len = signed("a").verify(EPOCH, None, &node.dht.rules).unwrap().stored_len();
    assert_eq!(
        (stats.records, stats.record_bytes, stats.providers, stats.crowded_out),
        (1, len, 2, 3)
    );
    assert_eq!((stats.searches, stats.requests.pending, stats.is_publishing_full), (1, 1, true));
}

#[test]
fn node_drops_providers_from_the_future_when_its_clock_is_set_back() {
    let mut node = ScriptedNode::new();
    let (valid, ahead) = (issue(PEER, "a", EPOCH), issue(OTHER, "a", EPOCH + ms(1)));
    for provider in [valid.clone(), ahead] {
        assert_eq!(node.serve(KademliaRpc::Provide { provider }), KEPT);
    }
    node.input(Input::WallClock(EPOCH - node.dht.rules.limits.skew_max));
    let expected = OpResult::Providers { providers: vec![valid], total: 1, contacts: vec![] };
    assert_eq!(node.serve(find_providers("a")), expected);
}

#[test]
fn provider_displaces_relayed_non_member_only_if_it_comes_from_its_author_or_a_member() {
    let full = OpResult::Refused(DhtRejectReason::Full);
    for (author, members, result) in [
        (OTHER, vec![], full),
        (OTHER, vec![contact(OTHER)], KEPT),
        (PEER, vec![], KEPT),
        (OWN, vec![], KEPT),
    ] {
        let mut node = ScriptedNode::among(2, |config| config.providers.key_count_max = 1);
        node.input(Input::MembersAdded(members));
        assert_eq!(node.serve(store_provider(Address(3), "a")), KEPT);
        assert_eq!(node.serve(store_provider(author, "a")), result, "{author:?}");
        assert_eq!(node.dht.stats().crowded_out, 1);
    }
}
