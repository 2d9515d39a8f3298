//! Random inputs, nonsense among them, against a model of what the actor and the network do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use proptest::prelude::*;

use super::super::{
    AcquireId, AttemptId, CloseReason, ConnId, DialAttempt, DialTarget, Input, Output, Policy,
    ProtectReason,
};
use super::{PoolDefect, address, begin, failed, nodes};
use crate::pool::{AddressBook, Config};

#[derive(Debug, Clone)]
enum Op {
    Want(u8),
    Single(u8),
    Learned(u8, u16),
    Forget(u64),
    Protect(u8, bool),
    Dialed(usize, u64),
    /// Another node answers a dial.
    Foreign(usize, u8, u64),
    Failed(usize),
    Accepted(u8, u64),
    Closed(usize, bool),
    TakeUp(usize, bool),
    Leaving(usize),
    Wait(u64),
    Nonsense(u64),
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        6 => (0..6_u8).prop_map(Op::Want),
        2 => (0..6_u8).prop_map(Op::Single),
        1 => (0..6_u8, 1..12_u16).prop_map(|(peer, port)| Op::Learned(peer, port)),
        1 => (0..60_u64).prop_map(Op::Forget),
        1 => (0..6_u8, any::<bool>()).prop_map(|(peer, on)| Op::Protect(peer, on)),
        5 => (any::<usize>(), 0..3_u64).prop_map(|(at, incarnation)| Op::Dialed(at, incarnation)),
        1 => (any::<usize>(), 0..6_u8, 0..3_u64)
            .prop_map(|(at, peer, incarnation)| Op::Foreign(at, peer, incarnation)),
        2 => any::<usize>().prop_map(Op::Failed),
        4 => (0..6_u8, 0..3_u64).prop_map(|(peer, incarnation)| Op::Accepted(peer, incarnation)),
        3 => (any::<usize>(), any::<bool>()).prop_map(|(at, clean)| Op::Closed(at, clean)),
        4 => (any::<usize>(), any::<bool>()).prop_map(|(at, on)| Op::TakeUp(at, on)),
        1 => any::<usize>().prop_map(Op::Leaving),
        4 => (0..200_000_u64).prop_map(Op::Wait),
        1 => any::<u64>().prop_map(Op::Nonsense),
    ]
}

struct Held {
    busy: bool,
    last_used: Instant,
}

/// Environment of the policy, which checks its guarantees.
struct Model {
    policy: Policy,
    now: Instant,
    peers: Vec<NodeId>,
    conns: BTreeMap<ConnId, Held>,
    dials: BTreeMap<AttemptId, (NodeId, SocketAddr)>,
    aborted: Vec<(AttemptId, NodeId)>,
    open: BTreeSet<AcquireId>,
    numbers: u64,
}

impl Model {
    fn new(bug: Option<PoolDefect>) -> Self {
        let config = Config {
            live_high: 3,
            live_low: 2,
            dials_max: 3,
            peers_max: 16,
            lifetime: Duration::from_secs(300),
            ..Config::default()
        };
        let all = nodes(8);
        let mut policy =
            Policy::new(all[3], config, AddressBook::default(), SeededRng::from_seed(7));
        policy.config.bug = bug;
        let peers = all.into_iter().filter(|node| *node != policy.local).collect();
        Self {
            policy,
            now: begin(),
            peers,
            conns: BTreeMap::new(),
            dials: BTreeMap::new(),
            aborted: Vec::new(),
            open: BTreeSet::new(),
            numbers: 0,
        }
    }

    fn next(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn held(&mut self) -> ConnId {
        let conn = ConnId(self.next());
        self.conns.insert(conn, Held { busy: false, last_used: self.now });
        conn
    }

    fn nth_conn(&self, at: usize) -> Option<ConnId> {
        self.conns.keys().nth(at % self.conns.len().max(1)).copied()
    }

    fn input(&mut self, op: Op) -> Option<Input> {
        Some(match op {
            Op::Want(peer) => {
                let request = AcquireId(self.next());
                self.open.insert(request);
                let addresses: Vec<_> =
                    (0..u16::from(peer) % 4).map(|port| address(port + 1)).collect();
                let add = if peer % 3 == 0 { AddressBook::add_hint } else { AddressBook::add_seed };
                let peer = self.peers[usize::from(peer)];
                add(&self.policy.book, peer, &addresses);
                Input::Acquire { request, peer }
            }
            Op::Single(peer) => {
                let (number, target) =
                    (self.next(), DialTarget::Udp(self.peers[usize::from(peer)]));
                let address = address(100 + u16::try_from(number).unwrap());
                self.open.insert(AcquireId(number));
                Input::Dial(DialAttempt { address, target, request: Some(AcquireId(number)) })
            }
            Op::Learned(peer, port) => {
                let peer = self.peers[usize::from(peer)];
                self.policy.book.add_hint(peer, &[address(port)]);
                Input::Learned { peer }
            }
            Op::Forget(request) => {
                self.open.remove(&AcquireId(request));
                Input::Cancel { request: AcquireId(request) }
            }
            Op::Protect(peer, true) => {
                let peer = self.peers[usize::from(peer)];
                self.policy.book.add(peer, [address(9)]);
                Input::Protect { peer, reason: ProtectReason::Relay }
            }
            Op::Protect(peer, false) => Input::Unprotect {
                peer: self.peers[usize::from(peer)],
                reason: ProtectReason::Relay,
            },
            op => return self.event(&op),
        })
    }

    /// Returns an input that the network or the time causes.
    fn event(&mut self, op: &Op) -> Option<Input> {
        Some(match *op {
            Op::Dialed(at, incarnation) => {
                let late = at % 4 == 0;
                let (attempt, peer) = if late {
                    self.aborted.pop()?
                } else {
                    let attempt = *self.dials.keys().nth(at % self.dials.len().max(1))?;
                    (attempt, self.dials.remove(&attempt)?.0)
                };
                let relayed = at % 3 == 0;
                Input::Dialed {
                    attempt,
                    conn: self.held(),
                    peer,
                    incarnation,
                    relayed,
                    tunnel: None,
                }
            }
            Op::Foreign(at, peer, incarnation) => {
                let attempt = *self.dials.keys().nth(at % self.dials.len().max(1))?;
                self.dials.remove(&attempt);
                let peer = self.peers[usize::from(peer)];
                let relayed = at % 3 == 0;
                Input::Dialed {
                    attempt,
                    conn: self.held(),
                    peer,
                    incarnation,
                    relayed,
                    tunnel: None,
                }
            }
            Op::Failed(at) => {
                let attempt = *self.dials.keys().nth(at % self.dials.len().max(1))?;
                self.dials.remove(&attempt);
                failed(attempt.0)
            }
            Op::Accepted(peer, incarnation) => {
                let peer = self.peers[usize::from(peer)];
                let relayed = incarnation == 2;
                Input::Accepted { peer, conn: self.held(), incarnation, relayed }
            }
            Op::Closed(at, clean) => {
                let conn = self.nth_conn(at)?;
                self.conns.remove(&conn);
                Input::Closed { conn, clean }
            }
            Op::TakeUp(at, busy) => {
                let (conn, now) = (self.nth_conn(at)?, self.now);
                self.conns.insert(conn, Held { busy, last_used: now });
                return None;
            }
            Op::Leaving(at) => Input::Draining { conn: self.nth_conn(at)? },
            Op::Wait(millis) => {
                self.wait(Duration::from_millis(millis));
                return None;
            }
            Op::Nonsense(number) => self.nonsense(number),
            _ => return None,
        })
    }

    /// Returns an input about a connection or an attempt that hardly exists.
    fn nonsense(&self, number: u64) -> Input {
        match number % 5 {
            0 => Input::Closed { conn: ConnId(number), clean: true },
            1 => Input::Retired { conn: ConnId(number) },
            2 => Input::Busy { conn: ConnId(number), last_used: self.now },
            3 => failed(number),
            _ => Input::Draining { conn: ConnId(number) },
        }
    }

    /// Time passes, and the policy is woken whenever it wanted to be.
    fn wait(&mut self, span: Duration) {
        let end = self.now + span;
        for _ in 0..10_000 {
            let Some((at, reason)) = self.policy.poll_timeout().filter(|(at, _)| *at <= end) else {
                self.now = end;
                return;
            };
            if at > self.now {
                // Just before the deadline nothing may happen.
                self.policy.handle_timeout(at - Duration::from_nanos(1));
                assert_eq!(self.policy.poll_output(), None, "{reason} was done too early");
                self.now = at;
            }
            self.policy.handle_timeout(self.now);
            self.answer();
        }
        panic!("the policy wants to be woken again and again at one time");
    }

    fn tell(&mut self, input: Input) {
        self.policy.handle(self.now, input);
        self.answer();
    }

    /// Executes the outputs of the policy, and checks its guarantees.
    fn answer(&mut self) {
        let mut outputs = 0;
        while let Some(output) = self.policy.poll_output() {
            outputs += 1;
            assert!(outputs < 10_000, "outputs without end");
            match output {
                Output::Dial { attempt, target, address } => {
                    let peer = target.peer().unwrap();
                    let twice = self.dials.values().any(|dial| *dial == (peer, address));
                    assert!(!twice, "{address} is dialled twice at one time");
                    assert!(self.dials.len() < 3, "more dials than may be");
                    self.dials.insert(attempt, (peer, address));
                }
                Output::Abort { attempt } => {
                    if let Some((peer, _)) = self.dials.remove(&attempt) {
                        self.aborted.push((attempt, peer));
                    }
                }
                Output::Grant { request, .. } | Output::Deny { request, .. } => {
                    assert!(self.open.remove(&request), "{request:?} is answered twice");
                }
                Output::Use { conn, .. } => assert!(self.conns.contains_key(&conn)),
                Output::Unuse { .. } => {}
                Output::Retire { conn, unused_since } => {
                    let Some(held) = self.conns.get(&conn) else { continue };
                    let input = if held.busy || held.last_used > unused_since {
                        Input::Busy { conn, last_used: held.last_used }
                    } else {
                        Input::Retired { conn }
                    };
                    self.policy.handle(self.now, input);
                }
                Output::Drain { .. } => {}
                Output::Close { conn, reason } => {
                    let busy = self.conns.get(&conn).is_some_and(|held| held.busy);
                    let gives_way = matches!(
                        reason,
                        CloseReason::Idle | CloseReason::Evicted | CloseReason::Lifetime
                    );
                    assert!(!(busy && gives_way), "what is in flight is cut off: {reason:?}");
                    self.conns.remove(&conn);
                    self.policy.handle(self.now, Input::Closed { conn, clean: true });
                }
            }
        }
        let dials = self.policy.peers.values().filter_map(|peer| peer.dial.as_ref());
        for attempt in
            dials.flat_map(|dial| &dial.attempts).filter(|id| !self.policy.queued.contains_key(id))
        {
            assert!(self.dials.contains_key(attempt), "{attempt:?} is over, and waited for");
        }
        let live = self.policy.live();
        assert!(live <= 3, "{live} are live, at most 3 may be");
        assert!(self.policy.peers.len() <= 16 + 8, "too many peers are remembered");
        assert!(self.policy.requests.len() <= self.open.len(), "a ticket is kept for nothing");
        let due = self.policy.poll_timeout().is_some_and(|(at, _)| at < self.now);
        assert!(!due, "a deadline has passed");
    }

    /// Ends all faults. Each waiting caller gets a response in time.
    fn end(&mut self) {
        self.wait(Duration::from_secs(120));
        let dials: Vec<AttemptId> = self.dials.keys().copied().collect();
        for attempt in dials {
            self.dials.remove(&attempt);
            self.tell(failed(attempt.0));
        }
        for _ in 0..50 {
            self.wait(Duration::from_secs(1));
            let dials: Vec<AttemptId> = self.dials.keys().copied().collect();
            for attempt in dials {
                self.dials.remove(&attempt);
                self.tell(failed(attempt.0));
            }
        }
        assert!(self.open.is_empty(), "{:?} were never answered", self.open);
    }
}

fn play(ops: Vec<Op>, bug: Option<PoolDefect>) {
    let mut model = Model::new(bug);
    for op in ops {
        if let Some(input) = model.input(op) {
            model.tell(input);
        }
    }
    model.end();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn pool_invariants_hold_for_random_inputs(ops in prop::collection::vec(op(), 0..120)) {
        play(ops, None);
    }
}

/// Returns true if one of many random runs finds a bug.
fn finds(bug: PoolDefect) -> bool {
    use proptest::strategy::ValueTree as _;
    use proptest::test_runner::TestRunner;
    let mut runner = TestRunner::deterministic();
    (0..512).any(|_| {
        let ops = prop::collection::vec(op(), 0..120).new_tree(&mut runner).unwrap().current();
        std::panic::catch_unwind(|| play(ops, Some(bug))).is_err()
    })
}

#[test]
fn model_detects_second_concurrent_dial() {
    assert!(finds(PoolDefect::NoSingleFlight));
}

#[test]
fn model_detects_eviction_of_busy_connection() {
    assert!(finds(PoolDefect::EvictsTheBusy));
}
