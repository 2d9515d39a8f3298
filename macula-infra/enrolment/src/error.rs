//! Errors of enrolment, renewal and revocation. Issuers send them as they are.

use macula_core::clock::format_date;
use macula_core::error_code::ErrorCode::{
    Conflict, Failed, Forbidden, Full, Invalid, Overloaded, Unauthenticated, Unavailable, Unknown,
};
use serde::{Deserialize, Serialize};

use crate::token::InvalidEnrolmentToken;

/// Reason why a request to the issuers has failed. Times are seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Error {
    /// Malformed request, name or role.
    #[error("{0}")]
    Invalid(String),
    /// The realm has no invitation for the token.
    #[error(
        "the realm has no invitation for this token: it was withdrawn, or has long expired. Create one with `macula identity invite`"
    )]
    UnknownToken,
    /// The invitation has expired.
    #[error(
        "the token expired on {}, and the issuer's clock is at {}: create another one with `macula identity invite`",
        format_date(*.expired_at), format_date(*.issuer_clock)
    )]
    TokenExpired {
        /// End of the invitation.
        expired_at: u64,
        /// Time by the clock of the issuer.
        issuer_clock: u64,
    },
    /// Other nodes have used the invitation up.
    #[error(
        "the token is used up: create another one with `macula identity invite`. If that is unexpected, look at `macula identity list`"
    )]
    TokenUsed,
    /// The node at an address of the token belongs to another realm.
    #[error("the node at {0} is not of the realm that the token names")]
    OtherRealm(String),
    /// The request has another name or other roles than the invitation or the old certificate.
    #[error("the request asks for a name or for roles that the node was not given")]
    OtherSubject,
    /// Another node has the name.
    #[error("another node has the name {0:?}: choose another name, or revoke that node first")]
    NameTaken(String),
    /// The node, or the issuer of its certificate, is revoked.
    #[error(
        "this node, or the issuer of its certificate, is revoked: enrol it again with a new key"
    )]
    Revoked,
    /// The issuer does not accept the old certificate.
    #[error("the issuer does not accept this node's certificate: {0}")]
    Untrusted(String),
    /// The certificate has been expired for longer than the grace period.
    #[error(
        "the certificate could be renewed until {}, and the issuer's clock is at {}: enrol the node again with `macula init DIR --enrol TOKEN`",
        format_date(*.renewable_until), format_date(*.issuer_clock)
    )]
    GracePeriodOver {
        /// End of the grace period.
        renewable_until: u64,
        /// Time by the clock of the issuer.
        issuer_clock: u64,
    },
    /// The clocks of the node and of the issuer differ by too much for the lifetime of a certificate.
    #[error(
        "this node's clock is at {}, and the issuer's at {}: set the clock that is wrong",
        format_date(*.own_clock), format_date(*.issuer_clock)
    )]
    Clock {
        /// Time by the clock of this node.
        own_clock: u64,
        /// Time by the clock of the issuer.
        issuer_clock: u64,
    },
    /// The issuer may not give a role.
    #[error(
        "no issuer that responds may give or revoke the role {0:?}: start one that may, or allow the role with `macula identity delegate`"
    )]
    OutsideScope(String),
    /// The issuer's own certificate has ended, or ends before the one that the node has.
    #[error(
        "the issuer's own certificate is valid from {} to {}, and its clock is at {}: renew it with `macula identity delegate`, or set that clock",
        format_date(*.not_before), format_date(*.not_after), format_date(*.issuer_clock)
    )]
    IssuerEnds {
        /// Start of the issuer's certificate.
        not_before: u64,
        /// End of the issuer's certificate.
        not_after: u64,
        /// Time by the clock of the issuer.
        issuer_clock: u64,
    },
    /// The node lacks the role `operator`.
    #[error(
        "only a node with the role `operator`, or an issuer itself, may invite and revoke nodes"
    )]
    Forbidden,
    /// An issuer cannot be revoked by another one.
    #[error(
        "this node is an issuer, which only the realm's key can revoke: name the folder of that key with --authority"
    )]
    IsIssuer,
    /// No issuer is known, or the node that was asked is none.
    #[error(
        "no issuer is running: start one, or make a node an issuer with `macula identity delegate --dir DIR --authority REALM_DIR`"
    )]
    NoIssuer,
    /// The revocation list of the issuer has its maximum length.
    #[error("the revocation list of the issuer is full: revoke the node with the realm's key")]
    ListFull,
    /// The node that was asked has too many open requests.
    #[error("the issuer is overloaded: try again later")]
    Overloaded,
    /// The request had no effect, and may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// The request may have had its effect. A repetition does no harm.
    #[error("{0}; the request may have had its effect, and can be repeated")]
    Unknown(String),
    /// A file of this node cannot be written.
    #[error("{0}")]
    File(String),
}

impl Error {
    /// Returns true if each issuer would respond the same, now and later.
    pub(crate) const fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Invalid(_)
                | Self::UnknownToken
                | Self::TokenExpired { .. }
                | Self::TokenUsed
                | Self::OtherSubject
                | Self::NameTaken(_)
                | Self::Revoked
                | Self::Forbidden
                | Self::IsIssuer
        )
    }

    /// Returns the more informative of the errors of two attempts.
    pub(crate) fn or_later(self, later: Self) -> Self {
        let rank = |error: &Self| match error {
            Self::NoIssuer => 0,
            Self::OtherRealm(_) | Self::Unavailable(_) | Self::Overloaded => 1,
            // The caller must learn that a request may have had its effect.
            Self::Unknown(_) => 3,
            _ => 2,
        };
        if rank(&later) >= rank(&self) { later } else { self }
    }

    /// Removes the texts that name nodes and addresses of the mesh, for a sender that has proved nothing.
    pub(crate) fn for_stranger(self) -> Self {
        const CAUSES: &str = "no issuer has responded, or the key-value store has no quorum";
        match self {
            Self::Unavailable(_) | Self::File(_) => Self::Unavailable(CAUSES.to_owned()),
            Self::Unknown(_) => Self::Unknown(CAUSES.to_owned()),
            other => other,
        }
    }

    pub(crate) fn invalid(reason: impl std::fmt::Display) -> Self {
        Self::Invalid(reason.to_string())
    }
}

macula_core::error_codes! {
    InvalidEnrolmentToken { _ => Invalid }
    Error {
        Self::Invalid(_) | Self::IsIssuer => Invalid,
        Self::UnknownToken
        | Self::TokenExpired { .. }
        | Self::TokenUsed
        | Self::OtherRealm(_)
        | Self::Revoked
        | Self::Untrusted(_)
        | Self::GracePeriodOver { .. } => Unauthenticated,
        Self::OtherSubject | Self::OutsideScope(_) | Self::Forbidden => Forbidden,
        Self::NameTaken(_) => Conflict,
        Self::ListFull => Full,
        Self::Overloaded => Overloaded,
        Self::Clock { .. } | Self::IssuerEnds { .. } | Self::NoIssuer | Self::Unavailable(_) => Unavailable,
        Self::Unknown(_) => Unknown,
        Self::File(_) => Failed,
    }
}
