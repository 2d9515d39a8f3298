//! Keys and values of transactions that are decoded as slices of their message, without an allocation each.
//!
//! serde gives a field no access to the buffer that it is read from, so the thread holds that buffer meanwhile. A slice
//! keeps the whole buffer in memory. So the state copies each key and value that it stores.

use std::borrow::Cow;
use std::cell::RefCell;

use bytes::Bytes;
use serde::{Deserialize as _, Deserializer};

thread_local! {
    static SOURCE: RefCell<Option<Bytes>> = const { RefCell::new(None) };
}

/// Runs a function whose decoded keys and values are slices of `source`, as far as they are read from there.
pub(super) fn within<T>(source: &Bytes, decode: impl FnOnce() -> T) -> T {
    let _outer = OuterSource(SOURCE.replace(Some(source.clone())));
    decode()
}

/// Earlier source of the thread, which is restored when this is dropped, also by a panic.
struct OuterSource(Option<Bytes>);

impl Drop for OuterSource {
    fn drop(&mut self) {
        SOURCE.set(self.0.take());
    }
}

/// Decodes a key or a value, from the same forms as [`Bytes`] does.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    SOURCE.with_borrow(|source| {
        let Some(source) = source else { return Bytes::deserialize(deserializer) };
        let bytes: Cow<'de, [u8]> = serde_bytes::deserialize(deserializer)?;

        let is_part = source.as_ptr_range().contains(&bytes.as_ptr());
        Ok(if is_part { source.slice_ref(&bytes) } else { bytes.into_owned().into() })
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use macula_core::wire::{decode, encode};

    use super::within;
    use crate::kv::command::TxnOp;

    #[test]
    fn key_is_a_slice_only_within_its_source() {
        let [source, other] = [(); 2].map(|()| encode(&TxnOp::Get("key".into())).unwrap());
        let is_slice = |op: TxnOp| source.as_ptr_range().contains(&op.key().as_ptr());

        assert!(is_slice(within(&source, || decode(&source)).unwrap()));
        assert!(!is_slice(within(&other, || decode(&source)).unwrap()));
        assert!(!is_slice(decode(&source).unwrap()));
    }

    /// A client's bytes go into the log unchanged, and voters of earlier releases decode each key as `Bytes`.
    #[test]
    fn key_is_decoded_from_the_forms_that_earlier_releases_accept() {
        let keys: [&[u8]; 9] = [
            b"\xc4\x01k",
            b"\xc4\x00",
            b"\xa1k",
            b"\xa1\xff",
            b"\x91\x6b",
            b"\x91\xcd\x01\x00",
            b"\xc0",
            b"\x07",
            b"\xd4\x01k",
        ];
        for key in keys {
            let source = Bytes::from([b"\x81\xa3get", key].concat());
            let sliced = within(&source, || decode::<TxnOp>(&source)).ok();
            assert_eq!(sliced, decode::<Bytes>(key).ok().map(TxnOp::Get), "{key:?}");
        }
    }
}
