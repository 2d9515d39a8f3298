//! Bodies of the fuzz targets for the parsers that other nodes reach.
//!
//! The first byte of an input selects a parser. One property holds for all: the parser does not panic, and if it accepts
//! an input, it also accepts the encoding of the result, and reads the same from it.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::path::Path;
use macula_core::topic::{Pattern, Topic};
use macula_core::wire::{Limits, encode, from_body, leb128};
use macula_infra::dht::provider::DhtProviderRecord;
use macula_infra::dht::record::Record;
use macula_infra::dht::signed::SignableContent;
use macula_infra::remote::wire::CallRequest;
use macula_infra::transport::tls;
use macula_infra::{dht, membership, pubsub, relay};
use macula_platform::crdt::codec::{Decoder, Encoder};
use macula_platform::crdt::state::{self, Kinds};
use macula_platform::crdt::traits::Delta;
use macula_platform::crdt::{Session, replication};
use macula_platform::entity::{self, EntityAddress, EntityAddressInternals as _};
use macula_platform::jobs::Cron;
use macula_platform::kv::state::State;
use macula_platform::raft::{self, ReplicatedState as _};

/// Time since the epoch at which records and schedules are read.
const NOW: Duration = Duration::from_secs(1_700_000_000);

/// Parser of a fuzz target.
#[derive(Debug)]
pub struct FuzzedParser {
    /// Name in the corpus and in failures.
    pub name: &'static str,
    /// Decodes an input and encodes the result. Returns `None` if the parser refuses the input.
    pub recode: fn(&[u8]) -> Option<Vec<u8>>,
}

/// Parsers of [`mesh`].
pub const MESH: &[FuzzedParser] = &[
    FuzzedParser { name: "pubsub", recode: pubsub::fuzz::message },
    FuzzedParser { name: "relay", recode: relay::fuzz::datagram },
    FuzzedParser { name: "call", recode: call },
    FuzzedParser { name: "gossip", recode: gossip },
    FuzzedParser { name: "dht_request", recode: dht_request },
    FuzzedParser { name: "dht_reply", recode: dht_reply },
    FuzzedParser { name: "dht_record", recode: dht_content::<Record> },
    FuzzedParser { name: "dht_provider", recode: dht_content::<DhtProviderRecord> },
    FuzzedParser { name: "leb128", recode: leb128_number },
];

/// Parsers of [`platform`].
pub const PLATFORM: &[FuzzedParser] = &[
    FuzzedParser { name: "crdt_delta", recode: crdt_delta },
    FuzzedParser { name: "crdt_message", recode: replication::fuzz::message },
    FuzzedParser { name: "crdt_frames", recode: replication::fuzz::frames },
    FuzzedParser { name: "crdt_session", recode: crdt_session },
    FuzzedParser { name: "kv_log", recode: kv_log },
    FuzzedParser { name: "kv_snapshot", recode: kv_snapshot },
    FuzzedParser { name: "entity_request", recode: entity::fuzz::request },
    FuzzedParser { name: "entity_response", recode: entity::fuzz::response },
    FuzzedParser { name: "raft_command", recode: raft_command },
];

/// Parsers of [`texts`].
pub const TEXTS: &[FuzzedParser] = &[
    FuzzedParser { name: "topic", recode: |data| as_text(data, topic) },
    FuzzedParser { name: "patterns", recode: |data| as_text(data, patterns) },
    FuzzedParser { name: "path", recode: |data| as_text(data, path) },
    FuzzedParser { name: "node_id", recode: |data| as_text(data, node_id) },
    FuzzedParser { name: "dial_name", recode: |data| as_text(data, tls::fuzz::dial_name) },
    FuzzedParser { name: "traceparent", recode: |data| as_text(data, traceparent) },
    FuzzedParser { name: "address", recode: |data| as_text(data, address) },
    FuzzedParser { name: "row_key", recode: |data| as_text(data, entity::fuzz::row_key) },
    FuzzedParser { name: "cron", recode: |data| as_text(data, cron) },
];

/// Checks a message of the infrastructure tier.
pub fn mesh(data: &[u8]) {
    check(MESH, data);
}

/// Checks a message, a log or a snapshot of the platform tier.
pub fn platform(data: &[u8]) {
    check(PLATFORM, data);
}

/// Checks a name, a key or an expression.
pub fn texts(data: &[u8]) {
    check(TEXTS, data);
}

/// Joins log entries or chunks of a snapshot into one input, each after its length.
pub fn join_parts(parts: impl IntoIterator<Item = Bytes>) -> Vec<u8> {
    let mut joined = Vec::new();
    for part in parts {
        leb128::write(u64::try_from(part.len()).unwrap_or(u64::MAX), |byte| joined.push(byte));
        joined.extend_from_slice(&part);
    }
    joined
}

/// Returns the snapshot of a store that has applied a log. Both are [joined](join_parts).
pub fn snapshot_after(log: &[u8]) -> Vec<u8> {
    let mut state = State::default();
    for (index, entry) in (1..).zip(split_parts(log)) {
        state.apply(index, &entry);
    }
    join_parts(state.chunks())
}

/// Decodes the kind, the state and the context of a CRDT.
pub fn decode_delta(data: &[u8]) -> Option<Delta<state::State>> {
    let mut from = Decoder::new(data).ok()?;
    let kind = from.kind().ok()?;
    let state = Kinds::default().decode(&kind, &mut from).ok()?;
    Some(Delta { state, context: from.context().ok()? })
}

fn split_parts(mut data: &[u8]) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let len = usize::try_from(leb128::read(&mut data, leb128::BYTES_MAX)?).ok()?;
        data.split_off(..len.min(data.len())).map(Bytes::copy_from_slice)
    })
}

fn check(parsers: &[FuzzedParser], data: &[u8]) {
    let Some((selector, input)) = data.split_first() else { return };
    let Some(parser) = parsers.get(usize::from(*selector)) else { return };
    let Some(encoded) = (parser.recode)(input) else { return };

    let again = (parser.recode)(&encoded);
    assert_eq!(again, Some(encoded), "{} does not read its own encoding", parser.name);
}

fn call(data: &[u8]) -> Option<Vec<u8>> {
    let request: CallRequest<'_> = from_body(data, &Limits::default()).ok()?;
    Some(encode(&request).expect("cannot encode an accepted call").into())
}

fn gossip(data: &[u8]) -> Option<Vec<u8>> {
    let limits = Limits::default();
    let message = membership::wire::decode(data, &limits, |_node| None).ok()?;
    let encoded = membership::wire::encode(&message, limits.frame_len_max);
    Some(encoded.expect("cannot encode accepted gossip").into())
}

fn dht_request(data: &[u8]) -> Option<Vec<u8>> {
    let request = dht::wire::Request::decode(data).ok()?;
    Some(request.encode().expect("cannot encode an accepted request").into())
}

fn dht_reply(data: &[u8]) -> Option<Vec<u8>> {
    let reply = dht::wire::DhtReply::decode(data).ok()?;
    Some(reply.encode().expect("cannot encode an accepted reply").into())
}

/// Recodes the content of an envelope. A member can sign any content, which a fuzzer cannot.
fn dht_content<T: SignableContent>(data: &[u8]) -> Option<Vec<u8>> {
    static AUTHOR: LazyLock<NodeId> = LazyLock::new(|| Keypair::from_seed([1; 32]).node_id());

    let limits = dht::validation::Limits::default();
    let content = T::decode(*AUTHOR, &Bytes::copy_from_slice(data), &limits).ok()?;
    drop(content.kept_until(NOW, &limits));

    // Names of fields make a content longer than one that was written without them, and the decoder limits the length.
    let encoded = content.encode().expect("cannot encode accepted content");
    let is_oversized = matches!(
        T::decode(*AUTHOR, &encoded, &limits),
        Err(dht::signed::ContentRejected::Oversized(_))
    );
    (!is_oversized).then(|| encoded.into())
}

fn leb128_number(mut data: &[u8]) -> Option<Vec<u8>> {
    let number = leb128::read(&mut data, leb128::BYTES_MAX)?;
    let mut encoded = Vec::new();
    leb128::write(number, |byte| encoded.push(byte));
    Some(encoded)
}

fn crdt_delta(data: &[u8]) -> Option<Vec<u8>> {
    let delta = decode_delta(data)?;
    let mut out = Encoder::default();
    out.kind(&delta.state.kind());
    delta.state.encode(&mut out);
    out.context(&delta.context);
    Some(out.finish())
}

fn crdt_session(data: &[u8]) -> Option<Vec<u8>> {
    Some(Session::from_bytes(data).ok()?.to_bytes())
}

/// Applies a log, whose entries may be shared and have compact puts. The store accepts any log, and must be able to
/// load the state that it leads to.
fn kv_log(data: &[u8]) -> Option<Vec<u8>> {
    let snapshot = snapshot_after(data);
    assert_eq!(kv_snapshot(&snapshot), Some(snapshot), "a stored state is loaded as another one");
    Some(data.to_vec())
}

fn kv_snapshot(data: &[u8]) -> Option<Vec<u8>> {
    let state = State::restore(&mut split_parts(data)).ok()?;
    Some(join_parts(state.chunks()))
}

/// Recodes the one part of Raft's messages whose decoder is not derived.
fn raft_command(data: &[u8]) -> Option<Vec<u8>> {
    let command: raft::types::Command = raft::wire::read(data).ok()?;
    Some(encode(&command).expect("cannot encode an accepted command").into())
}

fn as_text(data: &[u8], recode: fn(&str) -> Option<String>) -> Option<Vec<u8>> {
    recode(std::str::from_utf8(data).ok()?).map(String::into_bytes)
}

fn topic(text: &str) -> Option<String> {
    let topic = Topic::new(text).ok()?;
    assert!(topic.prefixes().all(|prefix| text.starts_with(prefix)), "{topic}: wrong prefix");
    assert!(Pattern::from(topic.clone()).matches(&topic), "{topic} does not match itself");
    Some(topic.to_string())
}

/// Recodes two patterns with a space between them, and compares them as the access rules do.
fn patterns(text: &str) -> Option<String> {
    let (first, second) = text.split_once(' ')?;
    let first = Pattern::new(first).ok()?;
    let second = Pattern::new(second).ok()?;

    let meet = first.meets(second.segments());
    assert_eq!(second.meets(first.segments()), meet, "{text}: only one meets the other");
    assert!(meet || !first.covers(&second), "{text}: covered, but without a common topic");
    Some(format!("{first} {second}"))
}

fn path(text: &str) -> Option<String> {
    // The parser removes one `root/`, and a child may be called `root` too.
    Some(format!("root/{}", Path::parse(text).ok()?))
}

fn node_id(text: &str) -> Option<String> {
    Some(text.parse::<NodeId>().ok()?.to_string())
}

fn traceparent(text: &str) -> Option<String> {
    let trace = macula_infra_calls::trace::id(text)?;
    Some(format!("00-{trace}-0000000000000001-00"))
}

fn address(text: &str) -> Option<String> {
    let address = EntityAddress::try_from(text.to_owned()).ok()?;
    drop(address.access_name());
    drop(address.child_id());
    Some(address.into())
}

/// Reads a time zone, a space and an expression. The owner of a queue gets them encoded, and so unchecked.
fn cron(text: &str) -> Option<String> {
    let (zone, expression) = text.split_once(' ')?;
    let sent = encode(&BTreeMap::from([("expression", expression), ("zone", zone)])).ok()?;
    let cron: Cron = from_body(&sent, &Limits::default()).ok()?;

    let next = cron.next_after(UNIX_EPOCH + NOW).ok()?;
    assert!(next > UNIX_EPOCH + NOW, "{cron}: the next tick is not in the future");
    Some(text.to_owned())
}
