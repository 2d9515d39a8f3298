//! The server side of TLS over TCP, for other protocols than the mesh's.

use std::io::{Error, Result};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::server::TlsStream;

use crate::pem;

/// Server side of TLS 1.2 and 1.3 over TCP, without client certificates.
#[derive(derive_more::Debug, Clone)]
#[debug("TcpAcceptor {{ .. }}")]
pub struct TcpAcceptor {
    acceptor: tokio_rustls::TlsAcceptor,
    valid_until: Duration,
}

impl TcpAcceptor {
    /// Reads a certificate chain and its key from PEM files.
    ///
    /// # Errors
    ///
    /// An [`Error`] that names the file if one is missing or malformed, or if the key does not belong to the
    /// certificate.
    pub fn open(certificate: &Path, key: &Path) -> Result<Self> {
        let chain = certificate_chain(certificate)?;
        // Clients may replace an expired issuer of the chain with one of their own.
        let valid_until =
            chain.first().and_then(end_of_validity).unwrap_or(Duration::from_secs(u64::MAX));
        let key: PrivateKeyDer<'static> =
            pem::read(key)?.into_iter().next().ok_or_else(|| empty(key))?;

        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|config| config.with_no_client_auth().with_single_cert(chain, key));
        let config =
            config.map_err(|error| Error::other(format!("{}: {error}", certificate.display())))?;
        Ok(Self { acceptor: Arc::new(config).into(), valid_until })
    }

    /// Returns the end of the certificate's validity, as the time since the Unix epoch.
    #[must_use]
    pub const fn valid_until(&self) -> Duration {
        self.valid_until
    }

    /// Performs the handshake with a client.
    ///
    /// # Errors
    ///
    /// The [`Error`] with which the handshake failed.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> Result<TlsStream<S>> {
        self.acceptor.accept(stream).await
    }
}

fn certificate_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let chain = pem::read(path)?;
    if chain.is_empty() { Err(empty(path)) } else { Ok(chain) }
}

/// Returns the end of a certificate as the time since the Unix epoch, or `None` if the certificate is malformed.
fn end_of_validity(certificate: &CertificateDer<'_>) -> Option<Duration> {
    let (_rest, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let seconds = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
    Some(Duration::from_secs(seconds))
}

fn empty(path: &Path) -> Error {
    Error::other(format!("{}: the file has no certificate or key in PEM", path.display()))
}

#[cfg(test)]
mod tests {
    use super::TcpAcceptor;

    #[test]
    fn pem_file_without_expected_item_is_rejected() {
        let directory = std::env::temp_dir().join(format!("macula-pem-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let certificate = directory.join("certificate.pem");
        let key = directory.join("key.pem");
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(&certificate, own.cert.pem()).unwrap();
        std::fs::write(&key, own.signing_key.serialize_pem()).unwrap();

        let acceptor = TcpAcceptor::open(&certificate, &key).unwrap();
        assert_eq!(format!("{acceptor:?}"), "TcpAcceptor { .. }");
        for path in [&certificate, &key] {
            let expected = format!("{}: the file has no certificate or key in PEM", path.display());
            assert_eq!(TcpAcceptor::open(path, path).unwrap_err().to_string(), expected);
        }
        std::fs::remove_dir_all(directory).unwrap();
    }
}
