//! Revocation check of a verified path: the node's certificate, and those of the authorities above
//! it (RFC 5280, section 6.3).
//!
//! All lists are consulted for each certificate of one path. The TLS library consults only one list
//! of an issuer. It would accept a chain with two paths of which two lists revoke one each.

use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use webpki::{Error, VerifiedPath};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use super::refusal::PeerVerifyError;

/// The revocation lists of a realm, and its authorities, which may have issued one another.
pub(super) struct Revocations<'a> {
    lists: Vec<CertificateRevocationList<'a>>,
    authorities: Vec<(&'a CertificateDer<'a>, X509Certificate<'a>)>,
}

impl<'a> Revocations<'a> {
    /// Parses what is needed to check paths.
    ///
    /// # Errors
    ///
    /// [`PeerVerifyError::RevocationList`] if a list cannot be read: it could revoke any certificate.
    pub(super) fn parse(
        lists: &'a [Vec<u8>],
        authorities: &'a [CertificateDer<'a>],
    ) -> Result<Self, PeerVerifyError> {
        let parse = |der: &'a Vec<u8>| {
            let parsed = CertificateRevocationList::from_der(der);
            parsed
                .map(|(_, list)| list)
                .map_err(|error| PeerVerifyError::RevocationList(error.to_string()))
        };
        let lists = lists.iter().map(parse).collect::<Result<Vec<_>, _>>()?;

        // Without lists, the authorities are not needed.
        if lists.is_empty() {
            return Ok(Self { lists, authorities: Vec::new() });
        }
        let authorities = authorities.iter().filter_map(|der| Some((der, parsed(der).ok()?)));
        Ok(Self { authorities: authorities.collect(), lists })
    }

    /// Checks a node's certificate and those of the authorities above it, each by the lists of its
    /// issuer.
    ///
    /// # Errors
    ///
    /// [`Error::CertRevoked`], or [`Error::InvalidCrlSignatureForPublicKey`] if a list is damaged.
    pub(super) fn check(&self, leaf: &[u8], path: &VerifiedPath<'_>) -> Result<(), Error> {
        if self.lists.is_empty() {
            return Ok(());
        }

        let intermediates: Vec<CertificateDer<'_>> =
            path.intermediate_certificates().map(webpki::Cert::der).collect();
        let mut chain = vec![parsed(leaf)?];
        for der in &intermediates {
            chain.push(parsed(der)?);
        }

        let is_anchor = |der: &CertificateDer<'_>| {
            webpki::anchor_from_trusted_cert(der).is_ok_and(|anchor| anchor == *path.anchor())
        };
        let anchors: Vec<&X509Certificate<'_>> = self
            .authorities
            .iter()
            .filter(|(der, _)| is_anchor(der))
            .map(|(_, authority)| authority)
            .collect();

        // The issuer of each certificate is the next one of the chain, and that of the last is the anchor.
        let issuers = chain.iter().skip(1).chain(anchors.first().copied());
        for (certificate, issuer) in chain.iter().zip(issuers) {
            self.check_one(certificate, issuer)?;
        }

        // A key with several certificates is valid as long as one of them is.
        let mut result = Ok(());
        for anchor in anchors {
            result = self.check_authority(anchor);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Checks an authority of the realm that other authorities of the realm have issued, and those.
    fn check_authority(&self, authority: &X509Certificate<'_>) -> Result<(), Error> {
        let mut certificate = authority;
        // The walk upwards is bounded, because certificates that have issued each other make a circle.
        for _ in &self.authorities {
            let is_issuer = |authority: &&X509Certificate<'_>| {
                authority.subject() == certificate.issuer()
                    && certificate.subject() != certificate.issuer()
            };
            let issuer = self.authorities.iter().map(|(_, authority)| authority).find(is_issuer);
            let Some(issuer) = issuer else { break };
            self.check_one(certificate, issuer)?;
            certificate = issuer;
        }
        Ok(())
    }

    fn check_one(
        &self,
        certificate: &X509Certificate<'_>,
        issuer: &X509Certificate<'_>,
    ) -> Result<(), Error> {
        for list in self.lists.iter().filter(|list| list.issuer() == certificate.issuer()) {
            if !signed_by(issuer, list) {
                // A list signed by another key of the same issuer name does not apply.
                if names_key(list, issuer) {
                    return Err(Error::InvalidCrlSignatureForPublicKey);
                }
                continue;
            }

            let serial = certificate.raw_serial();
            if list.iter_revoked_certificates().any(|revoked| revoked.raw_serial() == serial) {
                return Err(Error::CertRevoked);
            }
        }
        Ok(())
    }
}

/// Returns the algorithms for the signatures of certificates and lists.
pub(super) fn algorithms() -> &'static [&'static dyn SignatureVerificationAlgorithm] {
    rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all
}

/// Returns true if an authority has the name of a list's issuer, and its key has signed the list.
pub(super) fn signed_by(
    authority: &X509Certificate<'_>,
    list: &CertificateRevocationList<'_>,
) -> bool {
    let key = &authority.public_key().subject_public_key.data;
    let message = list.tbs_cert_list.as_ref();
    let signature = &list.signature_value.data;
    authority.subject() == list.issuer()
        && algorithms()
            .iter()
            .any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// Returns the identifier of the key that has signed a list, as the list names it (RFC 5280,
/// section 5.2.1).
pub(super) fn key_identifier<'a>(list: &'a CertificateRevocationList<'a>) -> Option<&'a [u8]> {
    list.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(key) => {
            key.key_identifier.as_ref().map(|key| key.0)
        }
        _ => None,
    })
}

fn parsed(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    X509Certificate::from_der(der).map(|(_rest, parsed)| parsed).map_err(|_malformed| Error::BadDer)
}

/// Returns true if a list names the key of this issuer as its signing key.
fn names_key(list: &CertificateRevocationList<'_>, issuer: &X509Certificate<'_>) -> bool {
    let own = issuer.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(key) => Some(key.0),
        _ => None,
    });
    own.is_some() && own == key_identifier(list)
}
