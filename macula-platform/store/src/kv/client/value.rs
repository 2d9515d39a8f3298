//! Encoding of typed values, as MessagePack with the names of their fields.

use bytes::Bytes;
use macula_core::wire::{decode, encode_lossless};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::Error;
use crate::kv::command::KeyValue;

impl KeyValue {
    /// Decodes a value that a map has stored.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        // Values of any depth are legal, and their length has a limit.
        decode(&self.value)
            .map_err(|reason| Error::Decode { revision: self.modified, why: reason.to_string() })
    }
}

/// Encodes a value as a map does, for a transaction.
///
/// If the value replaces a `stored` one, the fields of that value that `T` does not know stay.
///
/// # Errors
///
/// [`Error::Encode`], also if `T` could not read the value back.
pub fn encode_value<T: Serialize + DeserializeOwned>(
    value: &T,
    stored: Option<&[u8]>,
) -> Result<Bytes, Error> {
    encode_lossless(value, stored).map_err(Error::encode)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::encode_value;

    #[test]
    fn encode_error_states_the_reason_once() {
        let before_epoch = SystemTime::UNIX_EPOCH - Duration::from_secs(1);
        let error = encode_value(&before_epoch, None).unwrap_err().to_string();
        assert_eq!(error, "the value cannot be encoded: SystemTime must be later than UNIX_EPOCH");
    }
}
