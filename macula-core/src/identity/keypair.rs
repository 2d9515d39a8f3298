//! A node's key.

use std::fmt::Debug;
use std::sync::Arc;

use data_encoding::BASE64;
use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;
use ed25519_dalek::pkcs8::{DecodePrivateKey as _, EncodePrivateKey as _, KeypairBytes};
use ed25519_dalek::{Signer as _, SigningKey};
use zeroize::Zeroizing;

use super::hash::derive_key;
use super::node_id::{NodeId, Signature};

/// The label of a key in PEM (RFC 7468, section 10).
const KEY_LABEL: &str = "PRIVATE KEY";

/// The label of an encrypted key in PEM (RFC 7468, section 11).
pub(super) const ENCRYPTED_LABEL: &str = "ENCRYPTED PRIVATE KEY";

/// Error if the operating system returns no random bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the operating system returned no random bytes: {0}")]
pub struct NoEntropy(pub(super) String);

/// Error for an invalid private key. Its message reveals nothing of the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidKey {
    /// Text that is not PKCS#8 in PEM, or key of another algorithm than Ed25519.
    #[error("not an Ed25519 private key in PKCS#8 PEM (RFC 8410)")]
    Form,
    /// Key whose public half cannot be an identity.
    #[error("the public key is not a valid node id")]
    Weak,
    /// Encrypted key that is read without a passphrase.
    #[error(
        "the key is encrypted, which only the key of a realm may be: decrypt it with `openssl pkey`"
    )]
    Encrypted,
    /// Wrong passphrase, or damaged key.
    #[error("wrong passphrase, or the key is damaged")]
    Passphrase,
    /// Encryption that is not supported, or costs too much.
    #[error(
        "unsupported encryption: encrypt the key with PBES2, AES-CBC, and scrypt or PBKDF2, for example with `openssl pkcs8 -topk8 -scrypt`"
    )]
    Encryption,
}

/// An Ed25519 key, with which a node signs. Clones share the secret, which is wiped from memory when
/// the last of them is dropped.
///
/// ```
/// # use macula_core::identity::Keypair;
/// let key = Keypair::generate()?;
/// let signature = key.sign(b"hello");
/// assert!(key.node_id().verify(b"hello", &signature).is_ok());
/// # Ok::<(), macula_core::identity::NoEntropy>(())
/// ```
#[derive(Clone, derive_more::Debug)]
#[debug("Keypair({:?})", self.node_id())]
pub struct Keypair(Arc<SigningKey>);

impl Keypair {
    /// Generates a key from the system's randomness.
    ///
    /// # Errors
    ///
    /// [`NoEntropy`] if the system has none.
    pub fn generate() -> Result<Self, NoEntropy> {
        let mut seed = Zeroizing::new([0_u8; 32]);
        getrandom::fill(&mut *seed).map_err(|error| NoEntropy(error.to_string()))?;
        Ok(Self(Arc::new(SigningKey::from_bytes(&seed))))
    }

    /// Derives the key from a seed, which is as secret as the key.
    #[must_use]
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let seed = Zeroizing::new(seed);
        Self(Arc::new(SigningKey::from_bytes(&seed)))
    }

    /// Returns the id of the node that owns the key.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        NodeId::of(&self.0.verifying_key())
    }

    /// Signs a message (RFC 8032).
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> Signature {
        Signature(self.0.sign(message).to_bytes())
    }

    /// Derives a secret from the key, another one for each purpose. The secret is wiped from memory
    /// when it is dropped.
    #[must_use]
    pub fn derive_secret(&self, purpose: &str) -> Zeroizing<[u8; 32]> {
        derive_key(purpose, self.0.as_bytes())
    }

    /// Returns the key as PKCS#8 (RFC 8410), without its public half.
    #[must_use]
    pub fn to_pkcs8_der(&self) -> Zeroizing<Vec<u8>> {
        // An Ed25519 key always has this form.
        self.bytes().to_pkcs8_der().map(|der| der.to_bytes()).unwrap_or_default()
    }

    /// Returns the key in PEM (RFC 7468).
    #[must_use]
    pub fn to_pem(&self) -> Zeroizing<String> {
        self.bytes().to_pkcs8_pem(LineEnding::LF).unwrap_or_default()
    }

    fn bytes(&self) -> KeypairBytes {
        KeypairBytes { secret_key: self.0.to_bytes(), public_key: None }
    }

    /// Reads a key in PEM.
    ///
    /// # Errors
    ///
    /// [`InvalidKey`].
    pub fn from_pem(text: &str) -> Result<Self, InvalidKey> {
        match pem_section(text, KEY_LABEL) {
            Some(der) => Self::from_pkcs8_der(&der).ok_or(InvalidKey::Form)?,
            None if pem_section(text, ENCRYPTED_LABEL).is_some() => Err(InvalidKey::Encrypted),
            None => Err(InvalidKey::Form),
        }
    }

    /// Reads a key in PKCS#8. Returns `None` if the bytes are no Ed25519 key.
    pub(super) fn from_pkcs8_der(der: &[u8]) -> Option<Result<Self, InvalidKey>> {
        let key = SigningKey::from_pkcs8_der(der).ok()?;
        let is_weak = key.verifying_key().is_weak();
        Some(if is_weak { Err(InvalidKey::Weak) } else { Ok(Self(Arc::new(key))) })
    }
}

/// Decodes the first section of a PEM text (RFC 7468) with this label. Blanks and text around the
/// section have no effect. All copies of the contents are wiped.
pub(super) fn pem_section(text: &str, label: &str) -> Option<Zeroizing<Vec<u8>>> {
    let (_, rest) = text.split_once(&format!("-----BEGIN {label}-----"))?;
    let (body, _) = rest.split_once(&format!("-----END {label}-----"))?;

    let mut base64 = Zeroizing::new(Vec::with_capacity(body.len()));
    base64.extend(body.bytes().filter(|byte| !byte.is_ascii_whitespace()));
    let mut contents = Zeroizing::new(vec![0; BASE64.decode_len(base64.len()).ok()?]);
    let len = BASE64.decode_mut(&base64, &mut contents).ok()?;
    contents.truncate(len);
    Some(contents)
}
