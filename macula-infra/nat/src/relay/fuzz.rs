//! Private parsers for the fuzz targets. Each function decodes its input, and encodes the result again.

use bytes::Bytes;

use super::wire;

/// Recodes a relayed datagram.
pub fn datagram(data: &[u8]) -> Option<Vec<u8>> {
    let datagram = wire::decode(&Bytes::copy_from_slice(data))?;
    Some(wire::encode(datagram.node, &datagram).into())
}
