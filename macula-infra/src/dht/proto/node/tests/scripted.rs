//! One node, whose only peer is played by the test.

use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::settings::{DAY, HOUR};
use macula_core::sim::Address;

use super::super::{
    Command, CommandId, Config, DhtMode, DhtQueryError, DhtQueryResult, Input, Kademlia, Output,
};
use super::mesh::{WITHIN, contact, keypair, realm};
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::proto::records::RecordCondition;
use crate::dht::proto::time::ClockReading;
use crate::dht::record::{Record, SignedRecordEnvelope};
use crate::dht::validation::{RecordPolicy, space};
use crate::dht::wire::{KademliaRpc, OpResult};

pub(super) const OWN: Address = Address(0);
pub(super) const PEER: Address = Address(1);
pub(super) const EPOCH: Duration = Duration::from_secs(1_700_000_000);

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

pub(super) struct ScriptedNode {
    pub(super) dht: Kademlia,
    pub(super) at: ClockReading,
    commands: u64,
    pub(super) outputs: Vec<Output>,
    pub(super) answers: Vec<Result<DhtQueryResult, DhtQueryError>>,
    pub(super) offences: Vec<DhtPenaltyReason>,
}

impl ScriptedNode {
    pub(super) fn new() -> Self {
        Self::with(|_| {})
    }

    pub(super) fn with(change: impl FnOnce(&mut Config)) -> Self {
        let (mut config, mut rules) = (Config::default(), RecordPolicy::new(realm()));
        change(&mut config);
        rules.limits.provider_ttl_max = DAY;
        let at = ClockReading { now: TokioClock.now(), since_epoch: EPOCH };
        let (rules, entropy) = (Arc::new(rules), SeededRng::from_seed(1));
        let dht = Kademlia::new(at, contact(OWN), DhtMode::Server, rules, config, entropy);
        let (commands, outputs, answers, offences) = <_>::default();
        let mut node = Self { dht, at, commands, outputs, answers, offences };
        node.tell(Input::Begun(contact(PEER)));
        node.respond(&OpResult::Pong);
        node
    }

    pub(super) fn tell(&mut self, input: Input) {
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
                Output::Done { answer, .. } => self.answers.push(answer),
                Output::Misbehaved { offence, .. } => self.offences.push(offence),
                other => self.outputs.push(other),
            }
        }
    }

    pub(super) fn command(&mut self, command: Command) {
        self.commands += 1;
        self.tell(Input::Command {
            id: CommandId(self.commands),
            command,
            deadline: self.at.now + WITHIN,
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
            self.tell(Input::Reply { from: to.node, id, results: Some(results.collect()) });
        }
        asked
    }
}
