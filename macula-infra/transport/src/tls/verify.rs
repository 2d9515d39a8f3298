//! Verification of certificate chains. Pure: the caller passes the time.

use std::time::Duration;

use macula_core::identity::{Certificate, IssuerScope, MalformedCertificate, NodeId, X509Fields};
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::refusal::PeerVerifyError;
use super::revocation::{Revocations, algorithms};
use super::trust::{RealmAuthorities, Trust};
use crate::close::Side;

/// Maximum number of certificates in a chain.
const CHAIN_LEN_MAX: usize = 4;

/// Maximum length of a chain, in bytes.
const CHAIN_BYTES_MAX: usize = 16 * 1024;

/// Verified identity of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedPeer {
    /// Node id: the certified key.
    pub node: NodeId,
    /// End of the certificate's validity, since the Unix epoch.
    pub not_after: Duration,
    /// Roles that the realm's authority has assigned. Empty without a realm: a node that issues its
    /// own certificate could assign itself any role.
    pub roles: Vec<String>,
    /// Name of that authority, as its certificates have it, even if one of its issuers has signed. Empty for a self-signed certificate.
    pub realm: String,
    /// True if the peer's hello must contain a join token.
    pub token_due: bool,
}

/// Verifies the chain that a peer has presented, its own certificate first, at the time `now` since
/// the Unix epoch.
///
/// `side` is the verifying side: a dialler expects a certain node, an acceptor any trusted one.
///
/// # Errors
///
/// The first [`PeerVerifyError`] that applies.
pub fn verify_peer(
    trust: &Trust,
    side: Side,
    expected: Option<NodeId>,
    chain: &[impl AsRef<[u8]>],
    now: Duration,
) -> Result<VerifiedPeer, PeerVerifyError> {
    let (leaf, intermediates) = chain.split_first().ok_or(PeerVerifyError::NoCertificate)?;
    let (certificate, fields) = read_leaf(chain)?;
    check_validity(&fields, now)?;
    if !fields.may_sign {
        return Err(PeerVerifyError::WrongKeyUsage("digital signatures"));
    }

    let mut token_due = false;
    match trust {
        Trust::Realm(_) => {}
        Trust::Pin { pins, .. } => {
            let pin = certificate
                .spki_sha256()
                .map_err(|error| PeerVerifyError::Malformed(error.to_string()))?;
            if !pins.contains(&pin) {
                return Err(PeerVerifyError::NotPinned);
            }
        }
        Trust::NodeId { allow, token } => match side {
            Side::Dialler if expected.is_none() => return Err(PeerVerifyError::Anonymous),
            Side::Dialler => {}
            Side::Acceptor if allow.contains(&fields.node_id) => {}
            Side::Acceptor if token.is_some() => token_due = true,
            Side::Acceptor => return Err(PeerVerifyError::NotAllowed(fields.node_id)),
        },
    }

    let above_issuer = match trust.realm() {
        Some(realm) => check_issuer(realm, side, leaf.as_ref(), intermediates, &fields, now)?,
        None => None,
    };
    let is_self_signed = fields.issuer == fields.subject;
    let authority = above_issuer.unwrap_or(fields.issuer);

    let found = fields.node_id;
    match expected {
        Some(expected) if expected != found => Err(PeerVerifyError::WrongNode { expected, found }),
        Some(_) | None => Ok(VerifiedPeer {
            node: found,
            not_after: fields.validity.not_after,
            roles: if trust.realm().is_some() { fields.roles } else { Vec::new() },
            realm: if is_self_signed { String::new() } else { authority },
            token_due,
        }),
    }
}

/// Verifies a certificate as the members of its realm will. Trust without a realm has no such
/// check.
///
/// # Errors
///
/// The first [`PeerVerifyError`] that applies.
pub(super) fn verify_own(
    trust: &Trust,
    chain: &[impl AsRef<[u8]>],
    now: Duration,
) -> Result<(), PeerVerifyError> {
    let Some(realm) = trust.realm() else { return Ok(()) };
    verify_peer(&Trust::Realm(realm.clone()), Side::Acceptor, None, chain, now).map(drop)
}

/// Verifies for an applicant that one of the realm's keys has signed the chain of a member.
///
/// Dates do not count, because a new machine may have no time yet. That is safe: the applicant sends no secret, and verifies
/// the certificate that it gets.
pub(super) fn verify_for_applicant(
    realm_keys: &[NodeId],
    chain: &[impl AsRef<[u8]>],
) -> Result<VerifiedPeer, PeerVerifyError> {
    let (leaf, fields) = read_leaf(chain)?;
    let is_of_realm =
        |certificate: &Certificate| realm_keys.iter().any(|key| certificate.is_signed_by(*key));
    let has_signed_leaf = |issuer: &Certificate| {
        issuer.issuer_scope().is_some_and(|scope| leaf.is_signed_by(scope.node))
    };

    let issuer = chain.get(1).and_then(|der| Certificate::from_der(der.as_ref()).ok());
    let is_issued = issuer.is_some_and(|issuer| has_signed_leaf(&issuer) && is_of_realm(&issuer));
    if !is_issued && !is_of_realm(&leaf) {
        return Err(PeerVerifyError::UnknownIssuer);
    }
    Ok(VerifiedPeer {
        node: fields.node_id,
        not_after: fields.validity.not_after,
        roles: Vec::new(),
        realm: fields.issuer,
        token_due: false,
    })
}

/// Checks the size of a chain, and parses the certificate of its node.
fn read_leaf(chain: &[impl AsRef<[u8]>]) -> Result<(Certificate, X509Fields), PeerVerifyError> {
    let leaf = chain.first().ok_or(PeerVerifyError::NoCertificate)?;
    check_len(chain.len(), "certificates", CHAIN_LEN_MAX)?;
    let bytes = chain.iter().map(|der| der.as_ref().len()).sum();
    check_len(bytes, "bytes", CHAIN_BYTES_MAX)?;

    let certificate = Certificate::from_der(leaf.as_ref())
        .map_err(|error| PeerVerifyError::Malformed(error.to_string()))?;
    let fields = certificate.parse().map_err(|error| match error {
        MalformedCertificate::WrongKeyType { .. } => PeerVerifyError::WrongKeyType,
        error => PeerVerifyError::Malformed(error.to_string()),
    })?;

    if fields.is_ca {
        return Err(PeerVerifyError::Authority);
    }
    Ok((certificate, fields))
}

const fn check_len(len: usize, unit: &'static str, max: usize) -> Result<(), PeerVerifyError> {
    if len > max { Err(PeerVerifyError::TooLong { len, unit, max }) } else { Ok(()) }
}

fn check_validity(fields: &X509Fields, now: Duration) -> Result<(), PeerVerifyError> {
    let begin = fields.validity.not_before;
    let end = fields.validity.not_after;
    if now < begin {
        return Err(PeerVerifyError::NotYetValid {
            not_before: begin.as_secs(),
            now: now.as_secs(),
        });
    }
    if now > end {
        return Err(PeerVerifyError::Expired { not_after: end.as_secs(), now: now.as_secs() });
    }
    Ok(())
}

/// Checks that an authority of the realm has issued the certificate for this use. Neither the
/// certificate nor an authority in between may be revoked.
///
/// If one of the realm's issuers has signed the certificate, returns the name of the authority above that issuer.
fn check_issuer(
    realm: &RealmAuthorities,
    side: Side,
    leaf: &[u8],
    intermediates: &[impl AsRef<[u8]>],
    fields: &X509Fields,
    now: Duration,
) -> Result<Option<String>, PeerVerifyError> {
    let leaf = CertificateDer::from(leaf);
    let intermediates: Vec<CertificateDer<'_>> =
        intermediates.iter().map(|der| CertificateDer::from(der.as_ref())).collect();
    let authorities: Vec<CertificateDer<'_>> =
        realm.authorities.iter().map(|authority| CertificateDer::from(authority.der())).collect();
    let anchors: Vec<TrustAnchor<'_>> =
        authorities.iter().filter_map(|der| webpki::anchor_from_trusted_cert(der).ok()).collect();
    let usage = match side {
        Side::Dialler => KeyUsage::server_auth(),
        Side::Acceptor => KeyUsage::client_auth(),
    };
    let revocations = Revocations::parse(&realm.revocation_lists, &authorities)?;

    let parsed = EndEntityCert::try_from(&leaf).map_err(|error| refusal(&error, fields))?;
    let verified = parsed.verify_for_usage(
        algorithms(),
        &anchors,
        &intermediates,
        UnixTime::since_unix_epoch(now),
        usage,
        None,
        Some(&|path| {
            match issuer_scope(path) {
                Some(scope) => check_roles(&scope, fields)?,
                None => check_path_len(path, &authorities)?,
            }
            revocations.check(&leaf, path)
        }),
    );
    let path = verified.map_err(|error| refusal(&error, fields))?;

    if fields.common_name != fields.node_id.to_string() {
        return Err(PeerVerifyError::NameMismatch);
    }

    let issuer = topmost_intermediate(&path).filter(|topmost| topmost.issuer_scope().is_some());
    Ok(issuer.and_then(|issuer| Some(issuer.parse().ok()?.issuer)))
}

/// Returns the scope of the issuer of a node's certificate, if the realm's authority has made that issuer.
///
/// Such a path needs no check of its length. The authorities of earlier releases allow no intermediate one, but the
/// signature of an issuer's certificate shows that the owner of the realm wants it.
fn issuer_scope(path: &VerifiedPath<'_>) -> Option<IssuerScope> {
    topmost_intermediate(path)?.issuer_scope()
}

fn topmost_intermediate(path: &VerifiedPath<'_>) -> Option<Certificate> {
    // The library lists the intermediate authorities from the node upwards. That of an issuer allows none below it.
    let topmost = path.intermediate_certificates().next_back()?;
    Certificate::from_der(topmost.der().as_ref()).ok()
}

fn check_roles(scope: &IssuerScope, fields: &X509Fields) -> Result<(), webpki::Error> {
    match scope.forbidden_role(fields.node_id, &fields.roles) {
        Some(_role) => Err(webpki::Error::NameConstraintViolation),
        None => Ok(()),
    }
}

/// Checks the path length constraint of the realm's authority. The library checks only those of
/// intermediate authorities.
fn check_path_len(
    path: &VerifiedPath<'_>,
    authorities: &[CertificateDer<'_>],
) -> Result<(), webpki::Error> {
    let intermediates = path.intermediate_certificates().count();
    if intermediates == 0 {
        return Ok(());
    }

    let anchor = path.anchor();
    let allows = |der: &CertificateDer<'_>| {
        let is_anchor = webpki::anchor_from_trusted_cert(der).is_ok_and(|found| found == *anchor);
        if !is_anchor {
            return false;
        }
        let Ok((_rest, parsed)) = X509Certificate::from_der(der) else { return false };
        let constraints = parsed.basic_constraints().ok().flatten();
        let max = constraints.and_then(|found| found.value.path_len_constraint);
        max.is_none_or(|max| u32::try_from(intermediates).is_ok_and(|len| len <= max))
    };
    if authorities.iter().any(allows) {
        Ok(())
    } else {
        Err(webpki::Error::PathLenConstraintViolated)
    }
}

/// Converts an error of the chain verification to a refusal.
fn refusal(error: &webpki::Error, fields: &X509Fields) -> PeerVerifyError {
    use webpki::Error as E;
    match error {
        E::UnknownIssuer if fields.issuer == fields.subject => PeerVerifyError::SelfSigned,
        E::UnknownIssuer => PeerVerifyError::UnknownIssuer,
        E::CertExpired { time, not_after } => {
            PeerVerifyError::Expired { not_after: not_after.as_secs(), now: time.as_secs() }
        }
        E::CertNotValidYet { time, not_before } => {
            PeerVerifyError::NotYetValid { not_before: not_before.as_secs(), now: time.as_secs() }
        }
        E::CertRevoked => PeerVerifyError::Revoked,
        E::CaUsedAsEndEntity => PeerVerifyError::Authority,
        E::RequiredEkuNotFoundContext(_) | E::EmptyEkuExtension => {
            PeerVerifyError::WrongKeyUsage("this side of a connection")
        }
        E::InvalidSignatureForPublicKey | E::SignatureAlgorithmMismatch => {
            PeerVerifyError::BadSignature
        }
        E::UnsupportedCriticalExtension => PeerVerifyError::UnknownCritical,
        E::InvalidCrlSignatureForPublicKey
        | E::CrlExpired { .. }
        | E::IssuerNotCrlSigner
        | E::UnsupportedCrlVersion => PeerVerifyError::RevocationList(error.to_string()),
        E::PathLenConstraintViolated
        | E::EndEntityUsedAsCa
        | E::NameConstraintViolation
        | E::MaximumPathDepthExceeded
        | E::MaximumSignatureChecksExceeded
        | E::MaximumPathBuildCallsExceeded => PeerVerifyError::Constraint(error.to_string()),
        other => PeerVerifyError::Malformed(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls_pki_types::UnixTime;

    use super::{PeerVerifyError, refusal};
    use crate::harness::authority;

    #[test]
    fn refusal_has_times_of_chain_certificate_outside_its_validity() {
        let fields = authority().certificate().parse().unwrap();
        let [early, late] = [10, 20].map(Duration::from_secs).map(UnixTime::since_unix_epoch);
        let expired = webpki::Error::CertExpired { time: late, not_after: early };
        assert_eq!(refusal(&expired, &fields), PeerVerifyError::Expired { not_after: 10, now: 20 });
        let future = webpki::Error::CertNotValidYet { time: early, not_before: late };
        let expected = PeerVerifyError::NotYetValid { not_before: 20, now: 10 };
        assert_eq!(refusal(&future, &fields), expected);
    }

    #[test]
    fn refusal_names_authority_that_is_used_as_node() {
        let fields = authority().certificate().parse().unwrap();
        assert_eq!(refusal(&webpki::Error::CaUsedAsEndEntity, &fields), PeerVerifyError::Authority);
    }
}
