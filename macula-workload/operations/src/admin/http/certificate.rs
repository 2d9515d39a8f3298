//! Certificate of the endpoint, which can be replaced while the endpoint serves.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use macula_infra::transport::tls::TcpAcceptor;
use parking_lot::Mutex;

/// Files of the certificate chain and its key, and their content in use. Clones share the content.
#[derive(Debug, Clone)]
pub struct EndpointCertificate {
    chain: PathBuf,
    key: PathBuf,
    loaded: Arc<Mutex<Option<TcpAcceptor>>>,
}

impl EndpointCertificate {
    /// Notes the files, which [`load`](Self::load) reads.
    pub fn new(chain: PathBuf, key: PathBuf) -> Self {
        Self { chain, key, loaded: Arc::default() }
    }

    /// Reads the files. New connections use them, and open ones continue. After an error nothing has changed.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or is invalid.
    pub fn load(&self) -> std::io::Result<()> {
        let acceptor = TcpAcceptor::open(&self.chain, &self.key)?;
        *self.loaded.lock() = Some(acceptor);
        Ok(())
    }

    /// Returns the end of the validity, as the time since the Unix epoch. `None` before the first load.
    pub fn valid_until(&self) -> Option<Duration> {
        self.acceptor().map(|acceptor| acceptor.valid_until())
    }

    pub(super) fn acceptor(&self) -> Option<TcpAcceptor> {
        self.loaded.lock().clone()
    }
}
