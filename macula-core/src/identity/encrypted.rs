//! Keys that are encrypted with a passphrase: PKCS#8 (RFC 5958) with PBES2 (RFC 8018).
//!
//! New files use scrypt (RFC 7914) and AES-256-CBC. Files with PBKDF2, as OpenSSL writes them by
//! default, are read too.

use pkcs8::pkcs5::pbes2::{Kdf, Parameters};
use pkcs8::pkcs5::scrypt;
use pkcs8::spki::der::pem::LineEnding;
use pkcs8::{EncryptedPrivateKeyInfoRef, PrivateKeyInfoRef};
use zeroize::Zeroizing;

use super::keypair::{ENCRYPTED_LABEL, InvalidKey, Keypair, NoEntropy, pem_section};

/// Minimum length of the passphrase of a new file, in bytes.
pub const PASSPHRASE_LEN_MIN: usize = 12;

/// Cost of scrypt: 2^14 blocks of 1 KiB, five times. Among the settings that OWASP's Password Storage
/// Cheat Sheet lists as equally strong, this one stays below the memory limit of OpenSSL (32 MiB).
const SCRYPT_LOG_N: u8 = 14;
const SCRYPT_R: u32 = 8;
const SCRYPT_P: u32 = 5;

/// Maximum amount of memory that scrypt may fill for a key that is read, in bytes.
const SCRYPT_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// Maximum number of iterations of PBKDF2 for a key that is read.
const PBKDF2_ITERATIONS_MAX: u32 = 10_000_000;

/// Error from encrypting a key. Nothing was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncryptKeyError {
    /// Passphrase that can be guessed.
    #[error("the passphrase has {len} bytes, and must have at least {PASSPHRASE_LEN_MIN}")]
    ShortPassphrase {
        /// Length of the passphrase, in bytes.
        len: usize,
    },
    /// No randomness for the salt.
    #[error(transparent)]
    NoEntropy(#[from] NoEntropy),
    /// Error of the cryptographic library.
    #[error("cannot encrypt the key: {0}")]
    Library(String),
}

impl From<pkcs8::Error> for EncryptKeyError {
    fn from(error: pkcs8::Error) -> Self {
        Self::Library(error.to_string())
    }
}

impl Keypair {
    /// Returns the key in PEM, encrypted with a passphrase.
    ///
    /// # Errors
    ///
    /// [`EncryptKeyError`].
    pub fn to_encrypted_pem(&self, passphrase: &str) -> Result<Zeroizing<String>, EncryptKeyError> {
        let len = passphrase.len();
        if len < PASSPHRASE_LEN_MIN {
            return Err(EncryptKeyError::ShortPassphrase { len });
        }

        let mut salt = [0_u8; 16];
        let mut iv = [0_u8; 16];
        for random in [&mut salt, &mut iv] {
            getrandom::fill(random).map_err(|error| NoEntropy(error.to_string()))?;
        }
        let cost = scrypt::Params::new(SCRYPT_LOG_N, SCRYPT_R, SCRYPT_P)
            .map_err(|error| EncryptKeyError::Library(error.to_string()))?;
        let scheme =
            Parameters::generate_scrypt_aes256cbc(cost, &salt, iv).map_err(pkcs8::Error::from)?;

        let der = self.to_pkcs8_der();
        let key = PrivateKeyInfoRef::try_from(der.as_slice())?;
        let encrypted = key.encrypt_with_params(scheme, passphrase)?;
        Ok(encrypted.to_pem(ENCRYPTED_LABEL, LineEnding::LF).map_err(pkcs8::Error::from)?)
    }

    /// Reads an encrypted key in PEM.
    ///
    /// # Errors
    ///
    /// [`InvalidKey::Passphrase`] if the passphrase is wrong, or another [`InvalidKey`].
    pub fn from_encrypted_pem(text: &str, passphrase: &str) -> Result<Self, InvalidKey> {
        let der = pem_section(text, ENCRYPTED_LABEL).ok_or(InvalidKey::Form)?;
        let encrypted = EncryptedPrivateKeyInfoRef::try_from(der.as_slice())
            .ok()
            .filter(is_affordable)
            .ok_or(InvalidKey::Encryption)?;
        let key = encrypted.decrypt(passphrase).map_err(|_wrong| InvalidKey::Passphrase)?;
        // A wrong passphrase can also give bytes without a meaning.
        Self::from_pkcs8_der(key.as_bytes()).ok_or(InvalidKey::Passphrase)?
    }
}

/// Returns true if a PEM text has an encrypted key.
#[must_use]
pub fn is_encrypted(text: &str) -> bool {
    Keypair::from_pem(text).is_err_and(|error| error == InvalidKey::Encrypted)
}

/// Returns true if the decryption of a key is supported, and its cost is within the limits.
fn is_affordable(key: &EncryptedPrivateKeyInfoRef<'_>) -> bool {
    match key.encryption_algorithm.pbes2().map(|scheme| &scheme.kdf) {
        Some(Kdf::Scrypt(cost)) => {
            let blocks = cost.cost_parameter.saturating_mul(cost.block_size.into());
            let bytes = blocks.saturating_mul(128).saturating_mul(cost.parallelization.into());
            bytes <= SCRYPT_BYTES_MAX
        }
        Some(Kdf::Pbkdf2(cost)) => cost.iteration_count <= PBKDF2_ITERATIONS_MAX,
        Some(_) | None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::{ENCRYPTED_LABEL, EncryptKeyError, is_encrypted, pem_section};
    use crate::identity::{InvalidKey, Keypair};

    const PASSPHRASE: &str = "correct horse battery";

    /// Written by `openssl pkcs8 -topk8 -v2 aes-256-cbc`, which derives the key with PBKDF2.
    const BY_OPENSSL: &str = "-----BEGIN ENCRYPTED PRIVATE KEY-----
MIGbMFcGCSqGSIb3DQEFDTBKMCkGCSqGSIb3DQEFDDAcBAjsctPwFw/o8wICCAAw
DAYIKoZIhvcNAgkFADAdBglghkgBZQMEASoEECvWKhoDoyl74R05lRi4UDwEQFeP
HkkEVFjhLYs/f3eULbVHkqmnRhSgpPr4FbXMX2/yPndnqVMnl9Z9B2dN3mV+hR4P
/CF+JtC36wKqpGze4oM=
-----END ENCRYPTED PRIVATE KEY-----";

    #[test]
    fn encrypted_key_opens_only_with_its_passphrase() {
        let key = Keypair::from_seed([5; 32]);
        let text = key.to_encrypted_pem(PASSPHRASE).unwrap();
        assert!(is_encrypted(&text) && !is_encrypted(&key.to_pem()));
        let der = pem_section(&text, ENCRYPTED_LABEL).unwrap();
        assert!(!der.windows(32).any(|bytes| bytes == [5; 32]), "the seed is in the file");
        let read = Keypair::from_encrypted_pem(&text, PASSPHRASE).unwrap();
        assert_eq!(read.node_id(), key.node_id());
        let wrong = Keypair::from_encrypted_pem(&text, "correct horse battery ");
        assert_eq!(wrong.unwrap_err(), InvalidKey::Passphrase);
        assert_eq!(Keypair::from_pem(&text).unwrap_err(), InvalidKey::Encrypted);
        let short = key.to_encrypted_pem("password").unwrap_err();
        assert_eq!(short, EncryptKeyError::ShortPassphrase { len: 8 });
    }

    #[test]
    fn encrypted_key_of_openssl_opens() {
        let read = Keypair::from_encrypted_pem(BY_OPENSSL, PASSPHRASE).unwrap();
        assert_eq!(read.node_id(), Keypair::from_seed([5; 32]).node_id());
    }

    #[test]
    fn encrypted_key_is_refused_if_decryption_costs_too_much() {
        let text = Keypair::from_seed([5; 32]).to_encrypted_pem(PASSPHRASE).unwrap();
        let mut der = pem_section(&text, ENCRYPTED_LABEL).unwrap().to_vec();
        // The block size and the parallelization of scrypt, as DER integers.
        let at = der.windows(6).position(|bytes| bytes == [2, 1, 8, 2, 1, 5]).unwrap();
        der[at + 2] = 0x7f;
        let text = pem::encode(&pem::Pem::new(ENCRYPTED_LABEL, der));
        assert_eq!(
            Keypair::from_encrypted_pem(&text, PASSPHRASE).unwrap_err(),
            InvalidKey::Encryption
        );
    }

    #[test]
    fn encrypted_key_is_refused_with_pbes1() {
        // The scheme is pbeWithSHA1AndDES-CBC, with a salt of 8 bytes and 2,048 iterations.
        let scheme = "301b06092a864886f70d01050a300e0408010203040506070802020800";
        let hex = format!("3027{scheme}04080000000000000000");
        let der = data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap();
        let text = pem::encode(&pem::Pem::new(ENCRYPTED_LABEL, der));
        assert_eq!(
            Keypair::from_encrypted_pem(&text, PASSPHRASE).unwrap_err(),
            InvalidKey::Encryption
        );
    }
}
