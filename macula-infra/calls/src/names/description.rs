//! Description of a provider in the directory.

use bytes::Bytes;
use macula_core::wire::{Limits, from_body, to_body};
use serde::{Deserialize, Serialize};

/// Maximum length of a provider's description in the directory, in bytes.
const DESCRIPTION_LEN_MAX: usize = 1_024;

/// Description of a provider in the directory. The type only ever gains fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    #[serde(default)]
    pub(crate) idempotent: bool,
    #[serde(default)]
    pub(crate) metadata: Bytes,
}

impl Description {
    /// Encodes the description. Returns `None` if it is too long.
    pub(crate) fn encode(&self) -> Option<Bytes> {
        to_body(self, DESCRIPTION_LEN_MAX).ok()
    }

    /// Decodes the description of a provider. If it cannot be decoded, the provider counts as not
    /// idempotent.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        from_body(bytes, &Limits::for_body(DESCRIPTION_LEN_MAX)).unwrap_or_default()
    }

    /// Returns whether an encoded description is idempotent. Each call asks that of each provider, so the usual
    /// encoding, which begins with that field, is not decoded.
    pub(crate) fn is_idempotent(bytes: &[u8]) -> bool {
        // In MessagePack: a map of two entries, and a key of ten bytes. 0xc3 is `true`.
        match bytes.strip_prefix(b"\x82\xaaidempotent") {
            Some(value) => value.starts_with(b"\xc3"),
            None => !bytes.is_empty() && Self::decode(bytes).idempotent,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Description;
    use bytes::Bytes;
    use data_encoding::HEXLOWER;

    #[test]
    fn provider_description_encoding_is_stable() {
        let said = Description { idempotent: true, metadata: Bytes::from_static(b"eu") };
        let bytes = said.encode().unwrap();
        insta::assert_snapshot!(HEXLOWER.encode(&bytes));
        assert_eq!(Description::decode(&bytes), said);
        for nonsense in [&b""[..], b"\xff", b"hello", &[0xc6; 2000]] {
            assert_eq!(Description::decode(nonsense), Description::default());
        }
    }

    #[test]
    fn idempotence_is_read_from_any_encoding() {
        for idempotent in [false, true] {
            let bytes = Description { idempotent, metadata: "eu".into() }.encode().unwrap();
            assert_eq!(Description::is_idempotent(&bytes), idempotent);
        }
        assert!(Description::is_idempotent(b"\x81\xaaidempotent\xc3"));
        assert!(!Description::is_idempotent(b""));
    }
}
