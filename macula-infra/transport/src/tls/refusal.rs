//! Reasons to refuse a peer.

use macula_core::clock::format_date;
use macula_core::identity::NodeId;

/// Reason to refuse a peer's certificate or its proof of identity. Each has its own counter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerVerifyError {
    /// The peer presented no certificate.
    #[error("the peer presented no certificate")]
    NoCertificate,
    /// Malformed certificate.
    #[error("malformed certificate: {0}")]
    Malformed(String),
    /// The certificate chain is too long.
    #[error("certificate chain of {len} {unit}, maximum {max}")]
    TooLong {
        /// Length of the chain.
        len: usize,
        /// Unit of the length.
        unit: &'static str,
        /// Maximum length.
        max: usize,
    },
    /// The key is of another kind than Ed25519, or weak.
    #[error("the certified key is not a valid Ed25519 key")]
    WrongKeyType,
    /// The certificate has expired.
    #[error(
        "the certificate expired on {}, and this node's clock is at {}: renew it with `macula identity rotate --dir DIR --authority REALM_DIR`",
        format_date(*.not_after), format_date(*.now)
    )]
    Expired {
        /// End of the validity, in seconds since the Unix epoch.
        not_after: u64,
        /// Current time, in seconds since the Unix epoch.
        now: u64,
    },
    /// The certificate is not yet valid.
    #[error(
        "the certificate is valid from {} on, and this node's clock is at {}: check the clocks of both nodes",
        format_date(*.not_before), format_date(*.now)
    )]
    NotYetValid {
        /// Start of the validity, in seconds since the Unix epoch.
        not_before: u64,
        /// Current time, in seconds since the Unix epoch.
        now: u64,
    },
    /// No authority of the realm has issued the certificate.
    #[error(
        "the certificate was not issued by an authority of the realm: `macula init DIR --join REALM_DIR` creates nodes of one realm"
    )]
    UnknownIssuer,
    /// The certificate is self-signed, which only `node-id` and pins accept.
    #[error("the certificate is self-signed, and must be issued by an authority")]
    SelfSigned,
    /// A signature in the chain is wrong.
    #[error("a signature in the certificate chain is invalid")]
    BadSignature,
    /// The certificate was issued for another purpose than this side of a connection.
    #[error("the certificate does not allow this use ({0})")]
    WrongKeyUsage(&'static str),
    /// The peer presented an authority's own certificate instead of a node's.
    #[error("the peer presented an authority's certificate as its own")]
    Authority,
    /// The certificate chain violates a constraint of an authority.
    #[error("the certificate chain violates a constraint: {0}")]
    Constraint(String),
    /// The certificate has an unknown critical extension.
    #[error("the certificate has an unknown critical extension")]
    UnknownCritical,
    /// The certificate was revoked, or that of an authority above it.
    #[error("the certificate, or that of an authority above it, was revoked")]
    Revoked,
    /// The realm's revocation list cannot be trusted.
    #[error("the revocation list cannot be used: {0}")]
    RevocationList(String),
    /// The key is not pinned.
    #[error("the key is not in `tls.pins`")]
    NotPinned,
    /// The peer is not the dialled node.
    #[error("the peer is node {found}, not the expected node {expected}")]
    WrongNode {
        /// Dialled node.
        expected: NodeId,
        /// Node that responded.
        found: NodeId,
    },
    /// The names in the certificate are not those of its key.
    #[error("the node id in the certificate does not match its key")]
    NameMismatch,
    /// The dial has no expected node, which this trust mode requires.
    #[error("with node-id trust, a dial needs the id of the peer")]
    Anonymous,
    /// The node is not on the allow-list, and has presented no join token.
    #[error("node {0} is not in `tls.allow`, and presented no join token")]
    NotAllowed(NodeId),
    /// The join token is wrong.
    #[error("node {0} presented a wrong join token")]
    WrongToken(NodeId),
    /// The peer did not prove that it has the certified key.
    #[error("the peer did not prove that it owns the certified key")]
    NoProof,
    /// The node claims in its hello to be another than it proved to be.
    #[error("the peer proved to be node {proved}, but claims to be {claimed}")]
    FalseClaim {
        /// Proved node id.
        proved: NodeId,
        /// Claimed node id.
        claimed: NodeId,
    },
    /// The peer speaks another protocol than `macula/1` (ALPN).
    #[error("the peer does not support macula/1")]
    WrongProtocol,
    /// The peer speaks an older TLS than 1.3.
    #[error("the peer does not support TLS 1.3")]
    WrongVersion,
    /// The connection leads to this node itself.
    #[error("the peer is this node itself")]
    Myself,
}

/// Declares the label of each refusal.
macro_rules! kinds {
    ($($refusal:ident: $kind:literal,)*) => {
        impl PeerVerifyError {
            /// All results of [`kind`](Self::kind).
            pub const KINDS: [&'static str; 26] = [$($kind),*];

            /// Returns the label for metrics.
            #[must_use]
            pub const fn kind(&self) -> &'static str {
                match self {
                    $(Self::$refusal { .. } => $kind,)*
                }
            }
        }
    };
}

kinds! {
    NoCertificate: "no_certificate",
    Malformed: "malformed",
    TooLong: "too_long",
    WrongKeyType: "wrong_key_type",
    Expired: "expired",
    NotYetValid: "not_yet_valid",
    UnknownIssuer: "unknown_issuer",
    SelfSigned: "self_signed",
    BadSignature: "bad_signature",
    WrongKeyUsage: "wrong_key_usage",
    Authority: "authority",
    Constraint: "constraint",
    UnknownCritical: "unknown_critical",
    Revoked: "revoked",
    RevocationList: "revocation_list",
    NotPinned: "not_pinned",
    WrongNode: "wrong_node",
    Anonymous: "anonymous",
    Myself: "myself",
    NameMismatch: "name_mismatch",
    NotAllowed: "not_allowed",
    WrongToken: "wrong_token",
    NoProof: "no_proof",
    FalseClaim: "false_claim",
    WrongProtocol: "wrong_protocol",
    WrongVersion: "wrong_version",
}
