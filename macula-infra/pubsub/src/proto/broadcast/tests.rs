//! Fixtures for the components of a broadcast. Node 0 is the publisher.

mod message;
mod receiver;
mod sender;

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::topic::Topic;

use super::super::api::Output;
use super::super::event_run::EventRun;
use super::super::ids::{FlowId, SubId};
use super::super::message::InterestKey;
use super::super::subscribers::{SubscriberCapacity, Subscribers, SubscriptionSpec};
use super::message::{PlumtreeMessage, TreeId};
use crate::message::{Event, GapReason, Priority, Qos, Replay};

pub(super) const SUB: SubId = SubId(1);

/// Event of a subscription.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReadEvent {
    /// Sequence number of a message.
    Message(u64),
    /// First and last sequence number of a gap.
    Gap(u64, u64, GapReason),
}

/// Returns the key of a node. Ids ascend with the numbers.
pub(super) fn key(number: usize) -> &'static Keypair {
    static KEYS: LazyLock<Vec<Keypair>> = LazyLock::new(|| {
        let mut keys: Vec<_> = (0..70).map(|seed| Keypair::from_seed([seed; 32])).collect();
        keys.sort_by_key(Keypair::node_id);
        keys
    });
    &KEYS[number]
}

pub(super) fn node(number: usize) -> NodeId {
    key(number).node_id()
}

pub(super) fn number_of(id: NodeId) -> usize {
    (0..70).find(|number| node(*number) == id).unwrap()
}

pub(super) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(super) fn topic() -> Topic {
    "feed".parse().unwrap()
}

pub(super) fn flow(qos: Qos) -> FlowId {
    FlowId::of(Priority::Normal, qos)
}

pub(super) fn tree_id(qos: Qos) -> TreeId {
    TreeId::new(node(0), 80, flow(qos))
}

/// Returns the content of a message: the publisher's sequence number, and `len` bytes.
pub(super) fn content(sequence: u64, len: usize) -> Bytes {
    let mut bytes = vec![0; 8 + len];
    bytes[..8].copy_from_slice(&sequence.to_be_bytes());
    bytes.into()
}

/// Returns a message of the at-least-once tree without a proof.
pub(super) fn unsigned(sequence: u64, left_ms: Option<u64>, payload: Bytes) -> PlumtreeMessage {
    let origin = tree_id(Qos::AtLeastOnce).origin();
    PlumtreeMessage::Gossip { origin, sequence, left_ms, payload, proof: Bytes::new() }
}

/// Returns one at-least-once subscription with capacity for some messages.
pub(super) fn subscription(messages: usize) -> Subscribers {
    let capacity = SubscriberCapacity { messages, bytes: 1 << 20 };
    let spec = SubscriptionSpec {
        interest: InterestKey { pattern: "feed".parse().unwrap(), group: None },
        qos: Qos::AtLeastOnce,
        replay: Replay::default(),
        since: None,
        capacity,
        free: capacity,
        replayed: BTreeMap::new(),
        gaps: Vec::new(),
    };
    let mut subscribers = Subscribers::default();
    subscribers.add(SUB, spec);
    subscribers
}

/// Reads the queued events, which frees their capacity.
pub(super) fn read(subscribers: &mut Subscribers) -> Vec<ReadEvent> {
    let mut read = Vec::new();
    while let Some(output) = subscribers.poll_output() {
        let Output::Deliver { events, .. } = output else { continue };
        for event in events.into_iter().flat_map(EventRun::into_events) {
            subscribers.on_consumed(SUB, SubscriberCapacity::of(&event));
            read.push(match event {
                Event::Message(message) => ReadEvent::Message(message.sequence),
                Event::Gap(gap) => ReadEvent::Gap(gap.from, gap.to, gap.why),
                Event::Refused { publisher } => panic!("refused by {publisher}"),
            });
        }
    }
    read
}
