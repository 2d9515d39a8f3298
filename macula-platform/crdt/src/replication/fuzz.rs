//! Private parsers for the fuzz targets. Each function decodes its input, and encodes the result again.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::replica::ReplicaId;

use super::anti_entropy::riblt::{Sketch, SymbolDecoder};
use super::buffer::SeqSet;
use super::fragments::{Fragments, split};
use super::gc::epoch::{GcGeneration, GcRound, GroupAncestry};
use super::members::BucketMemberTable;
use super::message::{CrdtHeader, KeyStates, Message, SymbolRange};
use crate::bucket::KeyDelta;
use crate::config::Config;
use crate::service;
use crate::state::Kinds;

/// Length of a frame, in bytes: small, so that short inputs have several fragments.
const FRAME_LEN: usize = 64;

/// Maximum length of a message in fragments, in bytes.
const MESSAGE_LEN_MAX: usize = 1_024;

/// Recodes a message between replicas, and decodes the differences in its symbols.
pub fn message(data: &[u8]) -> Option<Vec<u8>> {
    let (header, message) = Message::decode(&Kinds::default(), &Config::default(), data).ok()?;
    let encoded = message.encode(header);

    if let Message::Symbols { symbols, .. } = message {
        SymbolDecoder::new(Sketch::of(0..4)).take(&symbols.symbols);
    }
    Some(encoded)
}

/// Recodes the name of a bucket, and the first message in the frames that follow it.
pub fn frames(data: &[u8]) -> Option<Vec<u8>> {
    let request = Bytes::copy_from_slice(data);
    let (bucket, frames) = service::parse_request(&request)?;

    let mut fragments = Fragments::default();
    let message = frames.chunks(FRAME_LEN).find_map(|frame| {
        fragments.take(&frames.slice_ref(frame), FRAME_LEN, MESSAGE_LEN_MAX).ok().flatten()
    })?;
    Some(frames_of(bucket, &message))
}

/// Returns the input of [`frames`] that has a message.
pub fn frames_of(bucket: &str, message: &[u8]) -> Vec<u8> {
    service::request(bucket, &split(message, FRAME_LEN).concat()).into()
}

/// Returns inputs of [`message`] about a change, with the different types of fields.
pub fn messages_of(change: &KeyDelta) -> Vec<Vec<u8>> {
    let key = || Arc::clone(&change.key);
    let context = || change.delta.context.clone();
    let states = || KeyStates { key: key(), states: vec![change.delta.state.clone()] };
    let symbols =
        SymbolRange { from: 0, keys: 4, symbols: Sketch::of(1..5).symbols(0..6).to_vec() };
    let live = vec![ReplicaId { node: 1, incarnation: 2 }];
    let ancestry = GroupAncestry::default();

    let messages = [
        Message::Members { table: BucketMemberTable::default() },
        Message::Push { changes: vec![Arc::new(change.clone())], numbers: SeqSet(context()) },
        Message::Symbols { session: 1, symbols },
        Message::Offer { session: 1, common: 2, ids: vec![3, 4] },
        Message::Paged { session: 1, after: Some(key()), slots: vec![states()], last: true },
        Message::Report { round: 1, members: 2, context: context(), live },
        Message::Resync { gc_round: GcRound::default(), known: Some(context()), ancestry },
        Message::Read { read: 1, key: key(), digests: vec![change.delta.state.digest()] },
        Message::ReadResult { read: 1, other: Some((states(), context())) },
    ];
    let header = CrdtHeader { epoch: GcGeneration::default(), start: 1, lineage: 2 };
    messages.iter().map(|message| message.encode(header)).collect()
}
