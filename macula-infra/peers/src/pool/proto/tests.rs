//! The policy alone: directed scenarios, random inputs, and several of them in a faulty world.

mod addresses;
mod attempts;
mod capacity;
mod changes;
mod directed;
mod lifecycle;
mod model;
mod shares;
mod world;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_infra_transport::DialError;

use super::super::{AddressBook, Config};
use super::{AttemptId, Input, Output, Policy, PoolDefect};

/// Node ids in ascending order.
fn nodes(count: u8) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> =
        (1..=count).map(|seed| Keypair::from_seed([seed; 32]).node_id()).collect();
    nodes.sort_unstable();
    nodes
}

fn address(number: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], number))
}

fn begin() -> Instant {
    TokioClock.now()
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A policy without chance in its waits, of the smallest of the nodes.
fn policy(config: Config) -> Policy {
    let config = Config { jitter: 0.0, ..config };
    Policy::new(nodes(8)[0], config, AddressBook::default(), SeededRng::from_seed(1))
}

/// Input, with the addresses that the book has for its peer from then on.
#[derive(Debug, Clone)]
struct Step {
    input: Input,
    addresses: Vec<SocketAddr>,
    is_unverified: bool,
}

impl From<Input> for Step {
    fn from(input: Input) -> Self {
        input.at(Vec::new())
    }
}

impl Input {
    fn at(self, addresses: Vec<SocketAddr>) -> Step {
        Step { input: self, addresses, is_unverified: false }
    }
}

impl Step {
    fn unverified(self, is_unverified: bool) -> Self {
        Self { is_unverified, ..self }
    }

    fn apply(self, policy: &mut Policy, now: Instant) {
        if let Input::Acquire { peer, .. } | Input::Protect { peer, .. } | Input::Learned { peer } =
            self.input
            && !self.addresses.is_empty()
        {
            // An entry is removed by the second sweep after its last use.
            for _ in 0..2 {
                policy.book.retain(&|other| other != peer);
            }
            let add =
                if self.is_unverified { AddressBook::add_hint } else { AddressBook::add_seed };
            add(&policy.book, peer, &self.addresses);
        }
        policy.handle(now, self.input);
    }
}

fn failed(attempt: u64) -> Input {
    Input::DialFailed { attempt: AttemptId(attempt), error: DialError::Down }
}

fn tell(policy: &mut Policy, now: Instant, step: impl Into<Step>) -> Vec<Output> {
    step.into().apply(policy, now);
    std::iter::from_fn(|| policy.poll_output()).collect()
}

fn wake(policy: &mut Policy, now: Instant) -> Vec<Output> {
    policy.handle_timeout(now);
    std::iter::from_fn(|| policy.poll_output()).collect()
}
