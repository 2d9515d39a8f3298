//! Journal: the writes of a turn that do not fit into one commit, packed into a few large rows of its entity.
//!
//! The journal is stored first. Then the commit of the turn marks it as valid, which makes all its writes take effect at once.
//! No turn starts until the host has moved the writes to their rows, so no read needs to look into a journal.

use bytes::Bytes;
use macula_core::wire::{self, BodyError};

use super::own::{RowWrite, RowWrites};
use super::record::encode;
use crate::limits::REQUEST_LEN_MAX;

/// Prefix of the journal among the entity's own rows.
pub(crate) const PREFIX: &str = "journal/";

/// Returns the rows of the journal for some writes.
pub(crate) fn pack(writes: RowWrites) -> Vec<RowWrite> {
    let write_len = |(key, value): &RowWrite| key.len() + value.as_ref().map_or(0, Bytes::len);
    let mut writes = writes.into_iter().peekable();

    let mut rows = Vec::new();
    while let Some(first) = writes.next() {
        let mut len = write_len(&first);
        let mut chunk = vec![first];
        while let Some(next) = writes.next_if(|next| len + write_len(next) <= REQUEST_LEN_MAX) {
            len += write_len(&next);
            chunk.push(next);
        }
        rows.push((format!("{PREFIX}{}", rows.len()), Some(encode(&chunk))));
    }
    rows
}

/// Returns the writes in a row of a journal. All writes have different keys, so their order does not matter.
pub(crate) fn unpack(row: &[u8]) -> Result<Vec<RowWrite>, BodyError> {
    wire::decode(row)
}
