//! State of a node, and the rule by which two states merge.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use macula_core::features::FeatureSet;
use macula_core::identity::{Envelope, NodeId};
use serde::{Deserialize, Serialize};

use macula_infra_transport::contact::Contact;
use macula_infra_transport::overlay::is_overlay;
use macula_infra_transport::tls::{CertificateChain, TrustStatus};

/// Role of a node.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// Node that serves others.
    #[default]
    Server,
    /// Node that only sends requests, because others do not reach it.
    Client,
    /// Node that serves the mesh itself, and runs no workloads.
    Bootstrap,
}

/// Version of a node record: the greater is the newer.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RecordVersion {
    /// Incarnation of the node: greater after each restart.
    pub life: u64,
    /// Version of the record within this incarnation (SWIM's incarnation number).
    pub version: u64,
}

impl RecordVersion {
    pub(super) const fn new(incarnation: u64, version: u64) -> Self {
        Self { life: incarnation, version }
    }

    pub(super) const fn incarnation(self) -> u64 {
        self.life
    }
}

/// Record that a node gossips about itself.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct NodeRecord {
    /// Node id and addresses.
    pub contact: Contact,
    /// Incarnation and version of the record.
    pub stamp: RecordVersion,
    /// Role of the node.
    pub role: MemberRole,
    /// True if the node announces its departure.
    pub leaving: bool,
}

impl NodeRecord {
    /// Returns the node id.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.contact.node
    }

    /// Returns the tie-breaker between two records with the same version. An honest node never signs two.
    fn content(&self) -> impl Ord {
        (self.leaving, self.role, &self.contact.addresses)
    }
}

/// Node record with the signature of its node. The encoding is that of the signed envelope.
#[derive(derive_more::Debug, Clone, Serialize)]
#[debug("{record:?}")]
#[serde(transparent)]
pub struct SignedNodeRecord {
    #[serde(skip)]
    record: NodeRecord,
    envelope: Envelope,
    #[serde(skip)]
    name: Option<Arc<str>>,
    #[serde(skip)]
    release: Option<Arc<str>>,
    #[serde(skip)]
    features: FeatureSet,
    #[serde(skip)]
    proof: Proof,
}

/// Result of the check whether a node belongs to the mesh.
#[derive(Debug, Clone)]
pub(super) struct Proof {
    /// Trust status of the node, as far as a report shows it.
    pub(super) trust_status: TrustStatus,
    /// Certificates that prove the status to other nodes too.
    pub(super) certificate: Option<CertificateChain>,
}

impl Proof {
    /// Proof of a node about which nothing but its record is known.
    pub(super) const NONE: Self = Self { trust_status: TrustStatus::Unproven, certificate: None };
}

impl SignedNodeRecord {
    /// Creates a signed record. Only [`wire`](super::wire) can ensure that the envelope has this
    /// content.
    pub(super) const fn new(
        record: NodeRecord,
        envelope: Envelope,
        name: Option<Arc<str>>,
        release: Option<Arc<str>>,
    ) -> Self {
        Self { record, envelope, name, release, features: FeatureSet::NONE, proof: Proof::NONE }
    }

    /// Returns the record with the features that its envelope names.
    pub(super) fn with_features(self, features: Option<FeatureSet>) -> Self {
        Self { features: features.unwrap_or_default(), ..self }
    }

    /// Returns the features that the node announces.
    pub(super) const fn features(&self) -> FeatureSet {
        self.features
    }

    /// Returns the version of Macula that the node runs. `None` if the record has an invalid one.
    pub(super) const fn release(&self) -> Option<&Arc<str>> {
        self.release.as_ref()
    }

    /// Returns the result of the check of the node.
    #[cfg(test)]
    pub(super) const fn proof(&self) -> &Proof {
        &self.proof
    }

    /// Returns the record with the result of the check of its node.
    pub(super) fn proved_by(self, proof: Proof) -> Self {
        Self { proof, ..self }
    }

    /// Returns the trust status of the node.
    pub(super) const fn trust_status(&self) -> TrustStatus {
        self.proof.trust_status
    }

    /// Returns the certificates of the node, if they are known and valid.
    pub(super) const fn certificate(&self) -> Option<&CertificateChain> {
        self.proof.certificate.as_ref()
    }

    /// Returns the record, with the certificates of an earlier one if it has none itself: nodes of
    /// earlier releases forward records without them.
    fn after(self: &Arc<Self>, earlier: &Self) -> Arc<Self> {
        if self.proof.certificate.is_some() || earlier.proof.certificate.is_none() {
            return Arc::clone(self);
        }
        Arc::new(Self::clone(self).proved_by(earlier.proof.clone()))
    }

    /// Returns the name of the node. Two nodes may use one name.
    #[must_use]
    pub const fn name(&self) -> Option<&Arc<str>> {
        self.name.as_ref()
    }

    /// Returns the record.
    #[must_use]
    pub const fn presence(&self) -> &NodeRecord {
        &self.record
    }

    /// Returns the signed bytes.
    #[must_use]
    pub const fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    /// Returns the node that the record is about.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.record.node()
    }

    /// Returns the incarnation and version of the record.
    #[must_use]
    pub const fn stamp(&self) -> RecordVersion {
        self.record.stamp
    }
}

/// Two records are equal if the node has signed the same. Certificates are no part of a record.
impl PartialEq for SignedNodeRecord {
    fn eq(&self, other: &Self) -> bool {
        self.record == other.record && self.envelope == other.envelope && self.name == other.name
    }
}

impl Eq for SignedNodeRecord {}

impl Hash for SignedNodeRecord {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.node(), self.stamp(), self.record.leaving).hash(state);
    }
}

/// Status of a node. For one version of its record, the greater status wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberStatus {
    /// Present.
    Alive,
    /// Possibly failed.
    Suspect,
    /// Failed.
    Down,
    /// Departed, as the node has announced itself.
    Left,
}

/// Status that others can claim of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccusedStatus {
    /// Possibly failed.
    Suspect,
    /// Failed.
    Down,
}

impl From<AccusedStatus> for MemberStatus {
    fn from(verdict: AccusedStatus) -> Self {
        match verdict {
            AccusedStatus::Suspect => Self::Suspect,
            AccusedStatus::Down => Self::Down,
        }
    }
}

/// Accusation of a node by another one. It applies to one record, and to none that is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accusation {
    /// Accused node.
    pub node: NodeId,
    /// Version of the record that the accusation is about.
    pub stamp: RecordVersion,
    /// Claimed status.
    pub verdict: AccusedStatus,
    /// Accuser, which is not verified.
    pub by: NodeId,
}

/// Update about a node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Update {
    /// Record that the node signed itself.
    Presence(Arc<SignedNodeRecord>),
    /// Accusation by another node.
    Claim(Accusation),
}

impl Update {
    /// Returns the node that the update is about.
    #[must_use]
    pub fn node(&self) -> NodeId {
        match self {
            Self::Presence(record) => record.node(),
            Self::Claim(accusation) => accusation.node,
        }
    }

    /// Returns the length of the certificates that prove the update, in bytes.
    pub(super) fn certificate_len(&self) -> usize {
        let Self::Presence(record) = self else { return 0 };
        record.certificate().map_or(0, |chain| chain.iter().map(Vec::len).sum())
    }
}

/// Known state of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberState {
    /// Newest known record.
    pub seen: Arc<SignedNodeRecord>,
    /// Status of the node since that record.
    pub status: MemberStatus,
}

impl MemberState {
    /// Returns the state that follows from a record alone.
    #[must_use]
    pub fn of(seen: Arc<SignedNodeRecord>) -> Self {
        let status = if seen.record.leaving { MemberStatus::Left } else { MemberStatus::Alive };
        Self { seen, status }
    }

    /// Returns true if the record has a relayed address, which a node announces while it uses relays.
    pub(super) fn uses_relays(&self) -> bool {
        self.seen.record.contact.addresses.iter().copied().any(is_overlay)
    }

    /// Merges another state of the same node, and returns true if anything was newer. This is the
    /// join of a semilattice: order and repetition do not matter.
    pub fn merge(&mut self, other: &Self) -> bool {
        match other.seen.stamp().cmp(&self.seen.stamp()) {
            Ordering::Less => false,
            Ordering::Greater => {
                *self = Self { seen: other.seen.after(&self.seen), status: other.status };
                true
            }
            Ordering::Equal => {
                let has_content = other.seen.record.content() > self.seen.record.content();
                let has_status = other.status > self.status;
                self.seen = if has_content {
                    other.seen.after(&self.seen)
                } else {
                    self.seen.after(&other.seen)
                };
                self.status = self.status.max(other.status);
                has_content || has_status
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use macula_core::identity::Keypair;
    use macula_infra_transport::contact::Contact;
    use proptest::prelude::*;

    use super::super::wire::tests::unsigned;
    use super::{MemberRole, MemberState, MemberStatus, NodeRecord, RecordVersion};

    fn state() -> impl Strategy<Value = MemberState> {
        let node = Keypair::from_seed([1; 32]).node_id();
        let status = prop_oneof![
            Just(MemberStatus::Alive),
            Just(MemberStatus::Suspect),
            Just(MemberStatus::Down)
        ];
        (0..3_u64, 0..3_u64, 0..3_u16, any::<bool>(), status).prop_map(
            move |(incarnation, version, port, leaving, status)| {
                let contact = Contact::new(node, [SocketAddr::from(([127, 0, 0, 1], port))]);
                let stamp = RecordVersion::new(incarnation, version);
                let presence = NodeRecord { contact, stamp, role: MemberRole::Server, leaving };
                let of = MemberState::of(Arc::new(unsigned(presence)));
                MemberState { status: of.status.max(status), ..of }
            },
        )
    }

    /// Returns the content of a state. The leaving flag is in the status.
    fn content(state: &MemberState) -> (RecordVersion, MemberStatus, Vec<SocketAddr>) {
        let presence = state.seen.presence();
        (presence.stamp, state.status, presence.contact.addresses.clone())
    }

    fn merged(mut a: MemberState, b: &MemberState) -> MemberState {
        a.merge(b);
        a
    }

    proptest! {
        #[test]
        fn member_states_merge_in_any_order(a in state(), b in state(), c in state()) {
            let ab = merged(a.clone(), &b);
            prop_assert_eq!(content(&ab), content(&merged(b.clone(), &a)));
            let a_bc = merged(a.clone(), &merged(b.clone(), &c));
            prop_assert_eq!(content(&merged(ab.clone(), &c)), content(&a_bc));
            prop_assert_eq!(content(&merged(a.clone(), &a)), content(&a));
            let mut again = ab.clone();
            prop_assert!(!again.merge(&a) && !again.merge(&b), "what is known is no news");
        }

        #[test]
        fn merge_keeps_newer_record(a in state(), b in state()) {
            let ab = merged(a.clone(), &b);
            prop_assert_eq!(ab.seen.stamp(), a.seen.stamp().max(b.seen.stamp()));
        }
    }
}
