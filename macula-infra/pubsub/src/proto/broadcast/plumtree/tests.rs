//! A large audience on a network that loses messages, while nodes come and go.
//!
//! `MACULA_PUBSUB_FULL=1 cargo test --release -p macula-infra-pubsub proto::broadcast::plumtree -- --include-ignored`
//! runs it with more messages and more seeds. `-- --nocapture` shows the results.

mod buffer;
mod scripted;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::sim::{self, Address, Faults, NodeStart, NodeTime, OutputEffect, Sim};
use test_needs::needs;

use super::super::hyparview::ACTIVE_MAX;
use super::progress::{STORED_LEN_MAX, STORED_MAX};
use super::{BroadcastOrigin, Input, Output, Plumtree, PlumtreeMessage};

const NODES_MAX: u32 = 1_001;

/// Address of the publisher.
const PUBLISHER: Address = Address(0);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

struct Nodes {
    ids: Vec<NodeId>,
    numbers: BTreeMap<NodeId, u32>,
}

fn nodes() -> &'static Nodes {
    static NODES: OnceLock<Nodes> = OnceLock::new();
    NODES.get_or_init(|| {
        let id = |number: u32| {
            let mut seed = [5; 32];
            seed[..4].copy_from_slice(&number.to_be_bytes());
            Keypair::from_seed(seed).node_id()
        };
        let ids: Vec<NodeId> = (0..NODES_MAX).map(id).collect();
        let numbers = ids.iter().copied().zip(0..).collect();
        Nodes { ids, numbers }
    })
}

fn node(Address(number): Address) -> NodeId {
    nodes().ids[usize::try_from(number).unwrap()]
}

fn origin() -> BroadcastOrigin {
    BroadcastOrigin { node: node(PUBLISHER), incarnation: 1 }
}

struct Mesh;

impl sim::MachineAdapter for Mesh {
    type Machine = Plumtree;
    type Message = PlumtreeMessage;
    type Seen = Output;

    fn received(from: Address, message: PlumtreeMessage, _moment: NodeTime) -> Input {
        Input::Received { from: node(from), message }
    }

    fn effect(output: Output) -> OutputEffect<PlumtreeMessage, Output> {
        match output {
            Output::Send { to, message } => {
                OutputEffect::Send(Address(nodes().numbers[&to]), message)
            }
            output => OutputEffect::Seen(output),
        }
    }
}

fn begin(seed: u64, count: u32, faults: Faults, never_requests: bool) -> Sim<Mesh> {
    let make = move |node_start: NodeStart<Plumtree>| {
        let NodeStart { address, moment, mut entropy, .. } = node_start;
        // A new node knows three others.
        let contact = |entropy: &mut SeededRng| {
            node(Address(u32::try_from(entropy.gen_range(u64::from(count))).unwrap()))
        };
        let contacts = (0..3).map(|_| contact(&mut entropy)).collect();
        let mut tree = Plumtree::new(node(address), origin(), entropy);
        tree.never_requests = never_requests;
        tree.handle(moment.now, Input::Join(contacts));
        tree
    };
    Sim::new(seed, count, faults, make)
}

fn lossy() -> Faults {
    Faults { loss: 0.05, delay_max: ms(50), ..Faults::NONE }
}

/// Creates a message without expiry.
fn publish(payload: impl Into<Bytes>) -> Input {
    Input::Publish { payload: payload.into(), until: None, proof: Bytes::new() }
}

/// Result of a run.
#[derive(Debug)]
struct Shown {
    /// Share of the nodes that never crashed and have all messages, in thousandths.
    whole: u64,
    /// Number of messages that the publisher has sent for each published one.
    sent: u64,
    /// The most that any node has sent for each.
    most: u64,
    /// Number of restarted nodes that have all messages published since their return.
    returned: u64,
    crashed: u64,
    acked: u64,
}

/// Publishes to an audience of which a tenth crashes and comes back meanwhile.
fn broadcast(seed: u64, count: u32, messages: u64, never_requests: bool) -> Shown {
    let mut sim = begin(seed, count, lossy(), never_requests);
    let mut rng = SeededRng::from_seed(seed ^ 0xfeed);
    sim.run_until(ms(15_000)).unwrap();
    sim.take_seen();
    let mut crashed_at: BTreeMap<Address, u64> = BTreeMap::new();
    let mut down: Vec<Address> = Vec::new();
    let crashes = u64::from(count) / 10;
    let mut got: BTreeMap<Address, Vec<u64>> = BTreeMap::new();
    let mut acks: BTreeMap<NodeId, u64> = BTreeMap::new();
    let mut look = |sim: &mut Sim<Mesh>, acks: &mut BTreeMap<NodeId, u64>| {
        for sighting in sim.take_seen() {
            match sighting.what {
                Output::Deliver { sequence, .. } => {
                    got.entry(sighting.address).or_default().push(sequence);
                }
                Output::Acked { by, upto, .. } => {
                    let before = acks.entry(by).or_default();
                    *before = upto.max(*before);
                }
                Output::Gap { .. } => panic!("nobody has to miss anything: {sighting:?}"),
                Output::Send { .. } => unreachable!("it is an effect"),
            }
        }
    };
    for number in 0..messages {
        sim.input(PUBLISHER, |_| publish(number.to_string()));
        for address in down.drain(..) {
            sim.start(address);
        }
        let due = crashes * (number + 1) / messages;
        while u64::try_from(crashed_at.len()).unwrap() < due {
            let victim = Address(1 + u32::try_from(rng.gen_range(u64::from(count - 1))).unwrap());
            if crashed_at.insert(victim, number).is_none() {
                sim.crash(victim);
                down.push(victim);
            }
        }
        sim.run_until(sim.now() + ms(200)).unwrap();
        look(&mut sim, &mut acks);
    }
    down.into_iter().for_each(|address| sim.start(address));
    // All nodes get half a minute to receive the remaining messages.
    for _ in 0..30 {
        sim.run_until(sim.now() + ms(1_000)).unwrap();
        look(&mut sim, &mut acks);
    }
    let all: Vec<u64> = (1..=messages).collect();
    let stayed = (1..count).map(Address).filter(|address| !crashed_at.contains_key(address));
    let (mut whole, mut there) = (0, 0);
    for address in stayed {
        there += 1;
        whole += u64::from(got.get(&address) == Some(&all));
    }
    let has_all = |address: &&Address| {
        sim.machine(**address).is_some_and(|tree| tree.progress.have == messages)
    };
    let returned = u64::try_from(crashed_at.keys().filter(has_all).count()).unwrap();
    let payloads = |address: Address| sim.machine(address).map_or(0, |tree| tree.sent_payloads);
    let most = (0..count).map(|number| payloads(Address(number))).max().unwrap_or_default();
    let acked = acks.values().filter(|upto| **upto == messages).count();
    Shown {
        whole: whole * 1_000 / there,
        sent: payloads(PUBLISHER) / messages,
        most: most / messages,
        returned,
        crashed: u64::try_from(crashed_at.len()).unwrap(),
        acked: u64::try_from(acked).unwrap(),
    }
}

fn is_full() -> bool {
    std::env::var_os("MACULA_PUBSUB_FULL").is_some()
}

/// Loses 5 % of the datagrams, and restarts 10 % of the subscribers.
#[needs(slow_tier)]
#[test]
fn subscribers_miss_no_message_under_loss_and_churn() {
    let (subscribers, messages, seeds) = if is_full() { (1_000, 200, 5) } else { (300, 20, 1) };
    for seed in sim::seeds(seeds) {
        let shown = broadcast(seed, subscribers + 1, messages, false);
        println!("{subscribers} subscribers, {messages} messages, seed {seed}: {shown:?}");
        assert_eq!(shown.whole, 1_000, "{shown:?}");
        let churned = u64::from(subscribers / 10);
        assert_eq!((shown.returned, shown.crashed), (churned, churned), "{shown:?}");
        let most = u64::try_from(ACTIVE_MAX).unwrap() + 1;
        assert!(shown.sent <= most && shown.most <= most, "{shown:?}");
        assert_eq!(shown.acked, u64::from(subscribers), "{shown:?}");
    }
}

#[needs(slow_tier)]
#[test]
fn simulation_detects_missing_graft_requests() {
    let misses = |never| broadcast(3, 200, 20, never).whole < 1_000;
    assert!(misses(true), "the planted bug is not found");
    assert!(!misses(false));
}

#[needs(slow_tier)]
#[test]
fn late_member_starts_with_oldest_message_stored_by_publisher() {
    let mut sim = begin(4, 20, Faults { loss: 0.05, ..Faults::NONE }, false);
    sim.run_until(ms(5_000)).unwrap();
    sim.crash(Address(7));
    let kept = u64::try_from(STORED_MAX).unwrap();
    for _ in 0..kept + 500 {
        sim.input(PUBLISHER, |_| publish("x"));
        sim.run_until(sim.now() + ms(5)).unwrap();
    }
    sim.run_until(sim.now() + ms(5_000)).unwrap();
    sim.take_seen();
    sim.start(Address(7));
    sim.run_until(sim.now() + ms(60_000)).unwrap();
    let seen = sim.take_seen();
    let late = seen.into_iter().filter(|sighting| sighting.address == Address(7));
    let numbers: Vec<u64> = late
        .map(|sighting| match sighting.what {
            Output::Deliver { sequence, .. } => sequence,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(numbers.last(), Some(&(kept + 500)), "{}", numbers.len());
    let first = numbers[0];
    assert!((400..=600).contains(&first), "{first}");
    assert!(numbers.iter().copied().eq(first..=kept + 500));
}

#[test]
fn active_views_are_small_and_connected() {
    let mut sim = begin(5, 300, lossy(), false);
    sim.run_until(ms(20_000)).unwrap();
    let mut reached = std::collections::BTreeSet::from([node(PUBLISHER)]);
    let mut next = vec![PUBLISHER];
    while let Some(address) = next.pop() {
        let tree = sim.machine(address).unwrap();
        for neighbour in tree.view.active() {
            if reached.insert(neighbour) {
                next.push(Address(nodes().numbers[&neighbour]));
            }
        }
    }
    assert_eq!(reached.len(), 300);
    assert!(sim.machines().all(|(_, tree)| tree.view.active().count() <= ACTIVE_MAX));
}

/// Creates a node that knows of a publisher's messages, but does not receive them.
fn waits(is_at_least_once: bool) -> (Plumtree, Instant) {
    let now = TokioClock.now();
    let mut tree = Plumtree::new(node(Address(1)), origin(), SeededRng::from_seed(9));
    tree.handle(now, Input::Join(vec![node(Address(2))]));
    tree.handle(now, Input::Begin { from: 1, is_at_least_once });
    let have = || PlumtreeMessage::Have { messages: vec![(origin(), 1), (origin(), 2)] };
    for from in [PUBLISHER, Address(2)].map(node) {
        tree.handle(now, Input::Received { from, message: have() });
    }
    (tree, now)
}

/// Runs a node for some seconds without any response. Returns the number of its requests, and its
/// other outputs.
fn passes(tree: &mut Plumtree, from: Instant, secs: u64) -> (usize, Vec<Output>) {
    let (mut asked, mut rest) = (0, Vec::new());
    for millis in (0..secs * 1_000).step_by(100) {
        tree.handle_timeout(from + ms(millis));
        while let Some(output) = tree.poll_output() {
            match output {
                Output::Send { message: PlumtreeMessage::Graft { .. }, .. } => asked += 1,
                Output::Send { .. } => {}
                other => rest.push(other),
            }
        }
    }
    (asked, rest)
}

#[test]
fn missing_at_least_once_message_is_requested_until_received() {
    let (mut tree, now) = waits(true);
    let (asked, rest) = passes(&mut tree, now, 3_600);
    assert_eq!(rest, [], "it is given up");
    assert!((500..1_000).contains(&asked), "{asked} questions in an hour");
    let later = now + ms(3_600_000);
    for sequence in [2, 1] {
        let payload = Bytes::from_static(b"x");
        let message = PlumtreeMessage::Gossip {
            origin: origin(),
            sequence,
            left_ms: None,
            payload,
            proof: Bytes::new(),
        };
        tree.handle(later, Input::Received { from: node(Address(3)), message });
    }
    let (asked, rest) = passes(&mut tree, later, 60);
    let got = rest.iter().filter(|output| matches!(output, Output::Deliver { .. })).count();
    assert_eq!((asked, got, rest.len()), (0, 2, 2), "{rest:?}");
}

#[test]
fn missing_at_most_once_message_is_reported_as_gap() {
    let (mut tree, now) = waits(false);
    let (_, rest) = passes(&mut tree, now, 60);
    let gap = |from, to| Output::Gap { from, to };
    assert!(rest == [gap(1, 2)] || rest == [gap(1, 1), gap(2, 2)], "{rest:?}");
}

#[test]
fn false_announcements_do_not_affect_published_messages() {
    for is_at_least_once in [false, true] {
        let (mut tree, now) = waits(is_at_least_once);
        let say = |tree: &mut Plumtree, at, message| {
            tree.handle(at, Input::Received { from: node(Address(2)), message });
        };
        let gossip = |sequence| {
            let (payload, proof) = (Bytes::from_static(b"x"), Bytes::new());
            PlumtreeMessage::Gossip { origin: origin(), sequence, left_ms: None, payload, proof }
        };
        for sequence in [1, 2] {
            say(&mut tree, now, gossip(sequence));
        }
        // A liar names many that its publisher never published.
        say(&mut tree, now, PlumtreeMessage::Have { messages: vec![(origin(), 2_000)] });
        let (asked, rest) = passes(&mut tree, now, 600);
        assert!(asked > 0 && asked < 1_000, "{asked}");
        assert!(rest.iter().all(|output| matches!(output, Output::Deliver { .. })), "{rest:?}");
        assert_eq!(tree.progress.have, 2);
        let later = now + ms(600_000);
        let (asked, _) = passes(&mut tree, later, 60);
        assert_eq!(asked, 0, "it goes on to ask");
        // Later messages are received.
        say(&mut tree, later + ms(60_000), gossip(3));
        assert_eq!(tree.progress.have, 3);
    }
}

#[test]
fn stored_and_out_of_order_messages_are_limited_in_bytes() {
    let now = TokioClock.now();
    let payload = Bytes::from(vec![0; 100_000]);
    let mut publisher = Plumtree::new(node(PUBLISHER), origin(), SeededRng::from_seed(9));
    for _ in 0..200 {
        publisher.handle(
            now,
            Input::Publish { payload: payload.clone(), until: None, proof: Bytes::new() },
        );
        assert!(publisher.stored_len() <= STORED_LEN_MAX);
    }
    assert!(publisher.stored_len() > STORED_LEN_MAX / 2);
    // The first does not come.
    let (mut part, now) = waits(true);
    let say = |part: &mut Plumtree, sequence| {
        let (message, proof) = (payload.clone(), Bytes::new());
        let message = PlumtreeMessage::Gossip {
            origin: origin(),
            sequence,
            left_ms: None,
            payload: message,
            proof,
        };
        part.handle(now, Input::Received { from: node(PUBLISHER), message });
        assert!(part.stored_len() <= STORED_LEN_MAX + 2 * payload.len(), "{}", part.stored_len());
    };
    (2..200).for_each(|sequence| say(&mut part, sequence));
    assert_eq!(part.progress.have, 0);
    say(&mut part, 1);
    let upto = part.progress.have;
    assert!((30..60).contains(&upto), "{upto}");
    (upto + 1..200).for_each(|sequence| say(&mut part, sequence));
    assert_eq!(part.progress.have, 199);
}

#[test]
fn expired_message_keeps_sequence_number_without_payload() {
    let now = TokioClock.now();
    let mut tree = Plumtree::new(node(PUBLISHER), origin(), SeededRng::from_seed(9));
    let payload = Bytes::from(vec![0; 100_000]);
    tree.handle(now, Input::Join(Vec::new()));
    let (until, proof) = (Some(now + ms(500)), Bytes::new());
    tree.handle(now, Input::Publish { payload, until, proof });
    let ask = |tree: &mut Plumtree, at| {
        let message = PlumtreeMessage::Graft { origin: origin(), messages: vec![1] };
        tree.handle(at, Input::Received { from: node(Address(1)), message });
        let mut message =
            std::iter::from_fn(|| tree.poll_output()).filter_map(|output| match output {
                Output::Send {
                    message: PlumtreeMessage::Gossip { left_ms, payload, .. }, ..
                } => Some((left_ms, payload.len())),
                _ => None,
            });
        message.next()
    };
    assert_eq!(ask(&mut tree, now + ms(100)), Some((Some(400), 100_000)));
    assert_eq!(ask(&mut tree, now + ms(500)), Some((Some(0), 32)));
    tree.handle_timeout(now + ms(2_000));
    assert!(tree.stored_len() < 132, "{}", tree.stored_len());
}
