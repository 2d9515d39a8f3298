//! Proofs that nodes belong to the mesh, which is more than a signature of their own.
//!
//! Any key can sign a node record. With trust by realm, a record therefore counts together with a
//! certificate of the realm, which is verified once for each node. With other trust, the configured
//! lists decide. A record that a node sends itself needs neither, since both have proved their
//! identities on the connection.

use std::sync::Arc;

use macula_core::features::FeatureSet;
use macula_core::identity::NodeId;
use macula_infra_transport::tls::{CertificateChain, Credentials, TrustStatus};

use super::client::Membership;
use super::metrics;
use super::update::{NodeRecord, Proof, SignedNodeRecord};
use super::wire::certificates::{CHAIN_LEN_MAX, NodeCertificate};
use super::wire::{KnownNodes, NodeRecordSigner, RELEASE, Seal};

/// Sender of a message, as its connection has proved it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sender<'a> {
    pub(super) node: NodeId,
    /// Certificates that the node has presented.
    pub(super) chain: &'a CertificateChain,
}

/// Receiver of one message.
pub(super) struct Receiver<'a> {
    pub(super) membership: &'a Membership,
    pub(super) sender: Sender<'a>,
}

impl KnownNodes for Receiver<'_> {
    fn record(&self, node: NodeId) -> Option<Arc<SignedNodeRecord>> {
        self.membership.0.members.get(&node).map(|entry| Arc::clone(&entry.seen))
    }

    fn prove(&self, node: NodeId, certificate: Option<&NodeCertificate<'_>>) -> Proof {
        let credentials = &self.membership.0.credentials;
        // A message of a revoked node may have been read just before its connection was closed.
        if node == self.sender.node
            && credentials.enforces()
            && credentials.is_revoked(self.sender.chain)
        {
            return Proof { trust_status: TrustStatus::Unlisted, certificate: None };
        }
        if node == self.sender.node {
            // Nodes of earlier releases send no certificates. This node does it for them.
            let is_proof = credentials.trusts_certificates() && is_short(self.sender.chain);
            let certificate = is_proof.then(|| Arc::clone(self.sender.chain));
            return Proof { trust_status: TrustStatus::Proven, certificate };
        }

        // The certificate of a member was verified before. Only a different one is verified again.
        let certificate = certificate.and_then(NodeCertificate::chain);
        let known = self.record(node);
        let verified = known.as_ref().and_then(|record| record.certificate());
        if verified.is_some() && (certificate.is_none() || certificate.as_ref() == verified) {
            return Proof { trust_status: TrustStatus::Proven, certificate };
        }

        let trust_status = credentials.trust_status(node, certificate.as_ref());
        if trust_status == TrustStatus::Proven {
            return Proof { trust_status, certificate };
        }
        if certificate.is_some() {
            ::metrics::counter!(metrics::REFUSED, "reason" => "certificate").increment(1);
        }
        Proof { trust_status, certificate: None }
    }
}

fn is_short(chain: &CertificateChain) -> bool {
    !chain.is_empty() && chain.iter().map(Vec::len).sum::<usize>() <= CHAIN_LEN_MAX
}

/// Signer that adds the certificates of this node, its version of Macula and its features to its records.
#[derive(Debug)]
pub(super) struct CertifiedSigner {
    pub(super) signer: NodeRecordSigner,
    pub(super) credentials: Credentials,
    pub(super) features: FeatureSet,
}

impl CertifiedSigner {
    fn certificate(&self) -> Option<CertificateChain> {
        self.credentials.own_chain().filter(is_short)
    }
}

impl Seal for CertifiedSigner {
    fn seal(&self, record: NodeRecord) -> SignedNodeRecord {
        let certificate = self.certificate();
        let sealed = self.signer.seal_with(record, Some((RELEASE, self.features)));
        sealed.proved_by(Proof { trust_status: TrustStatus::Proven, certificate })
    }

    fn is_current(&self, record: &SignedNodeRecord) -> bool {
        record.certificate() == self.certificate().as_ref()
    }
}
