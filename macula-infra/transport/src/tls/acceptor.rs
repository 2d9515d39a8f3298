//! The server side of TLS over TCP, for other protocols than the mesh's.

use std::io::{Error, Result};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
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
        let key: PrivateKeyDer<'static> = read(key)?.next().ok_or_else(|| empty(key))??;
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
    pub async fn accept(&self, stream: TcpStream) -> Result<TlsStream<TcpStream>> {
        self.acceptor.accept(stream).await
    }
}

fn certificate_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let chain = read(path)?.collect::<Result<Vec<CertificateDer<'static>>>>()?;
    if chain.is_empty() { Err(empty(path)) } else { Ok(chain) }
}

/// Reads the items of one kind in a PEM file.
fn read<'a, T: PemObject + 'a>(path: &'a Path) -> Result<impl Iterator<Item = Result<T>> + 'a> {
    let of_file =
        move |error: pem::Error| Error::other(format!("{}: {}", path.display(), pem_error(error)));
    let items = T::pem_file_iter(path).map_err(of_file)?;
    Ok(items.map(move |item| item.map_err(of_file)))
}

/// Converts an error of the PEM parser. The parser's own text quotes the file, which may hold a key.
pub(super) fn pem_error(error: pem::Error) -> Error {
    match error {
        pem::Error::Io(error) => error,
        _ => Error::other("the file is not valid PEM: check its line breaks and its END line"),
    }
}

fn empty(path: &Path) -> Error {
    Error::other(format!("{}: the file has no certificate or key in PEM", path.display()))
}
