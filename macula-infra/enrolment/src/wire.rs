//! Frames of the service, and the requests to issuers. These types only ever gain fields and variants.

use std::collections::BTreeMap;

use bytes::Bytes;
use macula_core::identity::{Certificate, Envelope, NodeId};
use macula_core::wire::MessageKind;
use macula_infra_transport::tls::ListId;
use macula_infra_transport::tls::SignedList;
use serde::{Deserialize, Serialize};

use crate::error::Error;

/// A [`ListMessage`].
pub(crate) const LISTS: MessageKind = MessageKind(0x90);
/// The sender's new [`WireChain`]. The correlation id is [`AFTER_RENEWAL`] or [`AT_CONNECTION`].
pub(crate) const CHAIN: MessageKind = MessageKind(0x91);
/// An [`IssuerRequest`].
pub(crate) const REQUEST: MessageKind = MessageKind(0x92);
/// The [`IssuerResult`] of the request with the same correlation id.
pub(crate) const RESPONSE: MessageKind = MessageKind(0x93);

/// The connection was made with an earlier certificate.
pub(crate) const AFTER_RENEWAL: u64 = 1;
/// The connection is new, and its handshake may have begun before the renewal.
pub(crate) const AT_CONNECTION: u64 = 0;

/// Certificates in DER: that of a node, and that of its issuer.
pub(crate) type WireChain = Vec<Bytes>;

pub(crate) fn to_wire(chain: &[impl AsRef<[u8]>]) -> WireChain {
    chain.iter().map(|der| Bytes::copy_from_slice(der.as_ref())).collect()
}

pub(crate) fn certificates(chain: &[impl AsRef<[u8]>]) -> Result<Vec<Certificate>, Error> {
    chain.iter().map(|der| Certificate::from_der(der.as_ref()).map_err(Error::invalid)).collect()
}

/// Version of a revocation list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ListVersion {
    pub(crate) id: ListId,
    pub(crate) number: u64,
}

/// Message by which two nodes bring their revocation lists up to date.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ListMessage {
    /// Numbers of all lists that the sender has.
    Offer {
        /// Number of the offer, for its acknowledgement.
        serial: u64,
        lists: BTreeMap<ListId, u64>,
        /// True if the sender has forgotten the receiver's last offer.
        wants_offer: bool,
    },
    Ack {
        serial: u64,
    },
    /// Request for the part of an encoded list that begins at an offset.
    Fetch {
        list: ListVersion,
        offset: u64,
    },
    Part(ListPart),
}

/// Bytes of an encoded list, from an offset on.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ListPart {
    pub(crate) list: ListVersion,
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
    pub(crate) is_last: bool,
}

/// Terms of an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InvitationTerms {
    /// Public key of the token.
    pub(crate) token: NodeId,
    pub(crate) name: String,
    pub(crate) roles: Vec<String>,
    /// Number of nodes that may enrol.
    pub(crate) uses_max: u32,
}

impl InvitationTerms {
    pub(crate) const fn is_for_group(&self) -> bool {
        self.uses_max > 1
    }
}

/// Request to an issuer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum IssuerRequest {
    /// Certificate request (PKCS#10) of a new node, signed with the key of its token.
    Enrol {
        proof: Envelope,
    },
    /// Certificate request (PKCS#10) of a node, and its present certificates.
    Renew {
        request: Bytes,
        chain: WireChain,
    },
    Invite {
        terms: InvitationTerms,
        valid_for_s: u64,
    },
    /// Question for the lists that revoke the sender, which any member answers. The request proves the sender's key.
    Standing {
        request: Bytes,
        chain: WireChain,
    },
    /// Withdrawal of all invitations with a name.
    Withdraw {
        name: String,
    },
    /// Revocation of a node, with what the sender knows of its certificates.
    Revoke {
        node: NodeId,
        roles: Option<Vec<String>>,
        serials: Vec<Bytes>,
    },
}

impl IssuerRequest {
    /// Returns true if the request carries its own proof, so that any node may send or forward it.
    pub(crate) const fn proves_itself(&self) -> bool {
        matches!(self, Self::Enrol { .. } | Self::Renew { .. })
    }

    /// Returns the name in metrics and in the audit.
    pub(crate) const fn label(&self) -> &'static str {
        match self {
            Self::Enrol { .. } => "enrol",
            Self::Renew { .. } => "renew",
            Self::Standing { .. } => "standing",
            Self::Invite { .. } => "invite",
            Self::Withdraw { .. } => "withdraw",
            Self::Revoke { .. } => "revoke",
        }
    }
}

/// New certificate of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IssuedChain {
    pub(crate) chain: WireChain,
    /// Certificates of the realm's authorities, for a new node.
    pub(crate) authorities: Vec<Bytes>,
    /// Time by the issuer's clock, in seconds since the Unix epoch.
    pub(crate) issuer_clock: u64,
}

/// Response of an issuer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum IssuerResponse {
    Issued(IssuedChain),
    Invited { expires_at: u64 },
    Withdrawn { count: u64 },
    Revoked,
    Lists(Vec<SignedList>),
}

impl IssuerResponse {
    pub(crate) fn into_issued(self) -> Result<IssuedChain, Error> {
        match self {
            Self::Issued(issued) => Ok(issued),
            _ => Err(not_understood()),
        }
    }
}

pub(crate) type IssuerResult = Result<IssuerResponse, Error>;

/// Returns the error for a response that does not fit its request, or that a later release has added.
pub(crate) fn not_understood() -> Error {
    Error::Unknown("this node does not understand the response of the issuer".to_owned())
}
