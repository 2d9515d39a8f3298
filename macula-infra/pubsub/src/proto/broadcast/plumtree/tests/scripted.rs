//! Tree node with scripted peers: forwarding, requests and acknowledgements.

use std::time::Instant;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::digest;
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;

use super::super::super::message::{
    BroadcastOrigin, HyParViewMessage, PlumtreeMessage, UndeliveredCounts,
};
use super::super::super::tests::{ms, node, number_of, tree_id, unsigned};
use super::super::{ACK_AT, AHEAD_MAX, Input, Output, Plumtree, STORED_LEN_MAX};
use super::publish;
use crate::message::Qos;

struct ScriptedTree {
    tree: Plumtree,
    start: Instant,
    now: Instant,
}

impl ScriptedTree {
    /// Creates a node that sends no heartbeats, and so keeps its neighbours.
    fn new(local: usize, neighbours: &[usize]) -> Self {
        let (tree, now) =
            (Plumtree::new(node(local), origin(), SeededRng::from_seed(1)), TokioClock.now());
        let mut scripted = Self { tree, start: now, now };
        for neighbour in neighbours {
            scripted.receive(*neighbour, PlumtreeMessage::View(HyParViewMessage::Accept));
        }
        scripted
    }

    fn member(qos: Qos, neighbours: &[usize]) -> Self {
        let mut member = Self::new(1, neighbours);
        member.input(Input::Begin { from: 1, is_at_least_once: qos == Qos::AtLeastOnce });
        member
    }

    fn input(&mut self, input: Input) -> Vec<Output> {
        self.tree.handle(self.now, input);
        std::iter::from_fn(|| self.tree.poll_output()).collect()
    }

    fn receive(&mut self, from: usize, message: PlumtreeMessage) -> Vec<Output> {
        self.input(Input::Received { from: node(from), message })
    }

    /// Runs the timers up to a time. Returns the outputs with their times in milliseconds.
    fn run_until(&mut self, end_ms: u64) -> Vec<(u128, Output)> {
        let mut outputs = Vec::new();
        self.now = self.start + ms(end_ms);
        while let Some((at, _)) = self.tree.poll_timeout().filter(|(at, _)| *at <= self.now) {
            self.tree.handle_timeout(at);
            while let Some(output) = self.tree.poll_output() {
                outputs.push(((at - self.start).as_millis(), output));
            }
        }
        outputs
    }

    /// Runs the timers, which may only send requests. Returns time, recipient and messages of each.
    fn requests_until(&mut self, end_ms: u64) -> Vec<(u128, usize, Vec<u64>)> {
        let request = |(at, output)| match output {
            Output::Send { to, message: PlumtreeMessage::Graft { messages, .. } } => {
                (at, number_of(to), messages)
            }
            other => panic!("unexpected {other:?}"),
        };
        self.run_until(end_ms).into_iter().map(request).collect()
    }
}

fn origin() -> BroadcastOrigin {
    tree_id(Qos::AtLeastOnce).origin()
}

fn gossip(sequence: u64) -> PlumtreeMessage {
    unsigned(sequence, None, "x".into())
}

fn have(sequences: &[u64]) -> PlumtreeMessage {
    PlumtreeMessage::Have {
        messages: sequences.iter().map(|sequence| (origin(), *sequence)).collect(),
    }
}

fn graft(sequence: u64) -> PlumtreeMessage {
    PlumtreeMessage::Graft { origin: origin(), messages: vec![sequence] }
}

fn watermark(oldest: u64) -> PlumtreeMessage {
    PlumtreeMessage::LowWatermark { origin: origin(), oldest }
}

fn expired(expired: u64) -> UndeliveredCounts {
    UndeliveredCounts { expired, ..UndeliveredCounts::default() }
}

fn ack(from: u64, upto: u64, failed: UndeliveredCounts) -> PlumtreeMessage {
    PlumtreeMessage::Ack { origin: origin(), from, upto, failed }
}

fn send(to: usize, message: PlumtreeMessage) -> Output {
    Output::Send { to: node(to), message }
}

fn deliver(sequence: u64) -> Output {
    Output::Deliver { sequence, payload: "x".into(), until: None }
}

#[test]
fn tree_forwards_messages_to_eager_neighbours_and_numbers_to_lazy_ones() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[2, 3, 4]);
    member.receive(4, PlumtreeMessage::Prune);
    assert_eq!(member.receive(2, gossip(1)), [deliver(1), send(3, gossip(1))]);
    assert_eq!(member.run_until(49), []);
    assert_eq!(member.receive(3, gossip(2)), [deliver(2), send(2, gossip(2))]);
    assert_eq!(member.run_until(1_000), [(50, send(4, have(&[1, 2])))]);
    assert_eq!(member.tree.sent_payloads, 2);
}

#[test]
fn tree_prunes_sender_of_duplicate_until_its_next_request() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[2, 3]);
    member.receive(2, gossip(2));
    assert_eq!(member.receive(3, gossip(2)), [send(3, PlumtreeMessage::Prune)]);
    assert_eq!(member.receive(2, gossip(1)), [deliver(1), deliver(2)]);
    assert_eq!(member.receive(3, graft(1)), [send(3, gossip(1))]);
    assert_eq!(member.receive(2, gossip(3)), [deliver(3), send(3, gossip(3))]);
}

#[test]
fn tree_discards_message_too_far_ahead() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[]);
    for (sequence, is_stored) in [(AHEAD_MAX, true), (AHEAD_MAX + 1, false)] {
        member.receive(2, gossip(sequence));
        assert_eq!(member.tree.has(sequence), is_stored);
    }
}

#[test]
fn full_tree_accepts_only_next_message() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[]);
    member.receive(2, unsigned(3, None, vec![0; STORED_LEN_MAX - 64].into()));
    member.receive(2, gossip(2));
    assert_eq!(member.tree.stored_len(), STORED_LEN_MAX);
    assert_eq!(member.receive(2, gossip(1)), [deliver(1)]);
}

#[test]
fn tree_hashes_expired_payload_exactly_once() {
    let hash = Bytes::copy_from_slice(&digest(b"x"));
    for received in [unsigned(1, Some(500), "x".into()), unsigned(1, Some(0), hash.clone())] {
        let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[]);
        member.receive(2, received);
        member.run_until(500);
        assert_eq!(member.receive(3, graft(1)), [send(3, unsigned(1, Some(0), hash.clone()))]);
    }
}

#[test]
fn first_request_goes_to_first_neighbour_that_named_message() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[2, 3, 4, 5]);
    member.receive(4, have(&[1]));
    member.receive(2, have(&[2]));
    member.run_until(100);
    member.receive(4, have(&[1, 2, 3]));
    assert_eq!(
        member.requests_until(899),
        [(300, 4, vec![1]), (300, 2, vec![2]), (400, 4, vec![3])]
    );
}

#[test]
fn at_most_once_requests_go_to_neighbours_then_publisher_and_end_in_gap() {
    let mut member = ScriptedTree::member(Qos::AtMostOnce, &[2]);
    member.receive(0, have(&[1]));
    let request = |index: u128| (300 + 600 * index, if index < 4 { 2 } else { 0 }, vec![1]);
    assert_eq!(member.requests_until(19_499), (0..32).map(request).collect::<Vec<_>>());
    assert_eq!(member.run_until(60_000), [(19_500, Output::Gap { from: 1, to: 1 })]);
}

#[test]
fn at_least_once_requests_back_off_and_alternate_between_publisher_and_neighbours() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[2]);
    member.receive(0, have(&[1]));
    let requests = member.requests_until(43_000);
    let recipients: Vec<_> = requests.iter().map(|(_, to, _)| *to).collect();
    assert_eq!(recipients[..9], [2, 2, 2, 2, 0, 2, 0, 2, 0]);
    let delays: Vec<_> = requests.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
    assert_eq!(
        delays,
        [vec![600_u128; 7], vec![1_200; 4], vec![2_400; 4], vec![4_800; 5]].concat()
    );
}

#[test]
fn requests_are_limited_in_length_and_number() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[2]);
    member.receive(2, have(&[1_000]));
    let expected =
        [1..=64, 65..=128, 129..=192, 193..=256].map(|range| (300, 2, Vec::from_iter(range)));
    assert_eq!(member.requests_until(300), expected);
}

#[test]
fn request_to_publisher_combines_messages_named_by_different_nodes() {
    let mut member = ScriptedTree::member(Qos::AtMostOnce, &[2, 3]);
    member.receive(2, have(&[1]));
    member.receive(3, have(&[2]));
    assert_eq!(member.requests_until(2_699).len(), 2 * 4);
    assert_eq!(member.requests_until(2_700), [(2_700, 0, vec![1, 2])]);
}

#[test]
fn combined_request_counts_as_attempt_for_each_message() {
    let mut member = ScriptedTree::member(Qos::AtMostOnce, &[2]);
    member.receive(2, have(&[2]));
    assert_eq!(member.requests_until(2_100).len(), 4);
    member.receive(2, gossip(1));
    assert_eq!(member.requests_until(2_700), [(2_700, 0, vec![2])]);
}

#[test]
fn tree_forgets_unproven_message_until_named_again() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[2]);
    member.receive(0, have(&[1]));
    member.run_until(100);
    member.receive(2, have(&[2]));
    let requests = member.requests_until(200_000);
    assert_eq!(requests.iter().filter(|(.., messages)| messages.contains(&2)).count(), 32);
    assert_eq!(member.requests_until(204_800).len(), 1, "the proven message is not requested");
    member.receive(2, gossip(1));
    member.receive(2, have(&[2]));
    assert_eq!(member.requests_until(205_100), [(205_100, 2, vec![2])]);
}

#[test]
fn publisher_answers_request_for_discarded_message_with_watermark() {
    let mut publisher = ScriptedTree::new(0, &[]);
    publisher.input(publish("x"));
    publisher.input(publish("x"));
    publisher.tree.forget(1);
    assert_eq!(publisher.receive(2, graft(1)), [send(2, watermark(2))]);
    assert_eq!(publisher.receive(2, graft(2)), [send(2, gossip(2))]);
    publisher.tree.forget(2);
    assert_eq!(publisher.receive(2, graft(2)), [send(2, watermark(3))]);
}

#[test]
fn watermark_of_publisher_turns_only_missing_messages_into_gaps() {
    let gap = |from, to| Output::Gap { from, to };
    let invited = ScriptedTree::member(Qos::AtLeastOnce, &[]);
    // A node without an invitation has missed nothing before its first message.
    for (mut member, mut expected) in
        [(invited, vec![gap(1, 1)]), (ScriptedTree::new(1, &[]), vec![])]
    {
        for message in [gossip(2), gossip(3), gossip(5), watermark(6)] {
            assert_eq!(member.receive(2, message), []);
        }
        expected.extend([deliver(2), deliver(3), gap(4, 4), deliver(5)]);
        assert_eq!(member.receive(0, watermark(6)), expected);
        assert_eq!(member.receive(0, watermark(8)), [gap(6, 7)]);
        assert_eq!(member.run_until(10_000), []);
    }
}

#[test]
fn member_repeats_each_acknowledgement_with_five_heartbeats() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[]);
    member.input(Input::Join(Vec::new()));
    let first = (member.tree.poll_timeout().unwrap().0 - member.start).as_millis();
    assert!((1..1_000).contains(&first), "first heartbeat after {first} ms");
    let acks = |at: u128, upto| {
        [0, 1, 2, 3, 4].map(|second: u128| (at + second * 1_000, send(0, ack(1, upto, expired(0)))))
    };
    assert_eq!(member.run_until(10_000), acks(first, 0));
    member.input(Input::Done { upto: 3, failed: expired(0) });
    assert_eq!(member.run_until(20_000), acks(first + 10_000, 3));
}

#[test]
fn member_acknowledges_at_once_after_many_messages() {
    let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[]);
    let failed = expired(2);
    for upto in [ACK_AT, 2 * ACK_AT] {
        assert_eq!(member.input(Input::Done { upto: upto - 1, failed }), []);
        assert_eq!(member.input(Input::Done { upto, failed }), [send(0, ack(1, upto, failed))]);
    }
}

#[test]
fn member_resets_failures_only_for_later_first_message() {
    for (from, failed) in [(1, expired(2)), (4, expired(0))] {
        let mut member = ScriptedTree::member(Qos::AtLeastOnce, &[]);
        member.input(Input::Join(Vec::new()));
        member.input(Input::Done { upto: 3, failed: expired(2) });
        member.input(Input::Begin { from, is_at_least_once: true });
        assert_eq!(member.run_until(1_000)[0].1, send(0, ack(from, 3, failed)));
    }
}

#[test]
fn acknowledgement_counts_only_at_publisher_and_for_published_messages() {
    let (mut publisher, failed) = (ScriptedTree::new(0, &[]), expired(0));
    publisher.input(publish("x"));
    let acked = Output::Acked { by: node(2), from: 1, upto: 1, failed };
    assert_eq!(publisher.receive(2, ack(1, 1, failed)), [acked]);
    assert_eq!(publisher.receive(2, ack(1, 2, failed)), []);
    assert_eq!(ScriptedTree::new(1, &[]).receive(2, ack(1, 0, failed)), []);
}
