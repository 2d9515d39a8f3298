//! Tests which messages the membership accepts, and which it rejects.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::InputQueue;
use macula_core::features::FeatureSet;
use macula_core::identity::{Keypair, NodeId};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::harness::{authority, credentials};
use macula_infra_transport::tls::{CertificateChain, Credentials, TrustStatus};

use super::super::proof::{CertifiedSigner, Receiver, Sender};
use super::super::proto::{GossipBody, Message};
use super::super::update::{
    MemberRole, MemberState, MemberStatus, NodeRecord, Proof, RecordVersion, SignedNodeRecord,
    Update,
};
use super::super::wire::{MESSAGE_LEN_MAX, NodeRecordSigner, Seal, decode_for, encode};
use super::{BodyLimits, Config, GossipRejection, Membership, RejectedMessages};
use crate::membership::MembershipInternals as _;

fn key(seed: u8) -> Keypair {
    Keypair::from_seed([seed; 32])
}

fn ping(nonce: u64, updates: Vec<Update>) -> bytes::Bytes {
    encode(&Message { updates, body: GossipBody::Ping { nonce } }, MESSAGE_LEN_MAX).unwrap()
}

fn membership(config: &Config) -> Membership {
    Membership::new(credentials(&authority(), 8), Vec::new(), config)
}

/// Receives a message over a connection whose certificates do not matter.
fn receive(
    membership: &Membership,
    now: Instant,
    node: NodeId,
    body: &[u8],
) -> Result<(), GossipRejection> {
    let chain: CertificateChain = Arc::from([]);
    membership.receive(now, Sender { node, chain: &chain }, body)
}

#[test]
fn membership_drops_messages_of_flooding_peer_only() {
    let config = Config { peer_rate_per_s: 10, peer_burst: 100, ..Config::default() };
    let (membership, inbox) = (membership(&config), InputQueue::new(1_000));
    let _attached = membership.0.actor.attach(&inbox);
    let (now, flooder, other) = (TokioClock.now(), key(1).node_id(), key(2).node_id());
    for nonce in 0..500 {
        let received = receive(&membership, now, flooder, &ping(nonce, Vec::new()));
        assert_eq!(received.is_ok(), nonce < 100, "{nonce}: {received:?}");
        if nonce % 100 == 99 {
            receive(&membership, now, other, &ping(1_000 + nonce, Vec::new())).unwrap();
        }
    }
    assert_eq!(
        membership.refused(),
        RejectedMessages { flood: 400, ..RejectedMessages::default() }
    );
    assert_eq!(inbox.len(), 100 + 5, "all that the other has said, and a part of the flood");
    // After a while the flooding peer may send again.
    let later = now + std::time::Duration::from_millis(100);
    receive(&membership, later, flooder, &ping(7, Vec::new())).unwrap();
    assert_eq!(inbox.len(), 106);
}

#[test]
fn membership_rejects_and_counts_forged_records() {
    let (membership, inbox) = (membership(&Config::default()), InputQueue::new(10));
    let _attached = membership.0.actor.attach(&inbox);
    let (now, liar, victim) = (TokioClock.now(), key(1), key(2).node_id());
    let contact = Contact::new(liar.node_id(), [SocketAddr::from(([10, 0, 0, 1], 4_433))]);
    let stamp = RecordVersion { life: u64::MAX, version: u64::MAX };
    let presence = NodeRecord { contact, stamp, role: MemberRole::Server, leaving: true };
    let update = Update::Presence(Arc::new(liar.seal(presence)));
    let mut bytes = ping(1, vec![update]).to_vec();
    // The message claims in the victim's name that the victim has left.
    let liar = liar.node_id();
    let at = bytes.windows(32).position(|window| window == liar.as_bytes()).unwrap();
    bytes[at..at + 32].copy_from_slice(victim.as_bytes());
    let error = receive(&membership, now, liar, &bytes).unwrap_err().to_string();
    assert_eq!(error, "the signature does not match the node and the message");
    let nonsense = receive(&membership, now, liar, b"nonsense").unwrap_err();
    assert!(matches!(nonsense, GossipRejection::Invalid(_)), "{nonsense}");
    assert_eq!(membership.refused(), RejectedMessages { forged: 1, malformed: 1, flood: 0 });
    assert!(inbox.is_empty(), "nothing of it was taken");
}

/// Returns a record as the process of its node signs it.
fn certified(credentials: &Credentials, version: u64) -> SignedNodeRecord {
    let credentials = credentials.clone();
    let signer = NodeRecordSigner { keypair: credentials.keypair().clone(), name: None };
    let record = record(credentials.node(), version);
    CertifiedSigner { signer, credentials, features: FeatureSet::ALL }.seal(record)
}

fn record(node: NodeId, version: u64) -> NodeRecord {
    let contact = Contact::new(node, [SocketAddr::from(([10, 0, 0, 1], 4_433))]);
    let stamp = RecordVersion { life: 1, version };
    NodeRecord { contact, stamp, role: MemberRole::Server, leaving: false }
}

/// Returns a record as nodes of earlier releases forward it.
fn uncertified(seed: u8, version: u64) -> SignedNodeRecord {
    key(seed).seal(record(key(seed).node_id(), version))
}

/// Sends a record to a membership, and returns it as it was received.
fn forward(
    membership: &Membership,
    from: &Credentials,
    record: SignedNodeRecord,
) -> Arc<SignedNodeRecord> {
    let bytes = ping(1, vec![Update::Presence(Arc::new(record))]);
    let chain = from.own_chain().unwrap();
    let sender = Sender { node: from.node(), chain: &chain };
    let limits = BodyLimits::for_body(MESSAGE_LEN_MAX);
    let mut received = decode_for(&Receiver { membership, sender }, &bytes, &limits).unwrap();
    let Some(Update::Presence(record)) = received.updates.pop() else { panic!("{received:?}") };
    record
}

#[test]
fn forwarded_record_is_proven_by_certificate_of_its_node() {
    let [sender, member] = [1, 2].map(|seed| credentials(&authority(), seed));
    let membership = membership(&Config::default());
    let received = forward(&membership, &sender, certified(&member, 0));
    assert_eq!(received.trust_status(), TrustStatus::Proven);
    assert_eq!(received.certificate(), member.own_chain().as_ref());
    let received = forward(&membership, &sender, uncertified(2, 0));
    assert_eq!((received.trust_status(), received.certificate()), (TrustStatus::Unproven, None));
    // An invented node shows the certificate of another one.
    let invented = uncertified(3, 0).proved_by(certified(&member, 0).proof().clone());
    let received = forward(&membership, &sender, invented);
    assert_eq!((received.trust_status(), received.certificate()), (TrustStatus::Unproven, None));
}

#[test]
fn version_of_member_is_known_from_forwarded_record() {
    let [sender, member] = [1, 2].map(|seed| credentials(&authority(), seed));
    let membership = membership(&Config::default());
    for record in [certified(&member, 0), uncertified(3, 0)] {
        let record = forward(&membership, &sender, record);
        membership
            .0
            .members
            .insert(record.node(), MemberState { seen: record, status: MemberStatus::Alive });
    }
    let current = Some(env!("CARGO_PKG_VERSION"));
    assert_eq!(membership.version_of(member.node()).as_deref(), current);
    assert_eq!(membership.version_of(membership.0.credentials.node()).as_deref(), current);
    assert_eq!(membership.version_of(key(3).node_id()).as_deref(), Some("0.1.0"));
    assert_eq!(membership.version_of(key(4).node_id()), None);
}

#[test]
fn connection_proves_record_of_its_peer_to_third_nodes_too() {
    let (membership, sender) = (membership(&Config::default()), credentials(&authority(), 2));
    let received = forward(&membership, &sender, uncertified(2, 0));
    assert_eq!(received.trust_status(), TrustStatus::Proven);
    assert_eq!(received.certificate(), sender.own_chain().as_ref());
}

#[test]
fn certificate_of_member_is_verified_once() {
    let (membership, sender) = (membership(&Config::default()), credentials(&authority(), 1));
    // Certificates that would be refused now.
    let proved = |version, certificate: u8| {
        let certificate: CertificateChain = Arc::from(vec![vec![certificate; 450]]);
        let (trust_status, certificate) = (TrustStatus::Proven, Some(certificate));
        uncertified(2, version).proved_by(Proof { trust_status, certificate })
    };
    assert_eq!(forward(&membership, &sender, proved(0, 7)).trust_status(), TrustStatus::Unproven);
    let member = Arc::new(proved(0, 7));
    membership.0.members.insert(
        member.node(),
        MemberState { seen: Arc::clone(&member), status: MemberStatus::Alive },
    );
    assert!(Arc::ptr_eq(&forward(&membership, &sender, proved(0, 7)), &member));
    assert_eq!(forward(&membership, &sender, proved(1, 7)).trust_status(), TrustStatus::Proven);
    assert_eq!(forward(&membership, &sender, proved(1, 8)).trust_status(), TrustStatus::Unproven);
}
