//! Serial numbers that name their node.
//!
//! A revocation list has serial numbers, but a node that renews its certificate has several, from several issuers. So each
//! serial number of an issuer begins with a part of the node's id, and Macula compares only that part. The rest is
//! random, which keeps the numbers unique (RFC 5280, section 4.1.2.2).

use super::node_id::NodeId;

/// First byte of such a serial number, which makes the number positive.
const MARK: u8 = 0x4d;

/// Number of bytes from the node's id. To find a key with the same ones takes 2^96 steps.
const ID_LEN: usize = 12;

/// Number of random bytes. With them, the serial number has the 20 bytes that RFC 5280 allows.
const SUFFIX_LEN: usize = 7;

/// Common part of the serial numbers that issuers give to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeSerial([u8; ID_LEN]);

impl NodeSerial {
    /// Returns the common part for a node.
    #[must_use]
    pub fn of(node: NodeId) -> Self {
        Self(node.as_bytes().first_chunk().copied().unwrap_or_default())
    }

    /// Returns the common part of a serial number, or `None` if the number names no node.
    #[must_use]
    pub fn parse(serial: &[u8]) -> Option<Self> {
        let (id, suffix) = serial.strip_prefix(&[MARK])?.split_first_chunk()?;
        (suffix.len() == SUFFIX_LEN).then_some(Self(*id))
    }

    /// Returns a serial number that revokes the node, for a list whose author knows none of its certificates.
    #[must_use]
    pub fn to_serial(self) -> Vec<u8> {
        self.with_suffix([0; SUFFIX_LEN])
    }

    pub(super) fn with_suffix(self, suffix: [u8; SUFFIX_LEN]) -> Vec<u8> {
        [&[MARK][..], &self.0, &suffix].concat()
    }
}
