//! BLAKE3 hashes, and keys that derive from a secret.

use zeroize::Zeroizing;

/// Returns the BLAKE3 hash of some bytes.
#[must_use]
pub fn digest(bytes: &[u8]) -> [u8; 32] {
    *blake3::hash(bytes).as_bytes()
}

/// Returns the keyed BLAKE3 hash of some bytes. Without the key, it cannot be told from random
/// bytes.
#[must_use]
pub fn keyed_digest(key: &[u8; 32], bytes: &[u8]) -> [u8; 32] {
    *blake3::keyed_hash(key, bytes).as_bytes()
}

/// Derives a key from a secret with BLAKE3, another one for each purpose. The key is wiped from memory
/// when it is dropped.
#[must_use]
pub fn derive_key(purpose: &str, secret: &[u8]) -> Zeroizing<[u8; 32]> {
    Zeroizing::new(blake3::derive_key(purpose, secret))
}
