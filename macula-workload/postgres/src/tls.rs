//! TLS for connections to a database server.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_infra_tcp_tls::pem;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
pub(crate) use tokio_postgres_rustls::MakeRustlsConnect as PostgresConnector;

/// Settings of TLS towards a database server. All files are in PEM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PostgresTrust {
    /// File with the trusted authorities, or with the server's own certificate. `None`: the authorities of the system.
    pub(crate) authorities: Option<PathBuf>,
    /// True if the certificate need not have the name of the server.
    pub(crate) accepts_any_name: bool,
    /// Files with the certificate and the key of the client.
    pub(crate) identity: Option<(PathBuf, PathBuf)>,
    /// True if the connection begins with the handshake, which then has to name the protocol.
    pub(crate) is_direct: bool,
}

impl PostgresTrust {
    /// Reads the files, and returns a connector that verifies the server.
    ///
    /// # Errors
    ///
    /// [`io::Error`] with the name of a file that cannot be read, or is not valid.
    pub(crate) fn connector(&self) -> io::Result<PostgresConnector> {
        let mut roots = RootCertStore::empty();
        let mut trusted = Vec::new();
        if let Some(path) = &self.authorities {
            trusted = certificates(path)?;
            for certificate in &trusted {
                roots.add(certificate.clone()).map_err(|error| in_file(path, &error))?;
            }
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }

        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = DatabaseVerifier {
            roots,
            trusted,
            accepts_any_name: self.accepts_any_name,
            algorithms: provider.signature_verification_algorithms,
        };

        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => builder
                .with_client_auth_cert(certificates(certificate)?, private_key(key)?)
                .map_err(|error| in_file(certificate, &error))?,
        };
        if self.is_direct {
            config.alpn_protocols.push(b"postgresql".to_vec());
        }
        Ok(PostgresConnector::new(config))
    }
}

fn in_file(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let found = pem::read(path)?;
    if found.is_empty() {
        return Err(in_file(path, &"the file has no certificate in PEM"));
    }
    Ok(found)
}

fn private_key(path: &Path) -> io::Result<PrivateKeyDer<'static>> {
    pem::read(path)?.into_iter().next().ok_or_else(|| {
        in_file(path, &"the file has no unencrypted key in PEM: convert it with `openssl pkey`")
    })
}

#[derive(Debug)]
struct DatabaseVerifier {
    roots: RootCertStore,
    /// Certificates of the file of authorities. A self-signed server presents one of them, often marked as an authority.
    trusted: Vec<CertificateDer<'static>>,
    accepts_any_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Checks the validity of a certificate that is itself trusted. Returns true if its only name is this common name.
fn check_trusted(der: &[u8], name: &str, now: UnixTime) -> Result<bool, CertificateError> {
    let (_, certificate) =
        x509_parser::parse_x509_certificate(der).or(Err(CertificateError::BadEncoding))?;

    let validity = certificate.validity();
    let now = now.as_secs().cast_signed();
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }

    let common =
        certificate.subject().iter_common_name().next().and_then(|common| common.as_str().ok());
    let has_no_other_name = matches!(certificate.subject_alternative_name(), Ok(None));
    Ok(has_no_other_name && common.is_some_and(|common| common.eq_ignore_ascii_case(name)))
}

impl ServerCertVerifier for DatabaseVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let has_common_name = if self.trusted.iter().any(|trusted| trusted == certificate) {
            check_trusted(certificate, &name.to_str(), now)?
        } else {
            let all = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, issuers, now, all)?;
            false
        };

        if !has_common_name && !self.accepts_any_name {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::PostgresTrust;

    #[test]
    fn file_of_authorities_without_certificate_is_rejected() {
        let key = std::env::temp_dir().join(format!("macula-key-{}.pem", std::process::id()));
        std::fs::write(&key, rcgen::KeyPair::generate().unwrap().serialize_pem()).unwrap();

        let trust = PostgresTrust { authorities: Some(key.clone()), ..Default::default() };
        assert_eq!(
            trust.connector().map(drop).unwrap_err().to_string(),
            format!("{}: the file has no certificate in PEM", key.display())
        );
        std::fs::remove_file(key).unwrap();
    }
}
