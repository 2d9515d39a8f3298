//! Random requests to peers, some of them malicious. Responses reach the right operation, each
//! operation ends exactly once, and none remains after its deadline.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const PEERS: u8 = 3;

#[derive(Debug, Clone)]
enum Step {
    /// Send an operation to a peer, with a timeout in milliseconds.
    Submit(u8, u64),
    /// A request is answered as it should be.
    Answer(prop::sample::Index),
    /// Another peer responds to a request.
    Meddle(prop::sample::Index),
    /// The answer is a result short.
    Short(prop::sample::Index),
    Undelivered(prop::sample::Index),
    Cancel(prop::sample::Index),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let any = any::<prop::sample::Index>;
    prop_oneof![
        8 => (0..PEERS, 1_u64..4000).prop_map(|(peer, within)| Step::Submit(peer, within)),
        5 => any().prop_map(Step::Answer),
        1 => any().prop_map(Step::Meddle),
        1 => any().prop_map(Step::Short),
        1 => any().prop_map(Step::Undelivered),
        1 => any().prop_map(Step::Cancel),
        4 => (1_u64..700).prop_map(Step::Wait),
    ]
}

#[derive(Debug)]
struct Sent {
    id: RequestId,
    peer: NodeId,
    ops: Vec<KademliaRpc>,
    /// True if the request was answered or could not be delivered.
    over: bool,
}

#[derive(Debug)]
struct Asked {
    peer: NodeId,
    deadline: Instant,
    number: u64,
    ended: bool,
}

struct World {
    requests: RequestTracker,
    now: Instant,
    peers: Vec<NodeId>,
    sent: Vec<Sent>,
    asked: BTreeMap<DhtOperationId, Asked>,
    /// Number of violations by peers, and number of reported ones.
    lies: u64,
    blamed: u64,
}

impl World {
    fn new(bug: Option<DhtDefect>) -> Self {
        let late_for = ms(600_000);
        let config = Config {
            window: 2,
            batch_max: 4,
            queue_len_max: 6,
            late_for,
            bug,
            ..Config::default()
        };
        Self {
            requests: RequestTracker::new(config),
            now: begin(),
            peers: (1..=PEERS).map(node).collect(),
            sent: Vec::new(),
            asked: BTreeMap::new(),
            lies: 0,
            blamed: 0,
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Submit(peer, within) => self.submit(usize::from(peer), ms(within)),
            Step::Wait(millis) => self.wait(ms(millis)),
            Step::Answer(index) => self.answer(index, 0, 0),
            Step::Meddle(index) => self.answer(index, 1, 0),
            Step::Short(index) => self.answer(index, 0, 1),
            Step::Undelivered(index) => {
                if let Some(sent) = pick(&mut self.sent, index) {
                    sent.over = true;
                    self.requests.on_undelivered(self.now, sent.id, DhtOutboundFailure::Lost);
                }
            }
            Step::Cancel(index) => {
                let open = self.asked.iter_mut().filter(|(_, asked)| !asked.ended);
                let mut open: Vec<_> = open.collect();
                if let Some((op_id, asked)) = pick(&mut open, index) {
                    asked.ended = true;
                    self.requests.cancel(**op_id);
                }
            }
        }
        self.drain();
        self.check();
    }

    fn submit(&mut self, peer: usize, within: Duration) {
        let (peer, deadline) = (self.peers[peer], self.now + within);
        let number = u64::try_from(self.asked.len()).unwrap();
        let op_id = self.requests.submit(self.now, &contact(peer), op(number), deadline);
        let asked = Asked { peer, deadline, number, ended: false };
        assert!(self.asked.insert(op_id, asked).is_none());
    }

    fn answer(&mut self, index: prop::sample::Index, peer_offset: usize, missing: usize) {
        let Some(sent) = pick(&mut self.sent, index) else { return };
        let results = sent.ops.iter().skip(missing).map(answer).collect();
        let peer_index = self.peers.iter().position(|peer| *peer == sent.peer).unwrap();
        let from = self.peers[(peer_index + peer_offset) % self.peers.len()];
        self.lies += u64::from(sent.over || peer_offset > 0 || missing > 0);
        sent.over |= peer_offset == 0;
        self.requests.on_response(self.now, from, sent.id, Some(results));
    }

    /// Lets time pass, from deadline to deadline.
    fn wait(&mut self, wait: Duration) {
        let end = self.now + wait;
        while let Some((at, _)) = self.requests.poll_timeout() {
            if at > end {
                break;
            }
            assert!(at >= self.now || at + ms(1) > self.now, "a deadline was missed");
            self.now = at.max(self.now);
            self.requests.handle_timeout(self.now);
            self.drain();
            self.check();
        }
        self.now = end;
    }

    fn drain(&mut self) {
        for output in outputs(&mut self.requests) {
            match output {
                Output::Send { id, to, ops, .. } => {
                    assert!(!ops.is_empty() && ops.len() <= 4);
                    self.sent.push(Sent { id, peer: to.node, ops, over: false });
                }
                Output::Done { op_id, peer, outcome, .. } => self.done(op_id, peer, &outcome),
                Output::Slow { op_id } => assert!(!self.asked[&op_id].ended),
                Output::Misbehaved { .. } => self.blamed += 1,
            }
        }
    }

    fn done(&mut self, op_id: DhtOperationId, peer: NodeId, outcome: &DhtOperationOutcome) {
        let asked = self.asked.get_mut(&op_id).unwrap();
        assert!(!asked.ended, "{op_id:?} ends twice");
        asked.ended = true;
        assert_eq!(asked.peer, peer);
        match outcome {
            DhtOperationOutcome::Answered(result) => assert_eq!(*result, answer(&op(asked.number))),
            DhtOperationOutcome::TimedOut => assert_eq!(asked.deadline, self.now),
            _ => {}
        }
    }

    fn check(&self) {
        assert_eq!(self.lies, self.blamed, "each lie is told of, and nothing else is");
        let open = self.asked.values().filter(|asked| !asked.ended);
        assert_eq!(self.requests.stats().pending, open.clone().count());
        assert!(open.clone().all(|asked| asked.deadline > self.now), "{:?} is late", self.now);
        for peer in self.requests.peers.values() {
            assert!(peer.queue.is_empty() || peer.in_flight == 2, "nothing waits without need");
            assert!(peer.queue.len() <= 6 + 8, "a retry comes on top of the queue");
        }
        let open = self.requests.requests.values().filter(|request| request.open).count();
        let in_flight: usize = self.requests.peers.values().map(|peer| peer.in_flight).sum();
        assert_eq!(open, in_flight, "each place in a window belongs to a request");
    }

    fn finish(&mut self) {
        self.wait(ms(700_000));
        assert!(self.asked.values().all(|asked| asked.ended));
        let stats = self.requests.stats();
        assert_eq!((stats.pending, stats.pending_bytes), (0, 0));
        assert!(self.requests.requests.is_empty() && self.requests.late.is_empty());
        assert_eq!(self.requests.poll_timeout(), None);
    }
}

fn pick<T>(all: &mut [T], index: prop::sample::Index) -> Option<&mut T> {
    if all.is_empty() { None } else { Some(index.get_mut(all)) }
}

fn play(steps: Vec<Step>, bug: Option<DhtDefect>) {
    let mut world = World::new(bug);
    for step in steps {
        world.step(step);
    }
    world.finish();
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 0..100)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn every_operation_ends_once_with_matching_response(steps in steps()) {
        play(steps, None);
    }
}

/// Returns true if one of many random runs detects a bug.
fn finds(bug: DhtDefect) -> bool {
    use proptest::strategy::ValueTree as _;
    use proptest::test_runner::TestRunner;
    let mut runner = TestRunner::deterministic();
    (0..256).any(|_| {
        let steps = steps().new_tree(&mut runner).unwrap().current();
        std::panic::catch_unwind(|| play(steps, Some(bug))).is_err()
    })
}

#[test]
fn model_detects_swapped_responses() {
    assert!(finds(DhtDefect::MixesUpResults));
}

#[test]
fn model_detects_operation_that_ends_twice() {
    assert!(finds(DhtDefect::EndsTwice));
}

#[test]
fn model_detects_ignored_deadline_of_queued_operation() {
    assert!(finds(DhtDefect::ForgetsQueued));
}
