//! Certificate verifiers and resolvers for rustls, backed by [`Credentials`].

use std::fmt::Debug;
use std::sync::Arc;

use macula_core::identity::{Certificate, NodeId, Signature};
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::crypto::aws_lc_rs::{self, kx_group};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError,
    ServerConfig, SignatureScheme, version::TLS13,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::credentials::Credentials;
use super::name::DialName;
use super::refusal::PeerVerifyError;
use crate::close::Side;

/// Protocol name that all nodes know (ALPN, RFC 7301). Nodes of release 546fc10 know no other.
pub const ALPN: &[u8] = b"macula/1";

/// Name of the same protocol, by which an acceptor announces that it verifies proofs of join tokens.
pub const ALPN_JOIN_PROOF: &[u8] = b"macula/1.1";

/// Certificate verifier for rustls.
#[derive(Debug)]
struct Verifier {
    credentials: Credentials,
    provider: Arc<CryptoProvider>,
}

/// Resolver that presents the node's current certificate.
#[derive(Debug)]
struct CertResolver(Credentials);

/// Converts a refusal to the error type of rustls.
fn tls_error(refusal: PeerVerifyError) -> rustls::Error {
    rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(refusal))))
}

/// Returns the node whose key a peer with this chain has proved to own. No handshake completes without
/// the proof for a certificate that names a node.
pub(crate) fn proved_node(chain: &[impl AsRef<[u8]>]) -> Option<NodeId> {
    chain.first().and_then(|leaf| certified_node(leaf.as_ref()))
}

/// Returns the node to whose key a certificate belongs.
fn certified_node(leaf: &[u8]) -> Option<NodeId> {
    Some(Certificate::from_der(leaf).ok()?.parse().ok()?.node_id)
}

/// Formats the node of a certificate for logs.
fn label(leaf: &[u8]) -> String {
    certified_node(leaf).map_or_else(|| "unknown".to_owned(), |node| node.to_string())
}

impl Verifier {
    fn chain<'a>(
        leaf: &'a CertificateDer<'_>,
        intermediates: &'a [CertificateDer<'_>],
    ) -> Vec<&'a [u8]> {
        std::iter::once(leaf).chain(intermediates).map(AsRef::as_ref).collect()
    }

    /// Verifies that the peer owns the key in its certificate. A failure is always enforced: an
    /// unproved node id could be another node's. A reported certificate that is unreadable has no
    /// such key, and its peer no proved node id.
    fn verify_proof(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let Some(node) = certified_node(leaf) else {
            // The refusal of the certificate is already counted.
            if self.credentials.enforces() {
                return Err(tls_error(PeerVerifyError::NoProof));
            }
            return Ok(HandshakeSignatureValid::assertion());
        };

        let signature = <[u8; 64]>::try_from(signed.signature()).map(Signature::from_bytes);
        let proved = signed.scheme == SignatureScheme::ED25519
            && signature.is_ok_and(|signature| node.verify(message, &signature).is_ok());
        if !proved {
            self.credentials.refuse_always(&PeerVerifyError::NoProof, label(leaf));
            return Err(tls_error(PeerVerifyError::NoProof));
        }
        Ok(HandshakeSignatureValid::assertion())
    }
}

/// Methods that the verifiers of both sides have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _leaf: &CertificateDer<'_>,
            _signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General("TLS 1.2 is not supported".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            self.verify_proof(message, leaf, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.provider.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let dial = DialName::decode(&name.to_str());
        let expected = dial.and_then(|dial| dial.expected);
        let chain = Self::chain(leaf, intermediates);
        if let Err(refusal) = self.credentials.judge(Side::Dialler, expected, &chain) {
            self.credentials.refuse(refusal, label(leaf)).map_err(|refusal| {
                if let Some(dial) = dial {
                    self.credentials.store_refusal(dial.number, refusal.clone());
                }
                tls_error(refusal)
            })?;
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        self.credentials.enforces()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let chain = Self::chain(leaf, intermediates);
        // An applicant gets no further than to its one request: the hello of a member verifies the chain again.
        if self.credentials.handler_of_applicant(&chain).is_some() {
            return Ok(ClientCertVerified::assertion());
        }

        if let Err(refusal) = self.credentials.judge(Side::Acceptor, None, &chain) {
            self.credentials.refuse(refusal, label(leaf)).map_err(tls_error)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certified_key())
    }
}

impl ResolvesClientCert for CertResolver {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certified_key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Returns the protocol names of both sides. The acceptor selects the first one that the dialler knows
/// too.
fn protocols() -> Vec<Vec<u8>> {
    [ALPN_JOIN_PROOF, ALPN].map(<[u8]>::to_vec).to_vec()
}

fn verifier(credentials: &Credentials) -> (Arc<Verifier>, Arc<CryptoProvider>) {
    let provider = CryptoProvider {
        cipher_suites: vec![
            TLS13_AES_128_GCM_SHA256,
            TLS13_AES_256_GCM_SHA384,
            TLS13_CHACHA20_POLY1305_SHA256,
        ],
        // A dialler sends the classical half as a key share too. So a peer without the hybrid exchange needs no further
        // round trip.
        kx_groups: vec![
            kx_group::X25519MLKEM768,
            kx_group::X25519,
            kx_group::SECP256R1,
            kx_group::SECP384R1,
        ],
        ..aws_lc_rs::default_provider()
    };
    let provider = Arc::new(provider);
    let verifier = Verifier { credentials: credentials.clone(), provider: Arc::clone(&provider) };
    (Arc::new(verifier), provider)
}

/// Returns the dialler's half of TLS 1.3 for QUIC.
///
/// # Errors
///
/// If the library has no cipher suite for QUIC.
pub(crate) fn client_config(credentials: &Credentials) -> Result<ClientConfig, rustls::Error> {
    let (verifier, provider) = verifier(credentials);
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(Arc::new(CertResolver(credentials.clone())));
    config.alpn_protocols = protocols();
    config.max_fragment_size = None;
    // A resumed session would present no certificate to verify.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// Returns the acceptor's half.
///
/// # Errors
///
/// As [`client_config`].
pub(crate) fn server_config(credentials: &Credentials) -> Result<ServerConfig, rustls::Error> {
    let (verifier, provider) = verifier(credentials);
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(CertResolver(credentials.clone())));
    config.alpn_protocols = protocols();
    config.max_fragment_size = None;
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

#[cfg(test)]
mod tests;
