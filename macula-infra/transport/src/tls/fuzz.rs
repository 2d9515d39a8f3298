//! Private parsers for the fuzz targets. Each function decodes its input, and encodes the result again.

use super::name::DialName;

/// Recodes the server name of a handshake.
pub fn dial_name(text: &str) -> Option<String> {
    DialName::decode(text).map(DialName::encode)
}
