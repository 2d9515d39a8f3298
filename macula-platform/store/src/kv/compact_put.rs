//! Short form of a put without a lease, in batches and in shared log entries. Needs the feature `kv-shared-entries`.
//!
//! The bytes are a zero, the fields of the [`SessionHeader`], the length of the key in two bytes, the key, and the value.
//! Numbers are big-endian. Unlike a transaction, this put does not return the earlier value.

use bytes::{Buf as _, BufMut as _, Bytes};

use super::command::{Command, KvSessionRequest, SessionHeader, Txn, TxnOp};
use super::limits::{BATCH_COMMAND_LEN_MAX, KEY_LEN_MAX};
use super::reserved_keys::RESERVED;

/// First byte. The other commands are MessagePack maps.
const MARKER: u8 = 0;
/// Number of bytes before the key.
const HEAD_LEN: usize = 1 + 16 + 3 * 8 + 2;

/// Put whose key and value are slices of its encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CompactPut<'a> {
    pub(super) header: SessionHeader,
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
}

impl<'a> CompactPut<'a> {
    /// Returns true if a put is valid, and may have this form.
    pub(super) fn fits(key: &[u8], value: &[u8]) -> bool {
        (1..=KEY_LEN_MAX).contains(&key.len())
            && HEAD_LEN + key.len() + value.len() <= BATCH_COMMAND_LEN_MAX
            && !key.starts_with(RESERVED.as_bytes())
    }

    /// Decodes a put; `None` for any other command, and for a put that does not [fit](Self::fits).
    pub(super) fn decode(command: &'a [u8]) -> Option<Self> {
        let (head, rest) = command.split_at_checked(HEAD_LEN)?;
        let mut head = head.strip_prefix(&[MARKER])?;
        let header = SessionHeader {
            session: head.get_u128(),
            opened: head.get_u64(),
            serial: head.get_u64(),
            done_below: head.get_u64(),
        };
        let (key, value) = rest.split_at_checked(head.get_u16().into())?;
        Self::fits(key, value).then_some(Self { header, key, value })
    }

    /// Returns the put that a command consists of, if it has no condition and no lease, and [fits](Self::fits).
    pub(super) fn of(header: SessionHeader, command: &'a Command) -> Option<Self> {
        let Command::Txn(Txn { conditions, then, otherwise }) = command else { return None };
        let [TxnOp::Put { key, value, lease: None }] = then.as_slice() else { return None };
        let is_plain = conditions.is_empty() && otherwise.is_empty();
        (is_plain && Self::fits(key, value)).then_some(Self { header, key, value })
    }

    pub(super) fn encode(self) -> Bytes {
        let Self { header: SessionHeader { session, opened, serial, done_below }, key, value } =
            self;
        let mut out = Vec::with_capacity(HEAD_LEN + key.len() + value.len());
        out.put_u8(MARKER);
        out.put_u128(session);
        out.put_u64(opened);
        out.put_u64(serial);
        out.put_u64(done_below);
        out.put_uint(key.len() as u64, 2);
        out.put_slice(key);
        out.put_slice(value);
        out.into()
    }

    /// Returns the same put as a transaction, which all releases know.
    pub(super) fn to_request(self) -> KvSessionRequest {
        let key = Bytes::copy_from_slice(self.key);
        let value = Bytes::copy_from_slice(self.value);
        self.header.with(put_command(key, value))
    }
}

/// Returns the transaction of a put without a lease.
pub(super) fn put_command(key: Bytes, value: Bytes) -> Command {
    let then = vec![TxnOp::Put { key, value, lease: None }];
    Command::Txn(Txn { then, ..Txn::default() })
}
