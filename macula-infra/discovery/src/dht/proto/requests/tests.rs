//! Questions and answers: directed scenarios, and random ones.

mod directed;
mod model;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;

use super::{
    Config, DhtOperationId, DhtOperationOutcome, DhtOutboundFailure, DhtRequestLimit, Misbehaviour,
    Output, RequestId, RequestTracker,
};
use crate::dht::key::KademliaId;
use crate::dht::proto::bug::DhtDefect;
use crate::dht::record::tests::keypair;
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};

fn begin() -> Instant {
    TokioClock.now()
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn node(seed: u8) -> NodeId {
    keypair(seed).node_id()
}

fn contact(node: NodeId) -> Contact {
    Contact::new(node, [SocketAddr::from(([10, 0, 0, 1], 1))])
}

/// An operation with a number in it.
fn op(number: u64) -> KademliaRpc {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    KademliaRpc::FindValue { key: KademliaId::from_bytes(bytes) }
}

/// The answer of an honest peer, with the operation's number in it.
fn answer(op: &KademliaRpc) -> OpResult {
    let KademliaRpc::FindValue { key } = op else { panic!("{op:?} was not asked") };
    let (number, _) = key.as_bytes().split_at(8);
    let stored = u64::from_be_bytes(number.try_into().unwrap());
    OpResult::Refused(DhtRejectReason::Older { stored })
}

fn outputs(requests: &mut RequestTracker) -> Vec<Output> {
    std::iter::from_fn(|| requests.poll_output()).collect()
}
