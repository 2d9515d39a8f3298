//! Private parsers for the fuzz targets. Each function decodes its input, and encodes the result again.

use macula_core::wire::{Limits, MessageKind};

use crate::proto::broadcast::{PlumtreeMessage, SignatureVerifier};
use crate::proto::message::SessionMessage;
use crate::wire;

/// Recodes a message after the byte of its kind, and reads the proof of a broadcast in it.
pub fn message(data: &[u8]) -> Option<Vec<u8>> {
    let (kind, body) = data.split_first()?;
    let message = wire::decode(MessageKind(*kind), body, &Limits::for_body(wire::LEN_MAX)).ok()?;

    if let SessionMessage::TreeMessage { tree, message, .. } = &message
        && let PlumtreeMessage::Gossip { sequence, left_ms, payload, proof, .. } = message
    {
        SignatureVerifier::default().verify(*tree, *sequence, *left_ms, payload, proof);
    }

    // The encoder repeats the target of each message, so its result can exceed the limit of a frame.
    let (kind, body) = wire::encode(&message).ok()?;
    Some([&[kind.0], &*body].concat())
}
