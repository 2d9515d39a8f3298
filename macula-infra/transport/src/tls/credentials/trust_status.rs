//! Trust status of a node that other nodes report, before this node has a connection to it.

use std::sync::Arc;

use macula_core::identity::{NodeId, SpkiPin};

use super::Credentials;
use crate::close::Side;
use crate::tls::trust::Trust;

/// Certificates that a node presents, in DER: its own, and those of its issuers.
pub type CertificateChain = Arc<[Vec<u8>]>;

/// Trust status of a reported node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrustStatus {
    /// A certificate or a configured list proves that the node is trusted.
    Proven,
    /// Only a connection shows whether the node is trusted.
    Unproven,
    /// The configured lists do not contain the node, or it is revoked. So this node does not dial it on a report.
    Unlisted,
}

impl Credentials {
    /// Returns true if the certificate of a node proves to this one that the node is trusted.
    pub fn trusts_certificates(&self) -> bool {
        self.0.state.load().trust.realm().is_some()
    }

    /// Returns the certificates of this node, if other nodes are trusted by theirs.
    pub fn own_chain(&self) -> Option<CertificateChain> {
        let state = self.0.state.load();
        state.trust.realm()?;
        Some(state.own.certified_key.cert.iter().map(|der| der.to_vec()).collect())
    }

    /// Returns the trust status of a node whose certificates a third node may have sent.
    ///
    /// While refusals are only reported, all nodes are accepted, here too.
    pub fn trust_status(&self, node: NodeId, chain: Option<&CertificateChain>) -> TrustStatus {
        if !self.enforces() {
            return TrustStatus::Proven;
        }
        if chain.is_some_and(|chain| self.is_revoked(chain)) {
            return TrustStatus::Unlisted;
        }

        let is_proven = match &self.0.state.load().trust {
            Trust::Pin { pins, .. } if !pins.contains(&SpkiPin::from(node)) => {
                return TrustStatus::Unlisted;
            }
            Trust::Pin { realm: None, .. } => true,
            Trust::Realm(_) | Trust::Pin { .. } => {
                chain.is_some_and(|chain| self.judge(Side::Acceptor, Some(node), chain).is_ok())
            }
            Trust::NodeId { allow, token } => {
                let is_listed = allow.contains(&node);
                // A node with the join token, or one that this node only dials, is in no list.
                if !is_listed && !allow.is_empty() && token.is_none() {
                    return TrustStatus::Unlisted;
                }
                is_listed
            }
        };
        if is_proven { TrustStatus::Proven } else { TrustStatus::Unproven }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use std::time::Duration;

    use macula_core::identity::{Authority, Keypair, SpkiPin, Validity};

    use super::{CertificateChain, Credentials, TrustStatus};
    use crate::tls::{Enforcement, JoinToken, KeyAndChain, RealmAuthorities, Trust};

    const NOW: Duration = Duration::from_secs(1_800_000_000);

    fn key(seed: u8) -> Keypair {
        Keypair::from_seed([seed; 32])
    }

    fn authority(seed: u8) -> Authority {
        Authority::with_key("home", key(seed), Validity::from_now(NOW, Duration::from_secs(9_000)))
            .unwrap()
    }

    /// Returns the key of a node with a certificate of an authority, valid for this many seconds.
    fn certified(seed: u8, authority: &Authority, secs: u64) -> KeyAndChain {
        let (key, valid) = (key(seed), Validity::from_now(NOW, Duration::from_secs(secs)));
        let chain = vec![authority.issue(key.node_id(), valid, &[]).unwrap()];
        KeyAndChain { key, chain }
    }

    fn chain(of: &KeyAndChain) -> CertificateChain {
        of.chain.iter().map(|certificate| certificate.der().to_vec()).collect()
    }

    fn realm() -> RealmAuthorities {
        let authorities = vec![authority(99).certificate().clone()];
        RealmAuthorities { authorities, revocation_lists: Vec::new() }
    }

    fn credentials(trust: Trust, enforcement: Enforcement) -> Credentials {
        let own = certified(1, &authority(99), 3_600);
        Credentials::new(&own, trust, enforcement, || NOW).unwrap()
    }

    #[test]
    fn realm_trust_proves_reported_node_by_its_certificate() {
        let credentials = credentials(Trust::Realm(realm()), Enforcement::Enforce);
        let member = certified(2, &authority(99), 3_600);
        let node = member.key.node_id();
        let trust_status =
            |node, chain: Option<&CertificateChain>| credentials.trust_status(node, chain);
        assert_eq!(trust_status(node, Some(&chain(&member))), TrustStatus::Proven);
        assert_eq!(trust_status(node, None), TrustStatus::Unproven);
        // Neither the certificate of another node, nor one of another realm, proves anything.
        assert_eq!(trust_status(key(3).node_id(), Some(&chain(&member))), TrustStatus::Unproven);
        let stranger = certified(2, &authority(98), 3_600);
        assert_eq!(trust_status(node, Some(&chain(&stranger))), TrustStatus::Unproven);
        let nonsense: CertificateChain = Arc::from(vec![vec![7; 450]]);
        assert_eq!(trust_status(node, Some(&nonsense)), TrustStatus::Unproven);
        assert_eq!(credentials.own_chain().unwrap().len(), 1);
    }

    #[test]
    fn pins_decide_about_reported_node() {
        let member = certified(2, &authority(99), 3_600);
        let pin = member.chain[0].spki_sha256().unwrap();
        assert_eq!(SpkiPin::from(member.key.node_id()), pin);
        let trust = |realm| Trust::Pin { pins: BTreeSet::from([pin]), realm };
        let pinned = credentials(trust(None), Enforcement::Enforce);
        assert_eq!(pinned.trust_status(member.key.node_id(), None), TrustStatus::Proven);
        assert_eq!(pinned.trust_status(key(3).node_id(), None), TrustStatus::Unlisted);
        assert_eq!(pinned.own_chain(), None);
        let both = credentials(trust(Some(realm())), Enforcement::Enforce);
        assert_eq!(both.trust_status(member.key.node_id(), None), TrustStatus::Unproven);
        assert_eq!(
            both.trust_status(member.key.node_id(), Some(&chain(&member))),
            TrustStatus::Proven
        );
    }

    #[test]
    fn node_id_list_decides_about_reported_node_unless_others_may_join() {
        let trust_status = |allow: &[u8], token: Option<&str>, seed: u8| {
            let allow = allow.iter().map(|seed| key(*seed).node_id()).collect();
            let token = token.map(|token| JoinToken::new(token).unwrap());
            let credentials = credentials(Trust::NodeId { allow, token }, Enforcement::Enforce);
            credentials.trust_status(key(seed).node_id(), None)
        };
        assert_eq!(trust_status(&[2], None, 2), TrustStatus::Proven);
        assert_eq!(trust_status(&[2], None, 3), TrustStatus::Unlisted);
        assert_eq!(trust_status(&[2], Some("sixteen bytes ..."), 3), TrustStatus::Unproven);
        assert_eq!(trust_status(&[], None, 3), TrustStatus::Unproven);
    }

    #[test]
    fn all_reported_nodes_are_accepted_while_refusals_are_only_reported() {
        let credentials = credentials(Trust::Realm(realm()), Enforcement::Report);
        assert_eq!(credentials.trust_status(key(2).node_id(), None), TrustStatus::Proven);
    }
}
