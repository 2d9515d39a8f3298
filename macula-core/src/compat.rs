//! Methods of release 0.1.0 that only its programs call.

use crate::identity::Keypair;
use crate::topic::Pattern;

impl Keypair {
    #[doc(hidden)]
    #[must_use]
    #[deprecated(note = "use `derive_secret`, whose result is wiped from memory")]
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        *self.derive_secret(purpose)
    }
}

impl Pattern {
    /// Returns `true` if the pattern is a single topic.
    #[doc(hidden)]
    pub fn is_exact(&self) -> bool {
        !self.as_str().contains('*')
    }
}

#[cfg(test)]
#[expect(deprecated, reason = "programs of release 0.1.0 call these methods")]
mod tests {
    use super::Keypair;

    #[test]
    fn deprecated_derive_returns_same_secret() {
        let key = Keypair::from_seed([1; 32]);
        assert_eq!(key.derive("cookies"), *key.derive_secret("cookies"));
    }
}
