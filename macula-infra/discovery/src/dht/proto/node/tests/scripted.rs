//! Harness for a node with scripted peers.

use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::settings::{DAY, HOUR};
use macula_core::sim::Address;
use macula_infra_transport::contact::Contact;

use super::super::harness::{COMMAND_TIMEOUT, address_of, contact, keypair, realm};
use super::super::{
    Command, CommandId, Config, DhtMode, DhtQueryError, DhtQueryResult, Input, Kademlia, Output,
    Quorum, RecordRole,
};
use super::provider;
use crate::dht::proto::density::Estimator;
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::proto::records::RecordCondition;
use crate::dht::proto::requests::{DhtOutboundFailure, RequestId};
use crate::dht::proto::time::ClockReading;
use crate::dht::provider::{DhtProviderRecord, SignedProviderEnvelope};
use crate::dht::record::{Record, SignedRecordEnvelope};
use crate::dht::validation::{RecordPolicy, space};
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};

pub(super) const OWN: Address = Address(0);
pub(super) const PEER: Address = Address(1);
pub(super) const OTHER: Address = Address(2);
pub(super) const EPOCH: Duration = Duration::from_secs(1_700_000_000);

pub(super) const KEPT: OpResult = OpResult::Kept { already: false };
pub(super) const NO_NODES: OpResult = OpResult::Nodes { contacts: Vec::new() };
pub(super) const BUSY: OpResult =
    OpResult::Refused(DhtRejectReason::Busy { retry_in: Duration::ZERO });

pub(super) fn record(name: &str) -> Record {
    Record {
        realm: realm(),
        space: space::ANY.to_owned(),
        name: name.into(),
        author: contact(OWN).node,
        sequence: 1,
        expires_at: EPOCH + HOUR,
        value: "v1".into(),
    }
}

pub(super) fn signed(name: &str) -> SignedRecordEnvelope {
    record(name).sign(keypair(OWN)).unwrap()
}

/// Returns the record "a" with a sequence number.
pub(super) fn version(sequence: u64) -> SignedRecordEnvelope {
    Record { sequence, ..record("a") }.sign(keypair(OWN)).unwrap()
}

/// Returns a provider that is valid for an hour.
pub(super) fn issue(by: Address, name: &str, issued_at: Duration) -> SignedProviderEnvelope {
    let (name, expires_at) = (name.into(), issued_at + HOUR);
    DhtProviderRecord { name, issued_at, expires_at, ..provider(by) }.sign(keypair(by)).unwrap()
}

pub(super) fn store_provider(by: Address, name: &str) -> KademliaRpc {
    KademliaRpc::Provide { provider: issue(by, name, EPOCH) }
}

pub(super) fn put(name: &str) -> Command {
    Command::Put { record: signed(name), condition: RecordCondition::Any, quorum: Quorum::Majority }
}

pub(super) fn provide(name: &str) -> Command {
    let provider = DhtProviderRecord { name: name.into(), ..provider(OWN) };
    Command::Provide { provider, ttl: DAY, quorum: Quorum::One }
}

pub(super) struct ScriptedNode {
    pub(super) dht: Kademlia,
    pub(super) at: ClockReading,
    commands: u64,
    pub(super) outputs: Vec<Output>,
    pub(super) answers: Vec<Result<DhtQueryResult, DhtQueryError>>,
    pub(super) offences: Vec<DhtPenaltyReason>,
    pub(super) refusals: Vec<(Address, RecordRole, DhtRejectReason)>,
}

impl ScriptedNode {
    pub(super) fn new() -> Self {
        Self::with(|_| {})
    }

    pub(super) fn with(change: impl FnOnce(&mut Config)) -> Self {
        let mut config = Config::default();
        change(&mut config);
        let mut node = Self::alone(config);
        node.input(Input::Restarted(contact(PEER)));
        node.respond(&OpResult::Pong);
        node
    }

    /// Returns an idle node that knows the peers 1 to `peers`, and has no estimate of the population.
    /// Each operation gets a request of its own.
    pub(super) fn among(peers: u32, change: fn(&mut Config)) -> Self {
        let mut config = Config::default();
        config.requests.window = 64;
        change(&mut config);
        let mut node = Self::alone(config);
        (1..=peers).for_each(|peer| node.input(Input::Connected(contact(Address(peer)))));
        node.wait(Duration::ZERO);
        node.route();
        node.dht.estimator = Estimator::default();
        node
    }

    fn alone(config: Config) -> Self {
        let mut rules = RecordPolicy::new(realm());
        rules.limits.provider_ttl_max = DAY;
        let at = ClockReading { now: TokioClock.now(), since_epoch: EPOCH };
        let (rules, entropy) = (Arc::new(rules), SeededRng::from_seed(1));
        let dht = Kademlia::new(at, contact(OWN), DhtMode::Server, rules, config, entropy);
        let (commands, outputs, answers, offences, refusals) = <_>::default();
        Self { dht, at, commands, outputs, answers, offences, refusals }
    }

    pub(super) fn input(&mut self, input: Input) {
        self.dht.handle(self.at.now, input);
        self.collect();
    }

    pub(super) fn wait(&mut self, time: Duration) {
        self.at = ClockReading { now: self.at.now + time, since_epoch: self.at.since_epoch + time };
        self.dht.handle_timeout(self.at.now);
        self.collect();
    }

    fn collect(&mut self) {
        while let Some(output) = self.dht.poll_output() {
            match output {
                Output::Sign { key, provider } => {
                    let provider = provider.sign(keypair(OWN)).unwrap();
                    self.dht.handle(self.at.now, Input::Signed { key, provider });
                }
                Output::Done { result: answer, .. } => self.answers.push(answer),
                Output::Misbehaved { offence, .. } => self.offences.push(offence),
                Output::Refused { peer, side, refusal } => {
                    self.refusals.push((address_of(peer), side, refusal));
                }
                other => self.outputs.push(other),
            }
        }
    }

    pub(super) fn command(&mut self, command: Command) {
        self.command_within(command, COMMAND_TIMEOUT);
    }

    pub(super) fn command_within(&mut self, command: Command, within: Duration) {
        self.commands += 1;
        self.input(Input::Command {
            id: CommandId(self.commands),
            command,
            deadline: self.at.now + within,
        });
    }

    /// Puts a record into the store, without a check of its signature.
    pub(super) fn store(&mut self, record: &SignedRecordEnvelope) {
        let record = record.revalidate(EPOCH, None, &self.dht.rules).unwrap();
        let _outcome = self.dht.records.put(self.at, &record, RecordCondition::Any);
    }

    /// Responds to all requests. Returns the operations that got `result`: all but pings and node lookups.
    pub(super) fn respond(&mut self, result: &OpResult) -> Vec<KademliaRpc> {
        let mut asked = Vec::new();
        while let Some(output) = self.outputs.pop() {
            let Output::Send { id, to, ops } = output else { continue };
            let results = ops.into_iter().map(|op| match op {
                KademliaRpc::Ping => OpResult::Pong,
                KademliaRpc::FindNode { .. } => OpResult::Nodes { contacts: Vec::new() },
                op => {
                    asked.push(op);
                    result.clone()
                }
            });
            self.input(Input::Reply { from: to.node, id, results: Some(results.collect()) });
        }
        asked
    }

    /// Responds to pings and node lookups only. Returns their number.
    pub(super) fn route(&mut self) -> usize {
        let routing = |output: &Output| match output {
            Output::Send { id, to, ops } => match ops[..] {
                [KademliaRpc::Ping] => Some((to.node, *id, OpResult::Pong)),
                [KademliaRpc::FindNode { .. }] => Some((to.node, *id, NO_NODES)),
                _ => None,
            },
            _ => None,
        };
        let mut count = 0;
        while let Some(at) = self.outputs.iter().position(|output| routing(output).is_some()) {
            let (from, id, result) = routing(&self.outputs.remove(at)).unwrap();
            self.input(Input::Reply { from, id, results: Some(vec![result]) });
            count += 1;
        }
        count
    }

    /// Returns the operations that wait for a response, in the order of their peers.
    pub(super) fn pending(&self) -> Vec<(Address, KademliaRpc)> {
        let mut pending = Vec::new();
        for output in &self.outputs {
            let Output::Send { to, ops, .. } = output else { continue };
            pending.extend(ops.iter().map(|op| (address_of(to.node), op.clone())));
        }
        pending.sort_by_key(|(peer, _)| *peer);
        pending
    }

    /// Responds to the oldest request to a peer.
    pub(super) fn reply(&mut self, peer: Address, result: OpResult) {
        let id = self.take_request(peer);
        self.input(Input::Reply { from: contact(peer).node, id, results: Some(vec![result]) });
    }

    /// Fails the oldest request to a peer.
    pub(super) fn fail(&mut self, peer: Address) {
        let id = self.take_request(peer);
        self.input(Input::Undelivered { id, fault: DhtOutboundFailure::Unreachable });
    }

    fn take_request(&mut self, peer: Address) -> RequestId {
        let request = self.outputs.iter().enumerate().find_map(|(at, output)| match output {
            Output::Send { id, to, .. } if address_of(to.node) == peer => Some((at, *id)),
            _ => None,
        });
        let (at, id) = request.expect("no request to the peer is pending");
        self.outputs.remove(at);
        id
    }

    /// Returns the result of an operation that `PEER` requests.
    pub(super) fn serve(&mut self, op: KademliaRpc) -> OpResult {
        self.serve_as(false, op)
    }

    pub(super) fn serve_as(&mut self, is_foreign: bool, op: KademliaRpc) -> OpResult {
        let from = Contact::new(contact(PEER).node, []);
        self.input(Input::Request { from, is_foreign, id: 1, ops: Some(vec![op]) });
        let Some(Output::Reply { mut reply, .. }) = self.outputs.pop() else { panic!("no reply") };
        reply.results.remove(0)
    }

    /// Returns true if the node stores a record or provider again within this time.
    pub(super) fn republishes_within(&mut self, time: Duration) -> bool {
        self.wait(time);
        !self.respond(&KEPT).is_empty()
    }
}
