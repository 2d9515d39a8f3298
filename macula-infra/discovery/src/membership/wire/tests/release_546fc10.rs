//! Nodes of release 546fc10 read messages with certificates, and this release reads theirs.
//!
//! The types are those with which that release decodes messages. The snapshot has the frames that it
//! sends, recorded there and unchanged since.

use std::net::SocketAddr;

use data_encoding::HEXLOWER;
use macula_core::features::FeatureSet;
use macula_core::identity::{Envelope, NodeId};
use macula_core::wire::{Limits, from_body};
use serde::Deserialize;

use super::super::super::update::{Accusation, MemberRole};
use super::super::{CONTEXT, MESSAGE_LEN_MAX, RELEASE, decode, seal};
use super::{certified, encode, key, messages, presence};

/// Frames of release 546fc10, one for each kind of message.
const RECORDED: &str = include_str!(
    "../snapshots/macula_infra_discovery__membership__wire__tests__membership_message_encodings_are_stable.snap"
);

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum WireUpdate {
    Presence(Envelope),
    Claim(Accusation),
}

#[derive(Debug, PartialEq, Deserialize)]
struct WireBrief {
    node: NodeId,
    life: u64,
    version: u64,
    gone: bool,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum WireBody {
    Ping { nonce: u64 },
    Ack { nonce: u64 },
    PingReq { nonce: u64, target: NodeId, wait_ms: u32 },
    Nack { nonce: u64 },
    Gossip,
    Digest { sums: Vec<u64> },
    Page { bucket: u8, after: Option<NodeId>, upto: Option<NodeId>, entries: Vec<WireBrief> },
    Ask { nodes: Vec<NodeId> },
    Tell { updates: Vec<WireUpdate> },
}

#[derive(Debug, PartialEq, Deserialize)]
struct WireMessage {
    #[serde(default)]
    updates: Vec<WireUpdate>,
    body: WireBody,
}

#[derive(Debug, PartialEq, Deserialize)]
struct WireRecord {
    life: u64,
    version: u64,
    role: MemberRole,
    leaving: bool,
    addresses: Vec<SocketAddr>,
}

/// Returns the recorded frames, in the order of [`messages`].
fn recorded() -> Vec<Vec<u8>> {
    let frame = |line: &str| HEXLOWER.decode(line.split_once(' ')?.1.as_bytes()).ok();
    RECORDED.lines().filter_map(frame).collect()
}

#[test]
fn recorded_frames_are_decoded() {
    assert_eq!(recorded().len(), messages().len());
    for (frame, message) in recorded().iter().zip(messages()) {
        assert_eq!(decode(frame, &Limits::default(), |_| None).unwrap(), message);
    }
}

#[test]
fn certificates_are_a_last_field_that_release_ignores() {
    // That release decodes messages within these limits.
    let limits = Limits::for_body(MESSAGE_LEN_MAX);
    for (frame, message) in recorded().iter().zip(messages()) {
        let bytes = encode(&certified(&message), MESSAGE_LEN_MAX).unwrap();
        // The first byte has the number of fields.
        assert_eq!(bytes[0], frame[0] + 1, "{message:?}");
        assert!(bytes[1..].starts_with(&frame[1..]), "{message:?}");
        assert!(bytes.len() > frame.len() + 450);
        let read: WireMessage = from_body(&bytes, &limits).unwrap();
        assert_eq!(read, from_body(frame, &limits).unwrap());
    }
}

#[test]
fn version_of_macula_is_a_field_that_release_ignores() {
    let read = |release: Option<&str>| {
        let release = release.map(|version| (version, FeatureSet::ALL));
        let envelope = seal(&presence(1), &key(1), None, release);
        let limits = Limits { frame_len_max: 512, ..Limits::default() };
        from_body::<WireRecord>(envelope.verify(CONTEXT).unwrap(), &limits).unwrap()
    };
    assert_eq!(read(Some(RELEASE)), read(None));
}
