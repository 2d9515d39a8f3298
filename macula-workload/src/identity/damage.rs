//! Files of an identity whose content is lost, and credentials that stand in until they are repaired.

use std::path::{Path, PathBuf};

use macula_core::identity::file::{FileError, read_key, read_public};
use macula_core::identity::{InvalidKey, Keypair, MalformedCertificate, crl_from_pem};
use macula_infra::transport::tls::{Credentials, IncompleteCredentials, UnusableList};

use super::{
    EphemeralRealm, Error, NODE_CERTIFICATE, NODE_KEY, REALM_CERTIFICATES, REVOKED, Tls, TrustMode,
    certificates,
};

/// File of an identity that is empty, cut off or overwritten.
#[derive(Debug)]
pub(crate) struct DamagedFile {
    pub(crate) path: PathBuf,
    /// Error of reading the file, with its path.
    pub(crate) error: String,
}

/// Damaged files of an identity, and what the others still tell.
#[derive(Debug)]
pub(crate) struct DamagedIdentity {
    /// At least one file.
    pub(crate) files: Vec<DamagedFile>,
    /// Key of the node, unless its file is damaged.
    key: Option<Keypair>,
    /// Name of the authority above the node's certificate, unless that file is damaged.
    pub(crate) issuing_realm: Option<String>,
}

impl DamagedIdentity {
    /// Finds the damaged files of an identity whose load has failed with `failure`.
    ///
    /// # Errors
    ///
    /// Any error that is no damage, such as a missing file or wrong permissions. An operator has caused those, and learns of
    /// them best from a start that fails.
    pub(crate) fn find(tls: &Tls, failure: Error) -> Result<Self, Error> {
        let Some(folder) = &tls.directory else { return Err(failure) };
        let mut damaged = Self { files: Vec::new(), key: None, issuing_realm: None };

        damaged.key = damaged.read(folder.join(NODE_KEY), |path| Ok(read_key(path)?))?;
        damaged.issuing_realm =
            damaged.read(folder.join(NODE_CERTIFICATE), topmost_issuer)?.flatten();

        let trusts_realm = match tls.trust {
            TrustMode::Realm => true,
            TrustMode::Pin => tls.pin_and_realm,
            TrustMode::NodeId => tls.token().map(|_token| false)?,
        };
        let is_present = |name| folder.join(name).symlink_metadata().is_ok();
        // With any trust, this file gives the realm its name.
        if trusts_realm || is_present(REALM_CERTIFICATES) {
            damaged.read(folder.join(REALM_CERTIFICATES), topmost_issuer)?;
        }
        if trusts_realm && is_present(REVOKED) {
            damaged.read(folder.join(REVOKED), check_lists)?;
        }

        match failure {
            // Only the credentials look into the lists of a complete file.
            Error::Incomplete(IncompleteCredentials::List(UnusableList::Malformed { .. })) => {
                let path = folder.join(REVOKED);
                let error = format!("{}: {failure}", path.display());
                damaged.files.push(DamagedFile { path, error });
                Ok(damaged)
            }
            failure if damaged.files.is_empty() => Err(failure),
            _ => Ok(damaged),
        }
    }

    /// Reads a file. Returns `None`, and lists the file, if it is damaged.
    fn read<T>(
        &mut self,
        path: PathBuf,
        read: impl FnOnce(&Path) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        match read(&path) {
            Ok(content) => Ok(Some(content)),
            Err(error) if is_damage(&error) => {
                self.files.push(DamagedFile { path, error: error.to_string() });
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns true if the file with this name is damaged.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.files.iter().any(|file| file.path.ends_with(name))
    }

    /// Returns credentials of a new realm without other nodes, so that no handshake succeeds. They have the node's own key if
    /// that is intact, and a temporary one otherwise.
    pub(crate) fn stand_in(&self) -> Result<Credentials, Error> {
        let key = self.key.clone().map_or_else(Keypair::generate, Ok)?;
        EphemeralRealm::new()?.issue_to(key, None, &[])
    }
}

/// Returns true if a file was read, and its content is not what it should be.
const fn is_damage(error: &Error) -> bool {
    matches!(
        error,
        Error::Malformed { .. }
            | Error::File(
                FileError::NotText { .. }
                    | FileError::TooLong { .. }
                    | FileError::Key { source: InvalidKey::Form, .. }
            )
    )
}

/// Parses all certificates of a file, and returns the common name of the issuer of the last one.
fn topmost_issuer(path: &Path) -> Result<Option<String>, Error> {
    let mut issuer = None;
    for certificate in certificates(path)? {
        issuer = match certificate.parse() {
            Ok(fields) => fields.issuer.strip_prefix("CN=").map(str::to_owned),
            // An outside authority may have another type of key.
            Err(MalformedCertificate::WrongKeyType { .. }) => None,
            Err(source) => return Err(Error::Malformed { path: path.to_owned(), source }),
        };
    }
    Ok(issuer)
}

fn check_lists(path: &Path) -> Result<(), Error> {
    let lists = crl_from_pem(&read_public(path)?);
    lists.map(drop).map_err(|source| Error::Malformed { path: path.to_owned(), source })
}
