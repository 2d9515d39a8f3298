//! A single node whose time and periodic timers the test controls. Nodes have numbers; the local one is 0.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::sim::Address;
use macula_infra_transport::tls::TrustStatus;

use super::super::GossipBody;
use super::super::swim::Timer;
use super::directed::{message_from, sent, swim, tell, wake};
use super::{Config, Input, Output, Swim, contact, machine, node, place, presence, seen, unsigned};
use crate::membership::DepartureKind;
use crate::membership::update::{NodeRecord, Proof, SignedNodeRecord, Update};

/// Node under test, in incarnation 5. The members are in incarnation 1.
pub(super) struct LocalNode {
    pub(super) swim: Swim,
    pub(super) now: Instant,
}

impl LocalNode {
    /// Creates a [settled](Self::settle) node with the members from 1 to `members`.
    pub(super) fn new(members: u32) -> Self {
        Self::with_config(members, Config::default())
    }

    pub(super) fn with_config(members: u32, config: Config) -> Self {
        let (swim, now) = swim(members, config);
        let mut local = Self { swim, now };
        local.settle();
        local
    }

    /// Creates a node that has not joined.
    pub(super) fn idle(config: Config) -> Self {
        Self {
            swim: machine(Address(0), 5, config, SeededRng::from_seed(1)),
            now: TokioClock.now(),
        }
    }

    /// Drops all timers, outputs and queued updates.
    pub(super) fn settle(&mut self) {
        self.swim.timers.clear_all();
        self.swim.out.clear();
        (self.swim.broadcasts, self.swim.pushed_at) = Default::default();
    }

    /// Declares a member down, and settles.
    pub(super) fn declare_down(&mut self, member: u32) {
        self.swim.remove_member(self.now, id(member), id(0), DepartureKind::Crashed);
        self.settle();
    }

    pub(super) fn input(&mut self, input: Input) -> Vec<Output> {
        tell(&mut self.swim, self.now, input)
    }

    pub(super) fn join(&mut self, seeds: &[u32]) {
        self.input(Input::Join {
            seeds: seeds.iter().map(|seed| contact(Address(*seed))).collect(),
        });
    }

    pub(super) fn receive(&mut self, from: u32, body: GossipBody) -> Vec<Output> {
        self.input(message_from(from, Vec::new(), body))
    }

    pub(super) fn gossip(&mut self, from: u32, updates: Vec<Update>) -> Vec<Output> {
        self.input(message_from(from, updates, GossipBody::Gossip))
    }

    /// Lets time pass, and handles each deadline on time.
    pub(super) fn advance(&mut self, span: Duration) -> Vec<Output> {
        self.now += span;
        let mut outputs = Vec::new();
        while let Some((at, _)) = self.swim.poll_timeout().filter(|(at, _)| *at <= self.now) {
            outputs.extend(wake(&mut self.swim, at));
        }
        outputs
    }

    /// Lets a timer expire now.
    pub(super) fn fire(&mut self, timer: Timer) -> Vec<Output> {
        self.swim.timers.set(timer, self.now);
        wake(&mut self.swim, self.now)
    }

    pub(super) fn due_in(&self, timer: Timer) -> Option<Duration> {
        self.swim.timers.get(timer).map(|at| at - self.now)
    }
}

pub(super) fn id(number: u32) -> NodeId {
    node(Address(number))
}

pub(super) fn alive(number: u32, incarnation: u64, version: u64) -> Update {
    Update::Presence(seen(Address(number), incarnation, version))
}

pub(super) fn update(record: SignedNodeRecord) -> Update {
    Update::Presence(Arc::new(record))
}

pub(super) fn leaving(number: u32) -> Update {
    update(unsigned(NodeRecord { leaving: true, ..presence(Address(number), 1, 1) }))
}

pub(super) fn unproven(number: u32) -> Update {
    update(unsigned(presence(Address(number), 1, 0)).proved_by(Proof::NONE))
}

/// Returns a record with a certificate of `len` bytes.
pub(super) fn certified(record: NodeRecord, len: usize) -> SignedNodeRecord {
    let certificate = Some(Arc::from(vec![vec![1; len]]));
    unsigned(record).proved_by(Proof { trust_status: TrustStatus::Proven, certificate })
}

pub(super) fn bodies(outputs: &[Output], to: u32) -> Vec<GossipBody> {
    sent(outputs, to).iter().map(|message| message.body.clone()).collect()
}

/// Returns the receiver of each message.
pub(super) fn receivers(outputs: &[Output]) -> Vec<u32> {
    let receiver = |output: &Output| match output {
        Output::Send { to, .. } => Some(place(to.node).0),
        _ => None,
    };
    outputs.iter().filter_map(receiver).collect()
}

/// Returns the number of the first ping to a node.
pub(super) fn ping_to(outputs: &[Output], to: u32) -> Option<u64> {
    sent(outputs, to).iter().find_map(|message| match message.body {
        GossipBody::Ping { nonce } => Some(nonce),
        _ => None,
    })
}

pub(super) fn ask_for(number: u32) -> GossipBody {
    GossipBody::Ask { nodes: vec![id(number)] }
}
