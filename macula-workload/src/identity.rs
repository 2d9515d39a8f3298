//! Identity of a node and its trust in peers: from the files of a directory, or generated.

mod compat;
pub(crate) mod damage;

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::file::{FileError, read_key, read_public, read_secret};
use macula_core::identity::{
    Authority, Certificate, IssueError, MalformedCertificate, NoEntropy, NodeId, NodeSubject,
    Validity, crl_from_pem, self_signed,
};
use macula_core::os::{PRIVATE_MODE, create_file};
use macula_core::text::{BYTE_ORDER_MARK, has_utf8_mark};
use macula_infra::transport::tls::{
    Credentials, Enforcement, IncompleteCredentials, InvalidJoinToken, JoinToken, KeyAndChain,
    RealmAuthorities, Trust,
};

use crate::os::HAS_ADVISORY_LOCKS;

pub use macula_core::identity::{Keypair, SpkiPin};

#[doc(inline)]
pub use macula_infra::enrolment::{
    Config as EnrolmentConfig, Error as EnrolmentError, InvalidEnrolmentToken,
};

#[doc(hidden)]
pub use self::compat::Mode;
#[doc(hidden)]
pub use macula_infra::enrolment::{Enrolled, EnrolmentToken, HeldList, SignedList};

/// The file of a node's key.
#[doc(hidden)]
pub const NODE_KEY: &str = "node.key";
/// The file that a running node has locked. NFS and SMB lock only files that are open for writing, so the key does not
/// suffice; it is locked as well, since earlier releases lock nothing else.
const NODE_LOCK: &str = "node.lock";
/// The file of a node's certificate.
#[doc(hidden)]
pub const NODE_CERTIFICATE: &str = "node.pem";
/// The file of the certificate that makes a node an issuer, if there is one.
#[doc(hidden)]
pub const ISSUER_CERTIFICATE: &str = "issuer.pem";
/// The file of the certificates of the realm's authorities.
#[doc(hidden)]
pub const REALM_CERTIFICATES: &str = "realm.pem";
/// The file of the key of the realm's authority: only where certificates are issued.
#[doc(hidden)]
pub const REALM_KEY: &str = "realm.key";
/// The file of the realm's revocation lists, if there is one.
#[doc(hidden)]
pub const REVOKED: &str = "revoked.pem";

/// Realm of nodes whose configuration and files name none.
pub(crate) const DEFAULT_REALM: &str = "default";

/// Validity of generated certificates.
const EPHEMERAL_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);

/// Trust model for peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TrustMode {
    /// Peers with a certificate of the realm.
    #[default]
    Realm,
    /// Peers with a pinned key.
    Pin,
    /// Peers with a known node id.
    NodeId,
}

macula_core::settings! {
    /// Configuration of a node's identity and trust.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Tls {
        /// Trusted peers. "realm": nodes with a certificate of the realm's authority. "pin": nodes whose key
        /// is in `pins`. "node-id": nodes that this node dials by id, and nodes in `allow`.
        pub trust: TrustMode = TrustMode::Realm;
        /// "enforce" refuses untrusted peers. "report" only counts and logs them, for the migration to other
        /// trust settings. A peer that does not prove that it owns its key is refused in any case.
        pub enforcement: Enforcement = Enforcement::default();
        /// Directory with node.key, node.pem, realm.pem and the optional revoked.pem, as `macula init` creates
        /// it. A relative path starts at the folder of the configuration file. With "none" the node generates a
        /// key and a realm at each start, which no other node trusts. A running node loads changed files by itself.
        pub directory: Option<PathBuf> = None;
        /// Pinned keys for trust = "pin", as `macula identity show` prints them: "sha256/" and a hash in
        /// base64.
        pub pins: BTreeSet<SpkiPin> = BTreeSet::new();
        /// If true, pinned peers also need a certificate of the realm.
        pub pin_and_realm: bool = false, false..=true;
        /// Ids of the nodes that may connect, for trust = "node-id".
        pub allow: BTreeSet<NodeId> = BTreeSet::new();
        /// File with a join token of 16 to 256 random bytes, or "none". For trust = "node-id": a node that
        /// has the token may connect although `allow` does not list it. No other user may have access to the
        /// file.
        pub join_token_file: Option<PathBuf> = None;
        /// If true, nodes of release 546fc10 that this node dials get the join token itself, and can admit other
        /// nodes with it. Otherwise only those in `allow` get it. Newer nodes get a proof, which does not reveal
        /// the token. Replace the token after all nodes are updated.
        pub reveal_join_token: bool = false, false..=true;
    }
}

/// Error of loading or generating credentials. Those in use are unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// A file of certificates holds none.
    #[error("{}: {source}", path.display())]
    Malformed {
        /// Path of the file.
        path: PathBuf,
        /// Reason of the failure.
        source: MalformedCertificate,
    },
    /// A file holds no join token.
    #[error("{}: {source}", path.display())]
    JoinToken {
        /// Path of the file.
        path: PathBuf,
        /// Reason of the failure.
        source: InvalidJoinToken,
    },
    /// Another node runs with this identity, in this process or in another one.
    #[error(
        "{}: a node of this program or of another process on this machine uses this node's identity, and each would close the other's connections: stop that node, or use the identity of another node (macula init --join)", path.display()
    )]
    InUse {
        /// Path of the locked file.
        path: PathBuf,
    },
    /// The text of an enrolment token is invalid.
    #[error(transparent)]
    EnrolmentToken(#[from] InvalidEnrolmentToken),
    /// The realm has refused an enrolment, or does not respond.
    #[error("cannot enrol: {0}")]
    Enrolment(#[from] EnrolmentError),
    /// The folder belongs to another realm than the enrolment token.
    #[error("{}: the node trusts another realm than that of the token: choose another folder", path.display())]
    OtherRealm {
        /// Path of the realm's certificates.
        path: PathBuf,
    },
    /// The node has started with a damaged file, and cannot take the repaired one while it runs.
    #[error("the files are repaired, but the running node cannot take them: restart the node")]
    RestartRequired,
    /// Key, certificate and trust settings do not match.
    #[error(transparent)]
    Incomplete(#[from] IncompleteCredentials),
    /// A certificate cannot be made.
    #[error(transparent)]
    Issue(#[from] IssueError),
    /// The system gives no randomness.
    #[error(transparent)]
    NoEntropy(#[from] NoEntropy),
}

/// Lock against other processes on this machine that run as the same node.
#[derive(Debug)]
#[doc(hidden)]
pub struct Lock {
    files: Vec<File>,
}

impl Drop for Lock {
    /// Closing the files is not enough: a child process shares them, with their locks, until its `exec`.
    fn drop(&mut self) {
        for file in &self.files {
            drop(file.unlock());
        }
    }
}

/// Realm that exists only in this process, and that no other node knows.
///
/// ```no_run
/// # use macula_workload::Node;
/// # use macula_workload::identity::EphemeralRealm;
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let realm = EphemeralRealm::new()?;
/// let one = Node::builder().credentials(realm.issue()?).start().await?;
/// let two = Node::builder().credentials(realm.issue()?).start().await?;
/// one.mesh().add_address(two.id(), two.mesh().listening());
/// one.mesh().connect(two.id()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct EphemeralRealm {
    authority: Authority,
    valid: Validity,
}

impl EphemeralRealm {
    /// Generates a realm.
    ///
    /// # Errors
    ///
    /// [`Error::Issue`] if the system gives no randomness.
    pub fn new() -> Result<Self, Error> {
        let valid = Validity::from_now(TokioClock.since_epoch(), EPHEMERAL_VALIDITY);
        Ok(Self { authority: Authority::generate("ephemeral", valid)?, valid })
    }

    /// Returns credentials for a new node of the realm.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn issue(&self) -> Result<Credentials, Error> {
        self.issue_with_roles(&[])
    }

    /// Returns credentials for a new node to which the realm gives these roles: each 1 to 64
    /// letters, digits or `- _ .`.
    ///
    /// # Errors
    ///
    /// Also [`Error::Issue`] if a role is not valid.
    pub fn issue_with_roles(&self, roles: &[&str]) -> Result<Credentials, Error> {
        self.issue_to(Keypair::generate()?, None, roles)
    }

    /// Returns credentials for a new node with roles, and with the name that `{name}` in [access rules](crate::access)
    /// stands for: 1 to 64 letters, digits, `-` or `_`.
    ///
    /// # Errors
    ///
    /// Also [`Error::Issue`] if the name or a role is not valid.
    pub fn issue_named(&self, name: &str, roles: &[&str]) -> Result<Credentials, Error> {
        self.issue_to(Keypair::generate()?, Some(name), roles)
    }

    fn issue_to(
        &self,
        key: Keypair,
        name: Option<&str>,
        roles: &[&str],
    ) -> Result<Credentials, Error> {
        let subject = NodeSubject {
            node: key.node_id(),
            name: name.map(str::to_owned),
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        };
        let certificate = self.authority.issue_for(&subject, self.valid)?;
        let authorities = vec![self.authority.certificate().clone()];
        let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
        let identity = KeyAndChain { key, chain: vec![certificate] };
        Ok(credentials(&identity, trust, Enforcement::Enforce)?)
    }
}

/// Generates a key and a realm that no other node knows. A node with them is isolated, and safe.
///
/// # Errors
///
/// [`Error::NoEntropy`] if the system gives no randomness.
pub fn ephemeral() -> Result<Credentials, Error> {
    EphemeralRealm::new()?.issue()
}

/// Returns the pin of a key, by which [`pinned`] and `tls.pins` identify a node.
///
/// # Errors
///
/// [`Error::Issue`] if the system gives no randomness.
pub fn pin_of(key: &Keypair) -> Result<SpkiPin, Error> {
    let pin = self_signed_certificate(key)?.spki_sha256();
    Ok(pin.map_err(IssueError::from)?)
}

/// Returns credentials with a self-signed certificate. The node trusts only peers with one of these
/// pins.
///
/// # Errors
///
/// [`Error::Incomplete`] without any pins; [`Error::Issue`] if the system gives no randomness.
pub fn pinned(key: Keypair, pins: impl IntoIterator<Item = SpkiPin>) -> Result<Credentials, Error> {
    let chain = vec![self_signed_certificate(&key)?];
    let trust = Trust::Pin { pins: pins.into_iter().collect(), realm: None };
    Ok(credentials(&KeyAndChain { key, chain }, trust, Enforcement::Enforce)?)
}

fn self_signed_certificate(key: &Keypair) -> Result<Certificate, Error> {
    Ok(self_signed(key, Validity::from_now(TokioClock.since_epoch(), EPHEMERAL_VALIDITY))?)
}

fn credentials(
    identity: &KeyAndChain,
    trust: Trust,
    enforcement: Enforcement,
) -> Result<Credentials, IncompleteCredentials> {
    Credentials::new(identity, trust, enforcement, || TokioClock.since_epoch())
}

#[doc(hidden)]
impl Tls {
    /// Reads the node's identity and its trust in peers from their files.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub fn credentials(&self) -> Result<Credentials, Error> {
        if self.directory.is_none() && self.trust == TrustMode::Realm {
            return ephemeral();
        }

        let identity = match &self.directory {
            Some(folder) => read_identity(folder)?,
            None => {
                let key = Keypair::generate()?;
                KeyAndChain { chain: vec![self_signed_certificate(&key)?], key }
            }
        };
        Ok(credentials(&identity, self.read_trust()?, self.enforcement)?)
    }

    /// Reloads the files into credentials that are in use.
    ///
    /// # Errors
    ///
    /// [`Error`]; the credentials in use are unchanged.
    pub fn reload(&self, credentials: &Credentials) -> Result<(), Error> {
        if let Some(folder) = &self.directory {
            let identity = read_identity(folder)?;
            credentials.replace(&identity, self.read_trust()?, self.enforcement)?;
        } else if self.trust != TrustMode::Realm {
            self.reload_trust(credentials)?;
        }
        Ok(())
    }

    /// Reloads all files but those of the node's own key and certificate.
    pub(crate) fn reload_trust(&self, credentials: &Credentials) -> Result<(), Error> {
        Ok(credentials.set_trust(self.read_trust()?, self.enforcement)?)
    }

    /// Returns the content of the file of the node's certificate, if that can be read.
    pub(crate) fn certificate_text(&self) -> Option<String> {
        read_public(&self.directory.as_ref()?.join(NODE_CERTIFICATE)).ok()
    }

    /// Keeps other processes on this machine from running as the directory's node, while the lock
    /// exists. Two nodes with the same id close each other's connections.
    ///
    /// # Errors
    ///
    /// [`Error::InUse`].
    pub fn lock(&self) -> Result<Option<Lock>, Error> {
        let Some(folder) = &self.directory else { return Ok(None) };

        let mut locked = Lock { files: Vec::new() };
        let mut refused = None;
        // A mandatory lock would keep even this node from reading its key.
        let key = HAS_ADVISORY_LOCKS.then_some((NODE_KEY, false));
        for (name, is_lock_file) in [(NODE_LOCK, true)].into_iter().chain(key) {
            let path = folder.join(name);
            let mut options = File::options();
            options.read(true).write(is_lock_file).create(is_lock_file).truncate(false);
            let file = create_file(&options, &path, PRIVATE_MODE).map_err(TryLockError::Error);
            match file.and_then(|file| file.try_lock().map(|()| file)) {
                Ok(file) => locked.files.push(file),
                Err(TryLockError::WouldBlock) => return Err(Error::InUse { path }),
                Err(TryLockError::Error(error)) => refused = Some((path, error)),
            }
        }

        if locked.files.is_empty()
            && let Some((path, error)) = refused
        {
            tracing::warn!(
                path = %path.display(), %error,
                "cannot lock the node's identity: make sure that no other process runs as this node"
            );
        }
        Ok(Some(locked))
    }

    /// Returns the name in the realm's first certificate, if there is a realm.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub fn realm_name(&self) -> Result<Option<String>, Error> {
        let Some(folder) = &self.directory else { return Ok(None) };
        let path = folder.join(REALM_CERTIFICATES);
        if path.symlink_metadata().is_err() {
            return Ok(None);
        }
        let first = certificates(&path)?.into_iter().next();
        let fields = first.map(|certificate| certificate.parse()).transpose();
        let fields = fields.map_err(|source| Error::Malformed { path, source })?;
        Ok(fields.map(|fields| fields.common_name))
    }

    /// Returns the files that [`reload`](Self::reload) may read.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let names = [NODE_KEY, NODE_CERTIFICATE, REALM_CERTIFICATES, REVOKED];
        let files = self.directory.iter().flat_map(|folder| names.map(|name| folder.join(name)));
        files.chain(self.join_token_file.clone()).collect()
    }

    /// Returns the file that makes this node an issuer, if it exists.
    pub(crate) fn issuer_file(&self) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(ISSUER_CERTIFICATE))
    }

    /// Reads the certificate that makes this node an issuer, if it has one.
    pub(crate) fn read_issuer(&self) -> Result<Option<Certificate>, Error> {
        match self.issuer_file().filter(|path| path.symlink_metadata().is_ok()) {
            Some(path) => Ok(certificates(&path)?.into_iter().next()),
            None => Ok(None),
        }
    }

    fn read_trust(&self) -> Result<Trust, Error> {
        Ok(match self.trust {
            TrustMode::Realm => Trust::Realm(self.realm()?),
            TrustMode::Pin => {
                let realm = self.pin_and_realm.then(|| self.realm()).transpose()?;
                Trust::Pin { pins: self.pins.clone(), realm }
            }
            TrustMode::NodeId => Trust::NodeId { allow: self.allow.clone(), token: self.token()? },
        })
    }

    fn realm(&self) -> Result<RealmAuthorities, Error> {
        let folder = self.directory.clone().unwrap_or_default();
        let authorities = certificates(&folder.join(REALM_CERTIFICATES))?;

        let path = folder.join(REVOKED);
        // A dangling link does not count as a missing file.
        let revocation_lists = if path.symlink_metadata().is_ok() {
            let text = read_public(&path)?;
            crl_from_pem(&text).map_err(|source| Error::Malformed { path, source })?
        } else {
            Vec::new()
        };
        Ok(RealmAuthorities { authorities, revocation_lists })
    }

    fn token(&self) -> Result<Option<JoinToken>, Error> {
        let Some(path) = &self.join_token_file else { return Ok(None) };
        // The setting may have the token itself in place of a path.
        let text = read_secret(path).map_err(|error| match error {
            FileError::Io { what, source, .. } => {
                FileError::Io { path: "tls.join_token_file".into(), what, source }
            }
            other => other,
        })?;

        // Nodes up to release 0.2.0 with the same file expect its mark in the proof.
        let mark = if has_utf8_mark(path) { BYTE_ORDER_MARK } else { "" };
        let token = JoinToken::new([mark, text.trim()].concat());
        let token = token.map_err(|source| Error::JoinToken { path: path.clone(), source })?;
        Ok(Some(token.revealed(self.reveal_join_token)))
    }
}

/// Returns the identity that the node of a folder presents.
fn read_identity(folder: &Path) -> Result<KeyAndChain, Error> {
    let key = read_key(&folder.join(NODE_KEY))?;
    let chain = certificates(&folder.join(NODE_CERTIFICATE))?;
    Ok(KeyAndChain { key, chain })
}

pub(crate) fn certificates(path: &Path) -> Result<Vec<Certificate>, Error> {
    let text = read_public(path)?;
    Certificate::read_pem_bundle(&text)
        .map_err(|source| Error::Malformed { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests;
