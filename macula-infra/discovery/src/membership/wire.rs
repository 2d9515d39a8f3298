//! Encoding of messages, and signatures of node records.
//!
//! Decoding rejects lists above the limits of [`proto`](super::proto), and records without a valid
//! signature of their nodes. The submodule `certificates` proves that these nodes belong to the realm.

pub(super) mod certificates;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::features::FeatureSet;
use macula_core::identity::{BadSignature, Envelope, Keypair, NodeId};
use macula_core::wire::{BodyError, EncodeError, Limits, MessageKind, from_body, to_body};
use macula_infra_transport::contact::{ADDRESSES_MAX, Contact};
use serde::{Deserialize, Serialize};

use self::certificates::{CHAINS_MAX, NodeCertificate};
use super::legacy::FIRST_RELEASE;
use super::proto::{
    ASK_NODES_MAX, GossipBody, Message, PAGE_ENTRIES_MAX, TELL_UPDATES_MAX, UPDATES_MAX,
};
use super::update::{
    Accusation, MemberRole, NodeRecord, Proof, RecordVersion, SignedNodeRecord, Update,
};

/// Frame type of messages: the first of those that belong to the membership.
pub(super) const MESSAGE: MessageKind = MessageKind(0x20);

/// Maximum length of a message, in bytes.
pub(super) const MESSAGE_LEN_MAX: usize = 60 * 1_024;

/// Signature context of node records.
const CONTEXT: &str = "macula presence 1";

/// Maximum length of a signed node record, in bytes.
const PRESENCE_LEN_MAX: usize = 512;

/// Maximum length of the name of a node, in bytes.
const NAME_LEN_MAX: usize = 128;

/// Version of Macula that this node runs.
pub(super) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Maximum length of a version of Macula, in bytes.
const RELEASE_LEN_MAX: usize = 32;

/// Reason why a node record is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidPresence {
    /// Record without a valid signature of its node.
    #[error(transparent)]
    Signature(#[from] BadSignature),
    /// Record that cannot be decoded.
    #[error("malformed node record: {0}")]
    Body(#[from] BodyError),
    /// Record with too many addresses.
    #[error("node record with {found} addresses, maximum {ADDRESSES_MAX}")]
    Addresses {
        /// Number of addresses.
        found: usize,
    },
}

/// Reason why a message is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidMessage {
    /// Message that cannot be decoded.
    #[error("malformed message: {0}")]
    Body(#[from] BodyError),
    /// Message with an invalid node record.
    #[error(transparent)]
    Presence(#[from] InvalidPresence),
    /// Message with a list above its limit.
    #[error("message with {found} {what}, maximum {max}")]
    TooMany {
        /// Kind of the items.
        what: &'static str,
        /// Number of items.
        found: usize,
        /// Maximum number of items.
        max: usize,
    },
}

/// Signed part of a node record. The author is the node.
#[derive(Serialize, Deserialize)]
struct NodeRecordPayload {
    #[serde(rename = "life")]
    incarnation: u64,
    version: u64,
    role: MemberRole,
    leaving: bool,
    addresses: Vec<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// Version of Macula that the node runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    release: Option<String>,
    /// Features that the node announces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    features: Option<FeatureSet>,
}

/// Signs a node record, with at most as many addresses as a contact has, and with the node's name if
/// it fits. The key must be that of its node, or other nodes reject the record.
fn seal(
    record: &NodeRecord,
    keypair: &Keypair,
    name: Option<&str>,
    release: Option<(&str, FeatureSet)>,
) -> Envelope {
    let NodeRecord { contact, stamp, role, leaving } = record;
    let mut signed = NodeRecordPayload {
        incarnation: stamp.incarnation(),
        version: stamp.version,
        role: *role,
        leaving: *leaving,
        addresses: contact.addresses.iter().copied().take(ADDRESSES_MAX).collect(),
        name: name.map(str::to_owned),
        release: release.map(|(version, _)| version.to_owned()),
        features: release.map(|(_, features)| features),
    };

    let body = to_body(&signed, PRESENCE_LEN_MAX).or_else(|_too_long| {
        signed.name = None;
        to_body(&signed, PRESENCE_LEN_MAX)
    });
    // The longest record without a name can be encoded, as a test shows.
    Envelope::sign(keypair, CONTEXT, body.unwrap_or_default())
}

/// Returns true if people can read and type a name.
fn is_name(name: &str) -> bool {
    let is_legal = |character: char| character.is_alphanumeric() || "_-.:#@".contains(character);
    !name.is_empty() && name.len() <= NAME_LEN_MAX && name.chars().all(is_legal)
}

/// Returns true if a text has only the characters of a semantic version, and begins with a digit.
fn is_release(release: &str) -> bool {
    let is_legal = |character: char| character.is_ascii_alphanumeric() || ".-+".contains(character);
    release.starts_with(|first: char| first.is_ascii_digit())
        && release.len() <= RELEASE_LEN_MAX
        && release.chars().all(is_legal)
}

/// Decodes a node record, and verifies the signature of its node.
///
/// # Errors
///
/// [`InvalidPresence`].
pub fn open(envelope: Envelope) -> Result<SignedNodeRecord, InvalidPresence> {
    let limits = Limits { frame_len_max: PRESENCE_LEN_MAX, ..Limits::default() };
    let signed: NodeRecordPayload = from_body(envelope.verify(CONTEXT)?, &limits)?;
    if signed.addresses.len() > ADDRESSES_MAX {
        return Err(InvalidPresence::Addresses { found: signed.addresses.len() });
    }

    let contact = Contact::new(envelope.author(), signed.addresses);
    let stamp = RecordVersion::new(signed.incarnation, signed.version);
    let record = NodeRecord { contact, stamp, role: signed.role, leaving: signed.leaving };
    let name = signed.name.filter(|name| is_name(name)).map(Arc::from);
    let release = signed.release.as_deref().unwrap_or(FIRST_RELEASE);
    let release = is_release(release).then(|| Arc::from(release));
    Ok(SignedNodeRecord::new(record, envelope, name, release).with_features(signed.features))
}

/// Signer of the records of a state machine's node.
pub trait Seal: std::fmt::Debug + Send {
    /// Signs a record.
    fn seal(&self, record: NodeRecord) -> SignedNodeRecord;

    /// Returns false if the node has new certificates since it signed this record.
    fn is_current(&self, _record: &SignedNodeRecord) -> bool {
        true
    }
}

/// Key and name of a node. The name is part of all records of the node.
#[derive(Debug)]
pub struct NodeRecordSigner {
    /// The key.
    pub keypair: Keypair,
    /// The name, if the node has one.
    pub name: Option<Arc<str>>,
}

impl NodeRecordSigner {
    /// Signs a record together with the version of Macula that the node runs, and the features that it announces.
    pub(super) fn seal_with(
        &self,
        record: NodeRecord,
        release: Option<(&str, FeatureSet)>,
    ) -> SignedNodeRecord {
        let envelope = seal(&record, &self.keypair, self.name.as_deref(), release);
        // Return the record as others will decode it: an address loses its scope in the encoding.
        open(envelope.clone())
            .unwrap_or_else(|_invalid| SignedNodeRecord::new(record, envelope, None, None))
    }
}

impl Seal for NodeRecordSigner {
    fn seal(&self, record: NodeRecord) -> SignedNodeRecord {
        self.seal_with(record, None)
    }
}

/// Update as decoded, before its signature is verified.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum UnverifiedUpdate {
    Presence(Envelope),
    Claim(Accusation),
}

/// Message as encoded, with the certificates of the nodes whose records it has.
#[derive(Serialize)]
struct EncodedMessage<'a> {
    updates: &'a [Update],
    body: &'a GossipBody,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    certificates: &'a [NodeCertificate<'a>],
}

/// Message as decoded, before its signatures and certificates are verified.
#[derive(Deserialize)]
struct UnverifiedMessage<'a> {
    #[serde(default)]
    updates: Vec<UnverifiedUpdate>,
    body: GossipBody<UnverifiedUpdate>,
    #[serde(default, borrow)]
    certificates: Vec<NodeCertificate<'a>>,
}

/// Encodes a message of at most `len_max` bytes. Certificates that do not fit are left out.
///
/// # Errors
///
/// [`EncodeError`] if the message is longer without certificates.
pub fn encode(message: &Message, len_max: usize) -> Result<Bytes, EncodeError> {
    let mut certificates = certificates::of(message);
    loop {
        let Message { updates, body } = message;
        let encoded = EncodedMessage { updates, body, certificates: &certificates };
        match to_body(&encoded, len_max) {
            Err(EncodeError::TooLong { len, max }) if !certificates.is_empty() => {
                certificates::shorten(&mut certificates, len - max);
            }
            encoded => return encoded,
        }
    }
}

/// Knowledge of a receiver about other nodes.
pub(super) trait KnownNodes {
    /// Returns the known record of a member, so that what was verified before is not verified again.
    fn record(&self, node: NodeId) -> Option<Arc<SignedNodeRecord>>;

    /// Checks whether a node belongs to the mesh, by the certificates that the message has of it.
    fn prove(&self, node: NodeId, certificate: Option<&NodeCertificate<'_>>) -> Proof;
}

/// Receiver that verifies signatures only.
struct KnownRecords<F>(F);

impl<F: Fn(NodeId) -> Option<Arc<SignedNodeRecord>>> KnownNodes for KnownRecords<F> {
    fn record(&self, node: NodeId) -> Option<Arc<SignedNodeRecord>> {
        self.0(node)
    }

    fn prove(&self, _node: NodeId, _certificate: Option<&NodeCertificate<'_>>) -> Proof {
        Proof::NONE
    }
}

/// Decodes a message. `known` returns the known record of a node, so that a record which was
/// verified before is not verified again.
///
/// # Errors
///
/// [`InvalidMessage`]: a message with one invalid part is rejected as a whole.
pub fn decode(
    bytes: &[u8],
    limits: &Limits,
    known: impl Fn(NodeId) -> Option<Arc<SignedNodeRecord>>,
) -> Result<Message, InvalidMessage> {
    decode_for(&KnownRecords(known), bytes, limits)
}

/// Decodes a message, and checks whether the nodes whose records it has belong to the mesh.
///
/// # Errors
///
/// As [`decode`].
pub(super) fn decode_for(
    receiver: &impl KnownNodes,
    bytes: &[u8],
    limits: &Limits,
) -> Result<Message, InvalidMessage> {
    let message: UnverifiedMessage<'_> = from_body(bytes, limits)?;
    check_len("certificates", message.certificates.len(), CHAINS_MAX)?;

    let certificates = message.certificates.iter().map(|chain| (chain.node, chain));
    let verifier = RecordVerifier { receiver, certificates: certificates.collect() };
    // An invalid signature fails the message. An unproven node does not: its record carries the trust status.
    let updates = verifier.verify(message.updates, UPDATES_MAX)?;

    let body = match message.body {
        GossipBody::Ping { nonce } => GossipBody::Ping { nonce },
        GossipBody::Ack { nonce } => GossipBody::Ack { nonce },
        GossipBody::PingReq { nonce, target, wait } => GossipBody::PingReq { nonce, target, wait },
        GossipBody::Nack { nonce } => GossipBody::Nack { nonce },
        GossipBody::Gossip => GossipBody::Gossip,
        // `compare_views` checks the number of sums.
        GossipBody::Digest { sums } => GossipBody::Digest { sums },
        GossipBody::Page(page) => {
            check_len("entries", page.entries.len(), PAGE_ENTRIES_MAX)?;
            GossipBody::Page(page)
        }
        GossipBody::Ask { nodes } => {
            check_len("nodes", nodes.len(), ASK_NODES_MAX)?;
            GossipBody::Ask { nodes }
        }
        GossipBody::Tell { updates } => {
            GossipBody::Tell { updates: verifier.verify(updates, TELL_UPDATES_MAX)? }
        }
    };
    Ok(Message { updates, body })
}

fn check_len(what: &'static str, found: usize, max: usize) -> Result<(), InvalidMessage> {
    if found <= max { Ok(()) } else { Err(InvalidMessage::TooMany { what, found, max }) }
}

/// Verifier of the records in one message.
struct RecordVerifier<'a, R> {
    receiver: &'a R,
    certificates: BTreeMap<NodeId, &'a NodeCertificate<'a>>,
}

impl<R: KnownNodes> RecordVerifier<'_, R> {
    fn verify(
        &self,
        updates: Vec<UnverifiedUpdate>,
        max: usize,
    ) -> Result<Vec<Update>, InvalidMessage> {
        check_len("updates", updates.len(), max)?;
        let verify = |update| match update {
            UnverifiedUpdate::Claim(accusation) => Ok(Update::Claim(accusation)),
            UnverifiedUpdate::Presence(envelope) => Ok(Update::Presence(self.open(envelope)?)),
        };
        updates.into_iter().map(verify).collect()
    }

    fn open(&self, envelope: Envelope) -> Result<Arc<SignedNodeRecord>, InvalidPresence> {
        let node = envelope.author();
        let known = self.receiver.record(node).filter(|record| *record.envelope() == envelope);
        if let Some(known) = known {
            return Ok(known);
        }

        let record = open(envelope)?;
        let proof = self.receiver.prove(node, self.certificates.get(&node).copied());
        Ok(Arc::new(record.proved_by(proof)))
    }
}

#[cfg(test)]
pub(super) mod tests;
