//! Requests for certificates (PKCS#10, RFC 2986).

use rcgen::{CertificateParams, DistinguishedName, DnType};
use x509_parser::prelude::{FromDer as _, X509CertificationRequest};

use super::authority::{IssueError, NodeSubject, Signer};
use super::certificate::node_of;
use super::keypair::Keypair;
use super::node_id::Signature;
use super::uris::{self, Uris};

/// Maximum length of a request, in bytes.
const REQUEST_LEN_MAX: usize = 8 * 1024;

/// Error for a request that is malformed, or that its key has not signed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid certificate request: {0}")]
pub struct InvalidCertificateRequest(&'static str);

/// Creates a request for a certificate with a name and roles, in DER. A request without them leaves both to the issuer.
///
/// # Errors
///
/// [`IssueError`] for an invalid name or role.
pub fn certificate_request(
    key: &Keypair,
    name: Option<&str>,
    roles: &[String],
) -> Result<Vec<u8>, IssueError> {
    let node = key.node_id();
    let subject = NodeSubject { node, name: name.map(str::to_owned), roles: roles.to_vec() };

    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, node.to_string());
    params.subject_alt_names = subject.alternative_names()?;
    Ok(params.serialize_request(&Signer::new(key))?.der().to_vec())
}

/// Reads a request in DER, and verifies that its key has signed it. Returns the node with the name and roles that it asks for.
///
/// # Errors
///
/// [`InvalidCertificateRequest`].
pub fn read_certificate_request(der: &[u8]) -> Result<NodeSubject, InvalidCertificateRequest> {
    let invalid = InvalidCertificateRequest;
    if der.len() > REQUEST_LEN_MAX {
        return Err(invalid("it is too long"));
    }
    let Ok(([], request)) = X509CertificationRequest::from_der(der) else {
        return Err(invalid("it is not PKCS#10 in DER"));
    };

    let content = &request.certification_request_info;
    let node = node_of(&content.subject_pki).map_err(|_type| invalid("its key is not Ed25519"))?;
    let signature = <[u8; 64]>::try_from(&*request.signature_value.data).map(Signature::from_bytes);
    if !signature.is_ok_and(|signature| node.verify(content.raw, &signature).is_ok()) {
        return Err(invalid("its key has not signed it"));
    }

    let uris = Uris::of(request.requested_extensions().into_iter().flatten());
    let roles = uris.values(uris::ROLE).map(str::to_owned).collect();
    Ok(NodeSubject { node, name: uris.values(uris::NAME).next().map(str::to_owned), roles })
}
