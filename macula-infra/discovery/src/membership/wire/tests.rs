//! Tests of encoded messages, and of records with invalid signatures.

mod release_546fc10;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use macula_core::features::FeatureSet;
use macula_core::identity::{BadSignature, Envelope, Keypair, NodeId};
use macula_core::wire::Limits;
use macula_infra_transport::contact::Contact;
use macula_infra_transport::tls::{CertificateChain, TrustStatus};
use proptest::prelude::*;

use super::super::proto::{
    DigestEntry, GossipBody, Message, PAGE_ENTRIES_MAX, UPDATES_MAX, ViewPage,
};
use super::super::update::{
    Accusation, AccusedStatus, MemberRole, NodeRecord, Proof, RecordVersion, SignedNodeRecord,
    Update,
};
use super::certificates::{CHAIN_LEN_MAX, CHAINS_MAX, NodeCertificate};
use super::{
    InvalidMessage, InvalidPresence, KnownNodes, MESSAGE_LEN_MAX, NodeRecordSigner, Seal, decode,
    decode_for, encode, open, seal,
};

const LEN_MAX: usize = 65_536;

impl Seal for Keypair {
    fn seal(&self, record: NodeRecord) -> SignedNodeRecord {
        NodeRecordSigner { keypair: self.clone(), name: None }.seal(record)
    }
}

/// Returns a record with an invalid signature and certificate, for tests that need many records.
pub(in crate::membership) fn unsigned(record: NodeRecord) -> SignedNodeRecord {
    static INVALID: OnceLock<Envelope> = OnceLock::new();
    let make = || Envelope::sign(&Keypair::from_seed([9; 32]), "none", Bytes::new());
    SignedNodeRecord::new(record, INVALID.get_or_init(make).clone(), None, None)
        .proved_by(certificate())
}

/// Returns the proof of a node with a certificate of usual length, which is none.
fn certificate() -> Proof {
    static CERTIFICATE: OnceLock<CertificateChain> = OnceLock::new();
    let chain = CERTIFICATE.get_or_init(|| Arc::from(vec![vec![7; 450]]));
    Proof { trust_status: TrustStatus::Proven, certificate: Some(Arc::clone(chain)) }
}

/// Returns a message as a node of an earlier release forwards it: without certificates, but for the
/// one with which the sender has proved itself on the connection.
pub(in crate::membership) fn without_certificates(message: Message, sender: NodeId) -> Message {
    let strip = |updates: Vec<Update>| -> Vec<Update> {
        let strip = |update| match update {
            Update::Presence(record) if record.node() != sender => {
                let record = SignedNodeRecord::clone(&record).proved_by(Proof::NONE);
                Update::Presence(Arc::new(record))
            }
            update => update,
        };
        updates.into_iter().map(strip).collect()
    };
    let body = match message.body {
        GossipBody::Tell { updates } => GossipBody::Tell { updates: strip(updates) },
        body => body,
    };
    Message { updates: strip(message.updates), body }
}

/// Estimates the encoded length of a message in bytes, for simulations, which encode nothing.
pub(in crate::membership) fn estimate(message: &Message) -> usize {
    let updates = |updates: &[Update]| updates.iter().map(estimate_update).sum::<usize>();
    let body = match &message.body {
        GossipBody::Ping { .. } | GossipBody::Ack { .. } | GossipBody::Nack { .. } => 28,
        GossipBody::PingReq { .. } => 84,
        GossipBody::Gossip => 13,
        GossipBody::Digest { sums } => 23 + 9 * sums.len(),
        GossipBody::Page(page) => 85 + 68 * page.entries.len(),
        GossipBody::Ask { nodes } => 19 + 34 * nodes.len(),
        GossipBody::Tell { updates: records } => 13 + updates(records),
    };
    body + updates(&message.updates)
}

fn estimate_update(update: &Update) -> usize {
    match update {
        Update::Presence(seen) => {
            let certificate = seen.certificate().map_or(0, |chain| 50 + chain[0].len());
            190 + 20 * seen.presence().contact.addresses.len() + certificate
        }
        Update::Claim(_) => 132,
    }
}

fn key(seed: u8) -> Keypair {
    Keypair::from_seed([seed; 32])
}

fn presence(seed: u8) -> NodeRecord {
    let address = SocketAddr::from(([192, 168, 0, seed], 40_000));
    let contact = Contact::new(key(seed).node_id(), [address]);
    let stamp = RecordVersion { life: 1_700_000_000_000 + u64::from(seed), version: 3 };
    NodeRecord { contact, stamp, role: MemberRole::Server, leaving: false }
}

fn seen(seed: u8) -> Arc<SignedNodeRecord> {
    Arc::new(key(seed).seal(presence(seed)))
}

fn claim(seed: u8) -> Accusation {
    let NodeRecord { contact, stamp, .. } = presence(seed);
    Accusation { node: contact.node, stamp, verdict: AccusedStatus::Down, by: key(9).node_id() }
}

fn messages() -> Vec<Message> {
    let updates = vec![Update::Presence(seen(1)), Update::Claim(claim(2))];
    let node = key(3).node_id();
    let brief = DigestEntry { node, stamp: presence(3).stamp, gone: true };
    let page = ViewPage { bucket: 63, after: None, upto: Some(node), entries: vec![brief; 9] };
    let wait = Duration::from_millis(300);
    let nonce = u64::MAX / 3;
    [
        GossipBody::Ping { nonce },
        GossipBody::Ack { nonce },
        GossipBody::PingReq { nonce, target: node, wait },
        GossipBody::Nack { nonce },
        GossipBody::Gossip,
        GossipBody::Digest { sums: vec![u64::MAX / 7; 64] },
        GossipBody::Page(page),
        GossipBody::Ask { nodes: vec![node; 5] },
        GossipBody::Tell { updates: updates.clone() },
    ]
    .into_iter()
    .map(|body| Message { updates: updates.clone(), body })
    .collect()
}

#[test]
fn membership_messages_round_trip_and_share_known_records() {
    for message in messages() {
        let bytes = encode(&message, LEN_MAX).unwrap();
        assert_eq!(decode(&bytes, &Limits::default(), |_| None).unwrap(), message);
        // A known record is not verified again, and is shared.
        let held = seen(1);
        let read = decode(&bytes, &Limits::default(), |_| Some(Arc::clone(&held))).unwrap();
        let Some(Update::Presence(shared)) = read.updates.first() else { panic!("{read:?}") };
        assert!(Arc::ptr_eq(shared, &held));
    }
}

#[test]
fn membership_message_encodings_are_stable() {
    let golden = messages().iter().fold(String::new(), |mut golden, message| {
        let bytes = encode(message, LEN_MAX).unwrap();
        let name = format!("{:?}", message.body);
        let name = name.split([' ', '(']).next().unwrap_or_default();
        golden.push_str(&format!("{name} {}\n", HEXLOWER.encode(&bytes)));
        golden
    });
    insta::assert_snapshot!(golden);
}

/// Returns a message whose records have certificates.
fn certified(message: &Message) -> Message {
    let certify = |updates: &[Update]| -> Vec<Update> {
        let certify = |update: &Update| match update {
            Update::Presence(record) => {
                let record = SignedNodeRecord::clone(record).proved_by(certificate());
                Update::Presence(Arc::new(record))
            }
            Update::Claim(accusation) => Update::Claim(*accusation),
        };
        updates.iter().map(certify).collect()
    };
    let body = match &message.body {
        GossipBody::Tell { updates } => GossipBody::Tell { updates: certify(updates) },
        body => body.clone(),
    };
    Message { updates: certify(&message.updates), body }
}

/// Receiver that accepts all certificates.
struct Credulous;

impl KnownNodes for Credulous {
    fn record(&self, _node: NodeId) -> Option<Arc<SignedNodeRecord>> {
        None
    }

    fn prove(&self, _node: NodeId, certificate: Option<&NodeCertificate<'_>>) -> Proof {
        let Some(certificate) = certificate else { return Proof::NONE };
        Proof { trust_status: TrustStatus::Proven, certificate: certificate.chain() }
    }
}

/// Returns the lengths of the certificates that a message has, in the order of its records.
fn certificate_lens(message: &Message) -> Vec<usize> {
    let records = match &message.body {
        GossipBody::Tell { updates } => updates.as_slice(),
        _ => &[],
    };
    message.updates.iter().chain(records).map(Update::certificate_len).collect()
}

#[test]
fn certificates_of_records_round_trip() {
    for message in messages() {
        let message = certified(&message);
        let bytes = encode(&message, LEN_MAX).unwrap();
        let read = decode_for(&Credulous, &bytes, &Limits::default()).unwrap();
        assert_eq!(read, message);
        assert_eq!(certificate_lens(&read), certificate_lens(&message));
        assert_eq!(certificate_lens(&read)[0], 450);
        let estimated = estimate(&message);
        assert!(
            estimated * 20 > bytes.len() * 19 && estimated * 20 < bytes.len() * 21,
            "{estimated}"
        );
    }
}

#[test]
fn certificates_that_do_not_fit_are_left_out() {
    let long: CertificateChain = Arc::from(vec![vec![7; CHAIN_LEN_MAX / 4]; 4]);
    let proof = Proof { trust_status: TrustStatus::Proven, certificate: Some(long) };
    let record =
        |seed| Update::Presence(Arc::new(key(seed).seal(presence(seed)).proved_by(proof.clone())));
    let records: Vec<Update> = (1..=10).map(record).collect();
    let updates: Vec<Update> = (11..=20).map(record).collect();
    let message = Message { updates, body: GossipBody::Tell { updates: records } };
    let bytes = encode(&message, MESSAGE_LEN_MAX).unwrap();
    assert!(bytes.len() <= MESSAGE_LEN_MAX);
    let lens = certificate_lens(&decode_for(&Credulous, &bytes, &Limits::default()).unwrap());
    // The requested records have theirs, and the piggybacked ones as far as there is room.
    assert!(lens[10..].iter().all(|len| *len == CHAIN_LEN_MAX), "{lens:?}");
    let left_out = lens[..10].iter().filter(|len| **len == 0).count();
    assert!((1..10).contains(&left_out), "{lens:?}");
    // Without certificates the limit is as strict as ever.
    assert!(encode(&message, 1_024).is_err());
}

#[test]
fn too_long_certificates_are_ignored_and_too_many_rejected() {
    let encoded = |count: usize, len: usize| {
        let chain: CertificateChain = Arc::from(vec![vec![7; len]]);
        let proof = Proof { trust_status: TrustStatus::Proven, certificate: Some(chain) };
        let record = Arc::new(key(1).seal(presence(1)).proved_by(proof));
        let updates = vec![Update::Presence(record); count];
        encode(&Message { updates, body: GossipBody::Gossip }, LEN_MAX).unwrap()
    };
    let read = decode_for(&Credulous, &encoded(1, CHAIN_LEN_MAX + 1), &Limits::default()).unwrap();
    assert_eq!(certificate_lens(&read), [0]);
    let refused = decode_for(&Credulous, &encoded(CHAINS_MAX + 1, 1), &Limits::default());
    assert!(matches!(refused, Err(InvalidMessage::TooMany { what: "certificates", .. })));
}

#[test]
fn message_with_forged_node_record_is_rejected() {
    let honest = Update::Presence(seen(1));
    let NodeRecord { contact, role, leaving, .. } = presence(2);
    // Another node claims that the node has signed a later version.
    let stamp = RecordVersion { life: u64::MAX, version: u64::MAX };
    let forged = key(3).seal(NodeRecord { contact, stamp, role, leaving });
    let written = encode(
        &Message {
            updates: vec![honest, Update::Presence(Arc::new(forged))],
            body: GossipBody::Gossip,
        },
        LEN_MAX,
    );
    // The envelope names its true author, so the test overwrites it with the lie.
    let (of, by) = (key(2).node_id(), key(3).node_id());
    let mut bytes = written.unwrap().to_vec();
    let at = bytes.windows(32).position(|window| window == by.as_bytes()).unwrap();
    bytes[at..at + 32].copy_from_slice(of.as_bytes());
    let refused = decode(&bytes, &Limits::default(), |_| None).unwrap_err();
    let forged = InvalidMessage::Presence(InvalidPresence::Signature(BadSignature));
    assert_eq!(refused, forged);
    // A known record of the node does not make the lie valid.
    let refused = decode(&bytes, &Limits::default(), |_| Some(seen(2))).unwrap_err();
    assert_eq!(refused, forged);
}

#[test]
fn estimated_length_is_within_five_percent() {
    for message in messages() {
        let (estimated, len) = (estimate(&message), encode(&message, LEN_MAX).unwrap().len());
        assert!(
            estimated * 20 > len * 19 && estimated * 20 < len * 21,
            "{estimated} for {len} of {message:?}"
        );
    }
}

#[test]
fn node_record_with_invalid_signature_is_rejected() {
    let sealed = seal(&presence(1), &key(1), None, None);
    assert_eq!(*open(sealed.clone()).unwrap().presence(), presence(1));
    // Signed by another, it is the presence of that other.
    let other = seal(&presence(1), &key(2), None, None);
    assert_eq!(open(other).unwrap().node(), key(2).node_id());
    let body = sealed.verify(super::CONTEXT).unwrap().clone();
    let record = Envelope::sign(&key(1), "macula record 1", body);
    assert!(matches!(open(record), Err(InvalidPresence::Signature(_))));
    let nonsense = Envelope::sign(&key(1), super::CONTEXT, "nonsense");
    assert!(matches!(open(nonsense), Err(InvalidPresence::Body(_))));
    let many = super::NodeRecordPayload {
        incarnation: 1,
        version: 1,
        role: MemberRole::Client,
        leaving: false,
        addresses: presence(1).contact.addresses.repeat(9),
        name: None,
        release: None,
        features: None,
    };
    let body = macula_core::wire::to_body(&many, LEN_MAX).unwrap();
    let many = Envelope::sign(&key(1), super::CONTEXT, body);
    assert_eq!(open(many).unwrap_err(), InvalidPresence::Addresses { found: 9 });
}

#[test]
fn longest_node_record_can_be_signed() {
    let address = SocketAddr::from(([0xffff; 8], u16::MAX));
    let contact = Contact::new(key(1).node_id(), [address; 8]);
    let stamp = RecordVersion { life: u64::MAX, version: u64::MAX };
    let presence = NodeRecord { contact, stamp, role: MemberRole::Bootstrap, leaving: true };
    let release = "9".repeat(super::RELEASE_LEN_MAX);
    open(seal(&presence, &key(1), None, Some((&release, FeatureSet::ALL)))).unwrap();
    // A name that does not fit is left out, and the presence is sent all the same.
    let named = NodeRecordSigner { keypair: key(1), name: Some("n".repeat(128).into()) };
    let sealed = named.seal(presence.clone());
    assert_eq!((sealed.presence(), sealed.name()), (&presence, None));
}

#[test]
fn node_record_has_node_name_unless_invalid() {
    let said = |name: &str| {
        let named = NodeRecordSigner { keypair: key(1), name: Some(name.into()) };
        named.seal(presence(1)).name().map(|name| name.to_string())
    };
    assert_eq!(said("two"), Some("two".to_owned()));
    assert_eq!(said("\u{1b}[2J"), None);
    assert_eq!(key(1).seal(presence(1)).name(), None);
}

#[test]
fn node_record_has_features_and_release_unless_invalid() {
    let read = |release: Option<&str>| {
        let release = release.map(|version| (version, FeatureSet::ALL));
        let record = open(seal(&presence(1), &key(1), None, release)).unwrap();
        assert_eq!(record.features(), release.map_or(FeatureSet::NONE, |(_, features)| features));
        record.release().map(ToString::to_string)
    };
    for valid in [super::RELEASE, "10.0.0-rc.1+build"] {
        assert_eq!(read(Some(valid)).as_deref(), Some(valid));
    }
    assert_eq!(read(None).as_deref(), Some("0.1.0"));
    for invalid in ["", "new", "1\u{1b}[2J", &"9".repeat(super::RELEASE_LEN_MAX + 1)] {
        assert_eq!(read(Some(invalid)), None, "{invalid:?}");
    }
}

#[test]
fn message_with_too_long_list_is_rejected() {
    let updates = vec![Update::Claim(claim(1)); UPDATES_MAX + 1];
    let bytes = encode(&Message { updates, body: GossipBody::Gossip }, LEN_MAX).unwrap();
    let refused = decode(&bytes, &Limits::default(), |_| None).unwrap_err();
    let (found, max) = (UPDATES_MAX + 1, UPDATES_MAX);
    assert_eq!(refused, InvalidMessage::TooMany { what: "updates", found, max });
    let brief =
        DigestEntry { node: key(1).node_id(), stamp: RecordVersion::default(), gone: false };
    let entries = vec![brief; PAGE_ENTRIES_MAX + 1];
    let page = ViewPage { bucket: 0, after: None, upto: None, entries };
    let message = Message { updates: Vec::new(), body: GossipBody::Page(page) };
    let refused = decode(&encode(&message, LEN_MAX).unwrap(), &Limits::default(), |_| None);
    assert!(matches!(refused, Err(InvalidMessage::TooMany { what: "entries", .. })));
}

fn stamp() -> impl Strategy<Value = RecordVersion> {
    any::<(u64, u64)>()
        .prop_map(|(incarnation, version)| RecordVersion { life: incarnation, version })
}

fn any_update() -> impl Strategy<Value = Update> {
    let role = prop_oneof![
        Just(MemberRole::Server),
        Just(MemberRole::Client),
        Just(MemberRole::Bootstrap)
    ];
    let addresses = prop::collection::vec(any::<SocketAddr>(), 0..4);
    let presence = (0..4_u8, stamp(), role, any::<bool>(), addresses);
    let presence = presence.prop_map(|(seed, stamp, role, leaving, addresses)| {
        let contact = Contact::new(key(seed).node_id(), addresses);
        Update::Presence(Arc::new(key(seed).seal(NodeRecord { contact, stamp, role, leaving })))
    });
    let verdict = prop_oneof![Just(AccusedStatus::Suspect), Just(AccusedStatus::Down)];
    let claim = (0..4_u8, stamp(), verdict, 0..4_u8).prop_map(|(of, stamp, verdict, by)| {
        let (node, by) = (key(of).node_id(), key(by).node_id());
        Update::Claim(Accusation { node, stamp, verdict, by })
    });
    prop_oneof![presence, claim]
}

fn any_body() -> impl Strategy<Value = GossipBody> {
    let node = || (0..4_u8).prop_map(|seed| key(seed).node_id());
    let brief = (node(), stamp(), any::<bool>()).prop_map(|(node, stamp, gone)| DigestEntry {
        node,
        stamp,
        gone,
    });
    let page = (any::<u8>(), prop::option::of(node()), prop::option::of(node()));
    let page =
        (page, prop::collection::vec(brief, 0..4)).prop_map(|((bucket, after, upto), entries)| {
            GossipBody::Page(ViewPage { bucket, after, upto, entries })
        });
    let ping_req = (any::<u64>(), node(), any::<u32>()).prop_map(|(nonce, target, wait)| {
        GossipBody::PingReq { nonce, target, wait: Duration::from_millis(wait.into()) }
    });
    prop_oneof![
        any::<u64>().prop_map(|nonce| GossipBody::Ping { nonce }),
        any::<u64>().prop_map(|nonce| GossipBody::Ack { nonce }),
        any::<u64>().prop_map(|nonce| GossipBody::Nack { nonce }),
        ping_req,
        Just(GossipBody::Gossip),
        prop::collection::vec(any::<u64>(), 0..70).prop_map(|sums| GossipBody::Digest { sums }),
        page,
        prop::collection::vec(node(), 0..4).prop_map(|nodes| GossipBody::Ask { nodes }),
        prop::collection::vec(any_update(), 0..4).prop_map(|updates| GossipBody::Tell { updates }),
    ]
}

proptest! {
    #[test]
    fn random_membership_messages_round_trip(updates in prop::collection::vec(any_update(), 0..4), body in any_body()) {
        let message = Message { updates, body };
        let bytes = encode(&message, LEN_MAX).unwrap();
        prop_assert_eq!(decode(&bytes, &Limits::default(), |_| None).unwrap(), message);
    }

    #[test]
    fn decoding_random_bytes_does_not_panic(
        noise in prop::collection::vec(any::<u8>(), 0..64),
        which in 0..9_usize,
        at in 0..800_usize,
    ) {
        drop(decode(&noise, &Limits::default(), |_| None));
        // Nor does a message that is broken anywhere: what can be read of it can be written.
        let mut bytes = encode(&messages()[which], LEN_MAX).unwrap().to_vec();
        let at = at % bytes.len();
        let end = (at + noise.len()).min(bytes.len());
        bytes.splice(at..end, noise);
        if let Ok(message) = decode(&bytes, &Limits::default(), |_| None) {
            prop_assert!(encode(&message, LEN_MAX).is_ok());
        }
    }
}
