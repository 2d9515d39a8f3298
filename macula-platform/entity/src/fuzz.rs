//! Private parsers for the fuzz targets. Each function decodes its input, and encodes the result again.

use macula_core::wire::{encode, from_body};

use crate::rows;
use crate::wire::{REPLY_LIMITS, REQUEST_LIMITS, Request, Response};

/// Recodes a request to a host, such as a batch of calls.
pub fn request(data: &[u8]) -> Option<Vec<u8>> {
    let request: Request = from_body(data, &REQUEST_LIMITS).ok()?;
    encode(&request).ok().map(Vec::from)
}

/// Recodes the response of a host.
pub fn response(data: &[u8]) -> Option<Vec<u8>> {
    let response: Response = from_body(data, &REPLY_LIMITS).ok()?;
    encode(&response).ok().map(Vec::from)
}

/// Recodes the key of a due time or of a message.
pub fn row_key(key: &str) -> Option<String> {
    if let Some((address, due_ms)) = rows::parse_due(key) {
        return Some(rows::due(&address, due_ms));
    }

    let receiver = rows::parse_message(key)?;
    let sender = rows::parse_sender(key)?;
    Some(rows::message(&receiver, rows::parse_stamp(key)?, &sender))
}
