//! A node at its limits, and with a peer that refuses, restarts or responds wrongly.

use macula_core::machine::Machine as _;
use macula_core::settings::{HOUR, ms, secs};
use macula_infra_transport::contact::Contact;

use super::super::harness::{contact, key, keypair};
use super::super::transfers::PAUSE;
use super::super::{
    Command, DhtMode, DhtQueryError, DhtQueryResult, DhtStoreStatus, Input, OUTPUTS_MAX, Output,
    QUERIES_MAX, Quorum, RETRY_DELAY_MAX,
};
use super::scripted::{KEPT, OWN, PEER, ScriptedNode, provide, record, signed};
use crate::dht::key::KademliaId;
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::proto::records::RecordCondition;
use crate::dht::record::Record;
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};

fn request(ops: Option<Vec<KademliaRpc>>) -> Input {
    Input::Request { from: Contact::new(contact(PEER).node, []), is_foreign: false, id: 1, ops }
}

#[test]
fn restarted_peer_is_routed_to_and_gets_records_after_late_departure_of_earlier_incarnation() {
    let mut node = ScriptedNode::new();
    node.input(Input::MembersAdded(vec![contact(PEER)]));
    node.input(Input::Renew(signed("a")));
    node.respond(&KEPT);
    node.input(Input::Restarted(contact(PEER)));
    // The first handoff does not arrive. The membership then reports both incarnations.
    node.outputs.clear();
    node.input(Input::Gone(contact(PEER).node));
    node.input(Input::MembersAdded(vec![contact(PEER)]));
    assert!(node.respond(&KEPT).contains(&KademliaRpc::store(signed("a"))));
    assert!(node.dht.table().contains(&contact(PEER).into()));
}

#[test]
fn node_at_query_limit_fails_commands_and_postpones_renewal() {
    let mut node = ScriptedNode::with(|config| config.requests.queue_len_max = 2 * QUERIES_MAX);
    let lookup = Command::Lookup { key: key("a") };
    (0..=QUERIES_MAX).for_each(|_| node.command(lookup.clone()));
    node.command(Command::Get { key: key("a"), fresh: false });
    node.input(Input::Renew(signed("a")));
    node.dht.refresh(node.at.now, key("a"));
    assert_eq!(node.answers, vec![Err(DhtQueryError::Busy("too many concurrent lookups")); 2]);
    assert_eq!(node.dht.stats().searches, QUERIES_MAX);
    assert_eq!(node.respond(&KEPT), []);
    node.wait(RETRY_DELAY_MAX);
    assert_eq!(node.respond(&KEPT), [KademliaRpc::store(signed("a"))]);
}

#[test]
fn commands_fail_beyond_limits_of_waiters_and_providers() {
    let mut node = ScriptedNode::with(|config| {
        (config.cache.waiters_max, config.published.count_max) = (1, 1);
    });
    for name in ["a", "b"] {
        node.command(Command::Get { key: key("a"), fresh: false });
        node.command(provide(name));
    }
    let reasons = [
        "too many requests wait for the same key",
        "this node publishes dht.published.count_max providers",
    ];
    assert_eq!(node.answers, reasons.map(|why| Err(DhtQueryError::Busy(why))));
}

#[test]
fn node_drops_requests_and_repairs_while_outputs_are_not_taken() {
    let ScriptedNode { mut dht, at, .. } = ScriptedNode::new();
    let request = request(Some(Vec::new()));
    (0..=OUTPUTS_MAX).for_each(|_| dht.handle(at.now, request.clone()));
    dht.send_repair(at.now, &contact(PEER).into(), KademliaRpc::store(signed("a")));
    assert_eq!((dht.out.len(), dht.stats().limited, dht.stats().repaired), (OUTPUTS_MAX, 1, 0));
}

#[test]
fn node_penalizes_undecodable_request_and_response() {
    let mut node = ScriptedNode::new();
    assert!(node.dht.limits.is_empty());
    node.input(request(None));
    node.command(Command::Lookup { key: key("a") });
    let [Output::Send { id, .. }] = node.outputs[..] else { panic!("{:?}", node.outputs) };
    node.input(Input::Reply { from: contact(PEER).node, id, results: None });
    assert_eq!(node.offences, [DhtPenaltyReason::Malformed; 2]);
    assert!(!node.dht.limits.is_empty());
}

#[test]
fn node_stores_entries_only_in_server_mode() {
    let mut node = ScriptedNode::new();
    assert_eq!(node.dht.table().own(), KademliaId::of_node(contact(OWN).node));
    for (mode, is_empty) in [(DhtMode::Client, true), (DhtMode::Server, false)] {
        node.input(Input::Mode(mode));
        node.input(request(Some(vec![KademliaRpc::store(signed("a"))])));
        node.command(provide("a"));
        node.respond(&KEPT);
        assert_eq!([node.dht.records.is_empty(), node.dht.providers.is_empty()], [is_empty; 2]);
    }
}

#[test]
fn put_reports_status_of_peer_and_counts_it_for_quorum() {
    for (len, result, status, is_reached) in [
        (1, OpResult::Kept { already: true }, "already kept", true),
        (1, OpResult::Pong, "invalid response", false),
        (9_000, KEPT, "too long to send", false),
        (3_000, KEPT, "request queue full", false),
    ] {
        let mut node = ScriptedNode::with(|config| {
            (config.requests.request_len_max, config.requests.bytes_max) = (4_096, 2_048);
        });
        let record =
            Record { value: vec![0; len].into(), ..record("a") }.sign(keypair(OWN)).unwrap();
        node.command(Command::Put {
            record,
            condition: RecordCondition::Any,
            quorum: Quorum::N(2),
        });
        node.respond(&result);
        let Some(Ok(DhtQueryResult::Stored(stored))) = node.answers.pop() else {
            panic!("{status}")
        };
        let (_, of_peer) = stored.nodes.iter().find(|(_, of)| *of != DhtStoreStatus::Kept).unwrap();
        assert_eq!((of_peer.to_string().as_str(), stored.is_reached()), (status, is_reached));
    }
}

#[test]
fn provider_is_issued_for_an_hour_when_store_or_handoff_is_refused_as_too_lasting() {
    for is_handoff in [false, true] {
        let mut node = ScriptedNode::new();
        node.command(provide("a"));
        if is_handoff {
            node.respond(&KEPT);
            node.input(Input::Restarted(contact(PEER)));
        }
        node.respond(&OpResult::Refused(DhtRejectReason::LivesTooLong));
        node.wait(secs(1));
        let Some(KademliaRpc::Provide { provider }) = node.respond(&KEPT).pop() else {
            panic!("no new issue")
        };
        let issue =
            provider.verify(node.at.since_epoch, None, &node.dht.rules).unwrap().into_what();
        assert_eq!(issue.expires_at - issue.issued_at, HOUR);
    }
}

#[test]
fn every_leave_command_counts_records_that_peer_has_not_confirmed() {
    for (len, refusal, unconfirmed) in [
        (1, DhtRejectReason::Older { stored: 2 }, 0),
        (1, DhtRejectReason::Full, 1),
        (1, DhtRejectReason::Busy { retry_in: ms(1) }, 1),
        (9_000, DhtRejectReason::Expired, 1),
    ] {
        let mut node = ScriptedNode::with(|config| config.requests.request_len_max = 4_096);
        node.store(
            &Record { value: vec![0; len].into(), ..record("a") }.sign(keypair(OWN)).unwrap(),
        );
        node.command(Command::Leave);
        node.command(Command::Leave);
        for _ in 0..5 {
            node.respond(&OpResult::Refused(refusal.clone()));
            node.wait(PAUSE);
        }
        assert_eq!(node.answers, vec![Ok(DhtQueryResult::Left { unconfirmed }); 2], "{refusal}");
    }
}

#[test]
fn late_response_counts_only_while_its_request_is_remembered() {
    for late_max in [0, 1] {
        let mut node = ScriptedNode::with(|config| {
            (config.requests.late_max, config.requests.attempts_max) = (late_max, 1);
        });
        node.command(Command::Get { key: key("a"), fresh: true });
        node.wait(secs(1));
        node.respond(&OpResult::Value { record: signed("a"), contacts: Vec::new() });
        assert_eq!(node.answers.iter().flatten().count(), late_max);
    }
}
