//! Files that a running node writes: its renewed certificate, and the revocation lists that its peers have sent.

use std::path::{Path, PathBuf};

use macula_core::identity::Certificate;
use macula_core::identity::file::{FileError, read_public, write_public};
use macula_core::threads::spawn_blocking;
use macula_core::wire::{decode, encode};
use macula_infra_transport::tls::{Credentials, RevocationSet, SignedList};

use crate::error::Error;

/// Files of a node. Without one, the node keeps its content in memory only.
#[derive(Debug, Clone, Default)]
pub struct EnrolmentFiles {
    /// File of the node's certificate.
    pub certificate: Option<PathBuf>,
    /// File of the revocation lists.
    pub lists: Option<PathBuf>,
}

impl EnrolmentFiles {
    /// Returns the certificate of the node as its file has it now.
    pub(crate) async fn read_leaf(&self) -> Option<Certificate> {
        let path = self.certificate.clone()?;
        let text = spawn_blocking(move || read_public(&path)).await.ok()?.ok()?;
        Certificate::read_pem_bundle(&text).ok()?.into_iter().next()
    }

    pub(crate) async fn save_chain(&self, chain: &[Certificate]) -> Result<(), Error> {
        let text: String = chain.iter().map(Certificate::to_pem).collect();
        write(self.certificate.clone(), text.into_bytes()).await
    }

    pub(crate) async fn save_lists(&self, revocations: &RevocationSet) -> Result<(), Error> {
        let lists: Vec<&SignedList> = revocations.lists().map(|list| &list.signed).collect();
        write(self.lists.clone(), encode(&lists).map_err(Error::invalid)?.into()).await
    }
}

async fn write(path: Option<PathBuf>, bytes: Vec<u8>) -> Result<(), Error> {
    let Some(path) = path else { return Ok(()) };
    let written = spawn_blocking(move || write_public(&path, &bytes)).await;
    let written: Result<(), FileError> = written.map_err(|panic| Error::File(panic.to_string()))?;
    written.map_err(|error| Error::File(error.to_string()))
}

/// Revocation lists from the file of a node.
#[derive(Debug, Default)]
pub struct SavedLists(Vec<SignedList>);

impl SavedLists {
    /// Reads the file, if there is one.
    ///
    /// The file has only copies of what the mesh has. So a damaged file is logged, and the first peer replaces it.
    #[must_use]
    pub fn read(path: Option<&Path>) -> Self {
        let Some(path) = path else { return Self::default() };
        let saved = match std::fs::read(path) {
            Ok(bytes) => decode(&bytes).map_err(|error| error.to_string()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error.to_string()),
        };

        Self(saved.unwrap_or_else(|error| {
            tracing::warn!(
                path = %path.display(), %error,
                "cannot read the saved revocation lists; the node gets them again from its first peer"
            );
            Vec::new()
        }))
    }

    /// Puts the lists into effect. Call this before the node connects.
    pub fn restore(self, credentials: &Credentials) {
        for list in self.0 {
            // The node may have a newer list in its own files, or no longer trust the signer.
            drop(credentials.add_list(list));
        }
    }
}
