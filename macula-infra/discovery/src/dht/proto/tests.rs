//! The routing parts alone: directed scenarios, random inputs, and a simulated mesh of them.

mod density;
mod lookup;
mod mesh;
mod table;
mod usage;

use std::net::SocketAddr;
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_infra_transport::contact::Contact;

use super::peer::KeyedContact;

fn begin() -> Instant {
    TokioClock.now()
}

/// A node id of a number: the first curve point that its stream of random bytes gives.
fn node(number: u64) -> NodeId {
    crate::dht::simulated::node_id(&mut SeededRng::from_seed(number))
}

/// Peers, each in a network of its own.
fn peers(count: u32) -> Vec<KeyedContact> {
    (1..=count).map(|number| peer(number, number << 8 | 1)).collect()
}

fn peer(number: u32, ip: u32) -> KeyedContact {
    let address = SocketAddr::from((ip.to_be_bytes(), 4_433));
    KeyedContact::new(Contact::new(node(number.into()), [address]))
}
