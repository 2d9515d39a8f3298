//! Trust configuration of a node.

use std::collections::BTreeSet;

use macula_core::identity::{Certificate, NodeId, SpkiPin};

use super::join_token::JoinToken;

/// Handling of a refused peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Enforcement {
    /// Refuse the connection.
    #[default]
    Enforce,
    /// Count and log the refusal, and continue the connection.
    Report,
}

/// Authorities of a realm, and their revocation lists.
#[derive(Debug, Clone, Default)]
pub struct RealmAuthorities {
    /// Certificates of one or more authorities.
    pub authorities: Vec<Certificate>,
    /// Revocation lists (RFC 5280, section 5), in DER.
    pub revocation_lists: Vec<Vec<u8>>,
}

/// Policy by which a node accepts the identity of its peers.
#[derive(Debug, Clone)]
pub enum Trust {
    /// Certificates that an authority of the realm has issued and not revoked.
    Realm(RealmAuthorities),
    /// Keys whose SHA-256 pin is known. With a realm, it must have issued the certificate too.
    Pin {
        /// The pins: at least one.
        pins: BTreeSet<SpkiPin>,
        /// Realm that must have issued the certificate.
        realm: Option<RealmAuthorities>,
    },
    /// Self-signed certificates of known nodes. The dialler has to know the node that it dials, and the
    /// acceptor the nodes that it admits.
    NodeId {
        /// Nodes that may dial this node.
        allow: BTreeSet<NodeId>,
        /// Join token that admits other nodes, and that this node proves to have when it dials.
        token: Option<JoinToken>,
    },
}

impl Trust {
    /// Returns the name of the mode in the configuration.
    #[must_use]
    pub const fn mode(&self) -> &'static str {
        match self {
            Self::Realm(_) => "realm",
            Self::Pin { .. } => "pin",
            Self::NodeId { .. } => "node-id",
        }
    }

    /// Returns the realm that a peer must belong to, if any.
    pub(super) const fn realm(&self) -> Option<&RealmAuthorities> {
        match self {
            Self::Realm(realm) | Self::Pin { realm: Some(realm), .. } => Some(realm),
            Self::Pin { realm: None, .. } | Self::NodeId { .. } => None,
        }
    }

    pub(super) const fn realm_mut(&mut self) -> Option<&mut RealmAuthorities> {
        match self {
            Self::Realm(realm) | Self::Pin { realm: Some(realm), .. } => Some(realm),
            Self::Pin { realm: None, .. } | Self::NodeId { .. } => None,
        }
    }
}
