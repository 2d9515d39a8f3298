//! Certificates of nodes, which a message carries beside their records.
//!
//! The list is the last field of a message. Nodes of earlier releases ignore it, and forward records
//! without certificates.

use macula_infra_transport::tls::CertificateChain;
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;

use macula_core::identity::NodeId;

use super::super::proto::{GossipBody, Message, TELL_UPDATES_MAX, UPDATES_MAX};
use super::super::update::Update;

/// Maximum number of certificate chains in a message: one for each record.
pub(super) const CHAINS_MAX: usize = UPDATES_MAX + TELL_UPDATES_MAX;

/// Maximum length of a certificate chain in a message, in bytes. A node with a longer one counts
/// after a handshake.
pub(in crate::membership) const CHAIN_LEN_MAX: usize = 4_096;

/// Certificates of one node.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::membership) struct NodeCertificate<'a> {
    pub(super) node: NodeId,
    /// Certificates in DER: that of the node, and those of its issuers.
    #[serde(borrow)]
    chain: Vec<&'a Bytes>,
}

impl<'a> NodeCertificate<'a> {
    fn new(node: NodeId, chain: &'a CertificateChain) -> Self {
        Self { node, chain: chain.iter().map(|der| Bytes::new(der)).collect() }
    }

    fn len(&self) -> usize {
        self.chain.iter().map(|der| der.len()).sum()
    }

    /// Returns the chain, unless it is too long.
    pub(in crate::membership) fn chain(&self) -> Option<CertificateChain> {
        (self.len() <= CHAIN_LEN_MAX).then(|| self.chain.iter().map(|der| der.to_vec()).collect())
    }
}

/// Returns the certificates of the nodes whose records a message has. Those of requested records
/// come first.
pub(super) fn of(message: &Message) -> Vec<NodeCertificate<'_>> {
    let requested = match &message.body {
        GossipBody::Tell { updates } => updates.as_slice(),
        _ => &[],
    };
    requested.iter().chain(&message.updates).filter_map(of_update).collect()
}

fn of_update(update: &Update) -> Option<NodeCertificate<'_>> {
    let Update::Presence(record) = update else { return None };
    Some(NodeCertificate::new(record.node(), record.certificate()?))
}

/// Removes certificates from the end of a list, until at least `excess` bytes are removed.
pub(super) fn shorten(certificates: &mut Vec<NodeCertificate<'_>>, mut excess: usize) {
    while excess > 0
        && let Some(removed) = certificates.pop()
    {
        excess = excess.saturating_sub(removed.len());
    }
}
