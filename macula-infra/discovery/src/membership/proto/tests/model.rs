//! Random inputs, most of them invalid: the state machine maintains its invariants and bounds.

use std::sync::Arc;
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::sim::Address;
use proptest::prelude::*;
use test_needs::needs;

use super::super::super::update::{Accusation, AccusedStatus, MemberRole, RecordVersion, Update};
use super::super::table::bucket;
use super::super::{DigestEntry, GossipBody, Message, ViewPage};
use super::{Config, Input, Output, Swim, contact, machine, ms, node, presence, unsigned};

/// Number of other nodes.
const OTHERS: u32 = 12;

/// Maximum number of outputs for one input here: the pages of a digest, and accompanying messages.
const OUTPUTS_MAX: usize = 256;

fn address() -> impl Strategy<Value = Address> {
    (0..=OTHERS).prop_map(Address)
}

fn stamp() -> impl Strategy<Value = RecordVersion> {
    let version = prop_oneof![9 => 0..4_u64, 1 => Just(u64::MAX)];
    (1..4_u64, version)
        .prop_map(|(incarnation, version)| RecordVersion { life: incarnation, version })
}

fn update() -> impl Strategy<Value = Update> {
    let verdict = prop_oneof![Just(AccusedStatus::Suspect), Just(AccusedStatus::Down)];
    prop_oneof![
        (address(), stamp(), prop::bool::weighted(0.1)).prop_map(|(address, stamp, leaving)| {
            let presence = presence(address, stamp.life, stamp.version);
            Update::Presence(Arc::new(unsigned(super::NodeRecord { leaving, ..presence })))
        }),
        (address(), stamp(), verdict, address()).prop_map(|(of, stamp, verdict, by)| {
            Update::Claim(Accusation { node: node(of), stamp, verdict, by: node(by) })
        }),
    ]
}

fn body() -> impl Strategy<Value = GossipBody> {
    let updates = prop::collection::vec(update(), 0..40);
    let brief = (address(), stamp(), any::<bool>());
    prop_oneof![
        3 => any::<u64>().prop_map(|nonce| GossipBody::Ping { nonce }),
        1 => any::<u64>().prop_map(|nonce| GossipBody::Ack { nonce }),
        1 => any::<u64>().prop_map(|nonce| GossipBody::Nack { nonce }),
        1 => (address(), 0..60_000_u64).prop_map(|(target, wait)| {
            GossipBody::PingReq { nonce: wait, target: node(target), wait: ms(wait) }
        }),
        3 => Just(GossipBody::Gossip),
        2 => prop::collection::vec(any::<u64>(), 63..65).prop_map(|sums| GossipBody::Digest { sums }),
        2 => prop::collection::vec(brief, 0..20).prop_map(|briefs| {
            let line = |(address, stamp, gone)| DigestEntry { node: node(address), stamp, gone };
            let mut entries: Vec<DigestEntry> = briefs.into_iter().map(line).collect();
            entries.sort_unstable_by_key(|brief| brief.node);
            let bucket = entries.first().map_or(0, |brief| bucket(brief.node));
            entries.retain(|brief| super::super::table::bucket(brief.node) == bucket);
            GossipBody::Page(ViewPage { bucket, after: None, upto: None, entries })
        }),
        1 => prop::collection::vec(address(), 0..20).prop_map(|asked| {
            GossipBody::Ask { nodes: asked.into_iter().map(node).collect() }
        }),
        2 => updates.prop_map(|updates| GossipBody::Tell { updates }),
    ]
}

#[derive(Debug, Clone)]
enum Op {
    Message(Address, Vec<Update>, GossipBody),
    /// Correct response of a peer to one of the latest requests.
    Answer(usize),
    Hint(Address, u8),
    Present(u32),
    Wait(u64),
    Leave,
}

fn op() -> impl Strategy<Value = Op> {
    let updates = prop::collection::vec(update(), 0..40);
    prop_oneof![
        8 => (address(), updates, body()).prop_map(|(from, updates, body)| {
            Op::Message(from, updates, body)
        }),
        6 => (0..8_usize).prop_map(Op::Answer),
        2 => (address(), 0..4_u8).prop_map(|(address, kind)| Op::Hint(address, kind)),
        1 => (0..5_u32).prop_map(Op::Present),
        6 => (0..3_000_u64).prop_map(Op::Wait),
        1 => prop::bool::weighted(0.05).prop_map(|leave| if leave { Op::Leave } else { Op::Wait(1) }),
    ]
}

struct Model {
    swim: Swim,
    now: Instant,
    pings: Vec<(Address, u64)>,
}

impl Model {
    fn new() -> Self {
        let config = Config { members_max: 8, departed_max: 4, ..Config::default() };
        let swim = machine(Address(0), 2, config, SeededRng::from_seed(3));
        let mut model = Self { swim, now: TokioClock.now(), pings: Vec::new() };
        model.tell(Input::Join { seeds: vec![contact(Address(1)), contact(Address(0))] });
        model
    }

    fn input(&self, op: Op) -> Option<Input> {
        Some(match op {
            Op::Message(from, updates, body) => {
                Input::Message { from: node(from), message: Message { updates, body } }
            }
            Op::Answer(back) => {
                let (from, nonce) = *self.pings.iter().rev().nth(back)?;
                let message = Message { updates: Vec::new(), body: GossipBody::Ack { nonce } };
                Input::Message { from: node(from), message }
            }
            Op::Hint(address, 0) => Input::Disconnected { node: node(address) },
            Op::Hint(address, 1) => Input::Connected { node: node(address) },
            Op::Hint(address, 2) => {
                let (received_at, round_trip) = (self.now, ms(300));
                Input::Traffic {
                    node: node(address),
                    incarnation: 2,
                    received_at,
                    round_trip,
                    is_relayed: false,
                }
            }
            Op::Hint(address, _) => Input::Undelivered { to: node(address) },
            Op::Present(number) => {
                let addresses = contact(Address(number)).addresses;
                Input::ChangeRecord { addresses, role: MemberRole::Client }
            }
            Op::Leave => Input::Leave,
            Op::Wait(_) => return None,
        })
    }

    fn play(&mut self, op: Op) {
        if let Op::Wait(millis) = op {
            return self.wait(millis);
        }
        if let Some(input) = self.input(op) {
            self.tell(input);
        }
    }

    fn tell(&mut self, input: Input) {
        self.swim.handle(self.now, input);
        self.look();
    }

    /// Time passes, and the machine is woken whenever it wanted to be.
    fn wait(&mut self, millis: u64) {
        let end = self.now + ms(millis);
        for _ in 0..10_000 {
            let due = self.swim.poll_timeout().filter(|(at, _)| *at <= end);
            let Some((at, _)) = due else {
                self.now = end;
                return;
            };
            self.now = at.max(self.now);
            self.swim.handle_timeout(self.now);
            self.look();
            let passed = self.swim.poll_timeout().is_some_and(|(at, _)| at < self.now);
            assert!(!passed, "a deadline has passed");
        }
        panic!("the machine wants to be woken again and again at one time");
    }

    /// Takes the outputs, and holds the machine to its bounds.
    fn look(&mut self) {
        let outputs: Vec<Output> = std::iter::from_fn(|| self.swim.poll_output()).collect();
        assert!(outputs.len() <= OUTPUTS_MAX, "{} outputs", outputs.len());
        for output in outputs {
            let Output::Send { to, message } = output else { continue };
            assert!(message.updates.len() <= super::super::UPDATES_MAX);
            assert_ne!(to.node, self.swim.local.node(), "it speaks to itself");
            if let GossipBody::Ping { nonce } = message.body {
                self.pings.push((super::place(to.node), nonce));
            }
        }
        let swim = &self.swim;
        assert!(swim.members.len() <= 8 && swim.departed.len() <= 4);
        assert!(swim.stats().broadcasts <= 8 + 4 + 1, "{:?}", swim.stats());
        assert!(swim.probes.len() == swim.probed.len() && swim.indirect_pings.len() <= 256);
        for (node, member) in &swim.members {
            assert_ne!(*node, swim.local.node(), "a member of itself");
            assert!(swim.departed.get(node).is_none(), "there and gone");
            let suspect = member.state.status == super::super::super::update::MemberStatus::Suspect;
            assert_eq!(suspect, member.suspicion.is_some());
            let timer = super::super::swim::Timer::Suspicion(*node);
            let ends = swim.timers.get(timer).is_some() || swim.is_leaving();
            assert!(!suspect || ends, "a suspicion without an end");
            assert!(suspect || swim.timers.get(timer).is_none(), "the end of no suspicion");
        }
        assert_eq!(*swim.checksums.all(), self.recount(), "the sums have lost count");
    }

    fn recount(&self) -> [u64; super::super::BUCKETS] {
        let mut sums = super::super::table::ViewChecksums::default();
        sums.toggle(self.swim.local.node(), self.swim.local.stamp());
        for (node, member) in &self.swim.members {
            sums.toggle(*node, member.state.seen.stamp());
        }
        *sums.all()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[needs(slow_tier)]
    #[test]
    fn swim_invariants_hold_for_random_inputs(ops in prop::collection::vec(op(), 0..80)) {
        let mut model = Model::new();
        for op in ops {
            model.play(op);
        }
        model.wait(60_000);
    }
}
