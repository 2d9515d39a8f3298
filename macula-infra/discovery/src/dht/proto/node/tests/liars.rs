//! Tests with malicious nodes: storing and reading nodes refuse invalid data, each kind with its
//! own error.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::Keypair;
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::sim::{Address, Faults};
use macula_core::wire::{Limits, from_body, to_body};
use macula_infra_transport::contact::Contact;

use super::super::harness::{COMMAND_TIMEOUT, Mesh, contact, key, keypair, realm};
use super::super::query::{DhtQueryKind, StepResponse};
use super::super::quorum::QuorumTally;
use super::super::{
    Command, CommandId, Config, DhtMode, DhtQueryResult, DhtStoreStatus, Input, Kademlia, Output,
    Quorum, RecordRole,
};
use crate::dht::key::RealmId;
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::proto::records::RecordCondition;
use crate::dht::proto::requests::DhtOperationOutcome;
use crate::dht::proto::time::ClockReading;
use crate::dht::record::{ContentRejected, Record, SignedRecordEnvelope};
use crate::dht::validation::RecordPolicy;
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};

const AUTHOR: Address = Address(1);
const LIARS: [Address; 2] = [Address(4), Address(7)];
const READER: Address = Address(9);
const NAME: &str = "wanted";

/// Creates a mesh in which reads query all nodes, and all but the malicious ones have the record
/// with sequence number 2.
fn mesh(seed: u64) -> Mesh {
    let config = |_| Config { agree: 12, ..Config::default() };
    let mut mesh = Mesh::with(seed, 12, Faults::NONE, config);
    for sequence in [1, 2] {
        let record = mesh.record(AUTHOR, NAME, sequence, "the truth");
        assert!(mesh.put(AUTHOR, record, RecordCondition::Any).is_reached());
    }
    mesh.run(Duration::from_secs(5));
    mesh.refused.clear();
    mesh.blamed.clear();
    mesh
}

fn changed(mesh: &Mesh, change: impl FnOnce(&mut Record)) -> SignedRecordEnvelope {
    let mut record = mesh.unsigned(AUTHOR, NAME, 9, "a lie");
    change(&mut record);
    record.sign(keypair(AUTHOR)).unwrap()
}

/// Returns a signed record whose value was changed afterwards.
fn forged(mesh: &Mesh) -> SignedRecordEnvelope {
    let honest = changed(mesh, |_| {});
    let mut bytes = to_body(&honest, 4_096).unwrap().to_vec();
    let at = bytes.windows(5).position(|window| window == b"a lie").unwrap();
    bytes[at..at + 5].copy_from_slice(b"a LIE");
    from_body(&bytes, &Limits::default()).unwrap()
}

/// Invalid record, with the expected refusal and the expected offences: one for a response, one for
/// a store request.
struct Lie {
    record: fn(&Mesh) -> SignedRecordEnvelope,
    refusal: DhtRejectReason,
    read: DhtPenaltyReason,
    stored: Option<DhtPenaltyReason>,
}

fn lies() -> [Lie; 5] {
    let over = |mesh: &Mesh| {
        let over = mesh.since_epoch() - Duration::from_secs(60);
        changed(mesh, |record| record.expires_at = over)
    };
    let malformed = DhtPenaltyReason::Malformed;
    [
        Lie {
            record: forged,
            refusal: DhtRejectReason::Forged,
            read: DhtPenaltyReason::Forged,
            stored: Some(DhtPenaltyReason::Forged),
        },
        Lie {
            record: |mesh| mesh.record(AUTHOR, NAME, 1, "the truth"),
            refusal: DhtRejectReason::Older { stored: 2 },
            read: DhtPenaltyReason::Stale,
            stored: None,
        },
        Lie {
            record: |mesh| changed(mesh, |record| record.value = vec![0; 65_537].into()),
            refusal: DhtRejectReason::Oversized { len: 65_537, max: 65_536 },
            read: malformed,
            stored: Some(malformed),
        },
        Lie {
            record: |mesh| changed(mesh, |record| record.realm = RealmId::named("away")),
            refusal: DhtRejectReason::OtherRealm,
            read: malformed,
            stored: Some(malformed),
        },
        Lie {
            record: over,
            refusal: DhtRejectReason::Expired,
            read: DhtPenaltyReason::Stale,
            stored: None,
        },
    ]
}

/// Shows that a reader refuses the record from both malicious nodes, penalizes them, and returns
/// the valid record.
fn read(lie: &Lie) {
    let mut mesh = mesh(11);
    let record = (lie.record)(&mesh);
    for liar in LIARS {
        let answer = OpResult::Value { record: record.clone(), contacts: Vec::new() };
        mesh.set_lie(liar, key(NAME), answer);
    }
    let got = mesh.get(READER, key(NAME));
    let record = got.record.unwrap();
    assert_eq!((record.record().sequence, &record.record().value), (2, &Bytes::from("the truth")));
    assert_eq!(got.agreed, 12 - LIARS.len(), "{:?}", lie.refusal);
    let liars = LIARS.map(|liar| contact(liar).node);
    for liar in liars {
        let refusal = (READER, liar, RecordRole::Reader, lie.refusal.clone());
        assert_eq!(
            mesh.refused.iter().filter(|refused| **refused == refusal).count(),
            1,
            "{refusal:?}"
        );
        assert!(mesh.blamed.contains(&(READER, liar, lie.read)), "{:?}", mesh.blamed);
        let node = mesh.sim.machine(READER).unwrap();
        assert!(node.limits.penalty_points(mesh.now(), liar) > 0);
    }
    let others = |blamed: &NodeOf| !liars.contains(&blamed.1);
    assert!(!mesh.blamed.iter().any(others), "nobody else: {:?}", mesh.blamed);
    assert_eq!(mesh.sim.machine(READER).unwrap().stats().refused, 2);
}

type NodeOf = (Address, macula_core::identity::NodeId, DhtPenaltyReason);

/// Shows that a node refuses to store the record, reports the reason, and preserves its own.
fn stored(lie: &Lie) {
    let mut mesh = mesh(12);
    let (replica, liar) = (Address(3), LIARS[0]);
    let ops =
        vec![KademliaRpc::Store { record: (lie.record)(&mesh), condition: RecordCondition::Any }];
    let from = contact(liar);
    mesh.sim.input(replica, |_| Input::Request { from, is_foreign: false, id: 77, ops: Some(ops) });
    mesh.run(Duration::from_millis(100));
    let liar = contact(liar).node;
    assert_eq!(mesh.refused, [(replica, liar, RecordRole::Replica, lie.refusal.clone())]);
    let blamed: Vec<DhtPenaltyReason> =
        mesh.blamed.iter().filter(|(at, ..)| *at == replica).map(|(.., what)| *what).collect();
    assert_eq!(blamed, lie.stored.into_iter().collect::<Vec<_>>(), "{:?}", lie.refusal);
    let got = mesh.get(replica, key(NAME));
    assert_eq!((got.agreed, got.record.unwrap().record().sequence), (12, 2));
}

#[test]
fn forged_record_is_rejected() {
    let [lie, ..] = &lies();
    read(lie);
    stored(lie);
}

#[test]
fn older_record_is_rejected() {
    let [_, lie, ..] = &lies();
    read(lie);
    stored(lie);
}

#[test]
fn oversized_record_is_rejected() {
    let [_, _, lie, ..] = &lies();
    read(lie);
    stored(lie);
}

#[test]
fn record_of_another_realm_is_rejected() {
    let [.., lie, _] = &lies();
    read(lie);
    stored(lie);
}

#[test]
fn expired_record_is_rejected() {
    let [.., lie] = &lies();
    read(lie);
    stored(lie);
}

#[test]
fn earlier_result_neither_counts_nor_admits_forged_or_expired_record() {
    let (mesh, rules) = (mesh(13), RecordPolicy::new(realm()));
    let (now, signed) = (mesh.since_epoch(), changed(&mesh, |_| {}));
    let earlier = Arc::new(signed.verify(now, None, &rules).unwrap());
    let tally = || QuorumTally::default().with_earlier(Some(Arc::clone(&earlier)));
    assert_eq!(tally().result().record, None);
    let respond = |record: &SignedRecordEnvelope, at| {
        let result = OpResult::Value { record: record.clone(), contacts: Vec::new() };
        let (node, outcome) = (contact(LIARS[0]).node, DhtOperationOutcome::Answered(result));
        DhtQueryKind::Value(tally(), None).add_response(node, outcome, at, key(NAME), &rules)
    };
    assert_eq!(respond(&signed, now), Ok(StepResponse { contacts: Vec::new(), found: true }));
    let expired = respond(&signed, earlier.kept_until());
    assert!(matches!(expired, Err(Some(ContentRejected::Expired { .. }))), "{expired:?}");
    // The signature is the last field.
    let mut bytes = to_body(&signed, 4_096).unwrap().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    for forged in [forged(&mesh), from_body(&bytes, &Limits::default()).unwrap()] {
        assert_eq!(respond(&forged, now), Err(Some(ContentRejected::Forged)));
    }
}

#[test]
fn persistent_forgers_are_ignored_and_removed_from_routing_table() {
    let mut mesh = mesh(13);
    let record = forged(&mesh);
    for liar in LIARS {
        let answer = OpResult::Value { record: record.clone(), contacts: Vec::new() };
        mesh.set_lie(liar, key(NAME), answer);
    }
    for _ in 0..2 {
        assert_eq!(mesh.get(READER, key(NAME)).agreed, 10);
    }
    let node = mesh.sim.machine(READER).unwrap();
    for liar in LIARS.map(|liar| contact(liar).node) {
        assert!(node.limits.ignored(mesh.now(), liar).is_some());
        assert!(!node.table().closest(key(NAME), 20).iter().any(|peer| peer.node() == liar));
    }
}

#[test]
fn forged_provider_is_rejected_and_valid_providers_are_found() {
    let mut mesh = mesh(14);
    let ttl = Duration::from_secs(300);
    for of in [Address(5), Address(6)] {
        let (provider, quorum) = (super::provider(of), Quorum::Majority);
        mesh.ask(of, Command::Provide { provider, ttl, quorum }).unwrap();
    }
    let now = mesh.since_epoch();
    let honest = super::DhtProviderRecord {
        issued_at: now,
        expires_at: now + ttl,
        ..super::provider(READER)
    };
    let honest = honest.sign(keypair(READER)).unwrap();
    let mut bytes = to_body(&honest, 4_096).unwrap().to_vec();
    let at = bytes.windows(2).position(|window| window == b"v1").unwrap();
    bytes[at..at + 2].copy_from_slice(b"v2");
    let forged = from_body(&bytes, &Limits::default()).unwrap();
    let lie = OpResult::Providers { providers: vec![forged], total: 1, contacts: Vec::new() };
    for liar in LIARS {
        mesh.set_lie(liar, key("scoreboard"), lie.clone());
    }
    assert_eq!(mesh.find(Address(0), key("scoreboard")).len(), 2);
    for liar in LIARS.map(|liar| contact(liar).node) {
        let refusal = (Address(0), liar, RecordRole::Reader, DhtRejectReason::Forged);
        assert!(mesh.refused.contains(&refusal), "{:?}", mesh.refused);
        assert!(mesh.blamed.contains(&(Address(0), liar, DhtPenaltyReason::Forged)));
    }
}

#[test]
fn search_prefers_members_to_providers_that_one_node_invents() {
    let (mut mesh, ttl) = (mesh(15), Duration::from_secs(300));
    let honest = [Address(5), Address(6)];
    for of in honest {
        let (provider, quorum) = (super::provider(of), Quorum::Majority);
        mesh.ask(of, Command::Provide { provider, ttl, quorum }).unwrap();
    }
    let members = (0..12).map(|number| contact(Address(number))).collect();
    mesh.sim.input(READER, |_| Input::MembersAdded(members));
    let now = mesh.since_epoch();
    let invented = (100..120).map(|seed: u8| {
        let keypair = Keypair::from_seed([seed; 32]);
        let provider = super::DhtProviderRecord {
            contact: Contact::new(keypair.node_id(), []),
            issued_at: now,
            expires_at: now + ttl,
            ..super::provider(READER)
        };
        provider.sign(&keypair).unwrap()
    });
    let (providers, contacts) = (invented.collect(), Vec::new());
    let lie = OpResult::Providers { providers, total: 20, contacts };
    for liar in LIARS {
        mesh.set_lie(liar, key("scoreboard"), lie.clone());
    }
    let found = mesh.find(READER, key("scoreboard"));
    let first: BTreeSet<_> = found.iter().take(2).map(|found| found.provider().node()).collect();
    assert_eq!((found.len(), first), (10, honest.map(|of| contact(of).node).into()));
}

/// Returns the results of a peer that knows no nodes and no records, and stores everything.
fn answered(ops: &[KademliaRpc]) -> Vec<OpResult> {
    let answer = |op: &KademliaRpc| match op {
        KademliaRpc::Ping => OpResult::Pong,
        KademliaRpc::Store { .. } | KademliaRpc::Provide { .. } => {
            OpResult::Kept { already: false }
        }
        _ => OpResult::Nodes { contacts: Vec::new() },
    };
    ops.iter().map(answer).collect()
}

/// Shows that a silent node is reported before the deadline. The node takes part in the lookup, but
/// never responds to the store request.
#[test]
fn store_reports_silent_node_before_deadline() {
    let mesh = Mesh::new(13, 1, Faults::NONE);
    let (record, mut now) = (mesh.record(Address(0), NAME, 1, "v"), mesh.now());
    let at = ClockReading { now, since_epoch: mesh.since_epoch() };
    let (config, entropy, rules) =
        (Config::default(), SeededRng::from_seed(13), RecordPolicy::new(realm()));
    let mut node =
        Kademlia::new(at, contact(Address(0)), DhtMode::Server, Arc::new(rules), config, entropy);
    for peer in 1..20 {
        node.handle(now, Input::Connected(contact(Address(peer))));
    }
    let (id, deadline) = (CommandId(1), now + COMMAND_TIMEOUT);
    let command = Command::Put { record, condition: RecordCondition::Any, quorum: Quorum::All };
    node.handle(now, Input::Command { id, command, deadline });
    let answer = loop {
        match node.poll_output() {
            Some(Output::Send { id, to, ops }) => {
                let stores = ops.iter().any(|op| matches!(op, KademliaRpc::Store { .. }));
                if !stores || to.node != contact(LIARS[0]).node {
                    let results = Some(answered(&ops));
                    node.handle(now, Input::Reply { from: to.node, id, results });
                }
            }
            Some(Output::Done { result: answer, .. }) => break answer,
            Some(_) => {}
            None => {
                now = node.poll_timeout().expect("it waits for something").0.max(now);
                node.handle_timeout(now);
            }
        }
    };
    let Ok(DhtQueryResult::Stored(stored)) = answer else { panic!("{answer:?}") };
    assert_eq!((stored.nodes.len(), stored.kept, stored.is_renewed), (20, 19, true));
    let silent = (contact(LIARS[0]).node, DhtStoreStatus::Failed("no response"));
    assert!(stored.nodes.contains(&silent), "{stored:?}");
    let left = deadline.saturating_duration_since(now);
    assert!(left >= Duration::from_millis(300), "whoever waits has {left:?} to hear of it");
}
