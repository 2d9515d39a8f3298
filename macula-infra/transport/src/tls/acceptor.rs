//! The server side of TLS over TCP, for other protocols than the mesh's.

use std::io::{Error, Result};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use macula_core::text;
use rustls::ServerConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::server::TlsStream;

use super::credentials::earliest_end;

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
        let valid_until = earliest_end(chain.iter().take(1));
        let key: PrivateKeyDer<'static> =
            read(key)?.into_iter().next().ok_or_else(|| empty(key))?;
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
    let chain = read(path)?;
    if chain.is_empty() { Err(empty(path)) } else { Ok(chain) }
}

/// Reads the items of one kind in a PEM file.
pub(super) fn read<T: PemObject>(path: &Path) -> Result<Vec<T>> {
    let of_file = |reason: &str| Error::other(format!("{}: {reason}", path.display()));
    let text = text::read_pem(path).map_err(|error| of_file(&error.to_string()))?;
    // The parser's own error quotes the file, which may hold a key.
    let invalid = "the file is not valid PEM: check its line breaks and its END line";
    T::pem_slice_iter(text.as_bytes()).map(|item| item.map_err(|_quote| of_file(invalid))).collect()
}

fn empty(path: &Path) -> Error {
    Error::other(format!("{}: the file has no certificate or key in PEM", path.display()))
}
