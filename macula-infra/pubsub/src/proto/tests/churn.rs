//! An audience of 300 nodes, which lose one message in twenty, while every tenth of them goes and
//! as many others come. `MACULA_PUBSUB_FULL=1` makes it 1,000 nodes.

use std::collections::BTreeMap;
use std::ops::Range;

use macula_core::sim::{Address, Faults};
use test_needs::needs;

use super::super::api::Input;
use super::super::ids::SubId;
use super::world::{World, ms, node};
use crate::message::{DropReason, PublishOptions};

const PUBLISHER: Address = Address(0);

/// Returns a tenth of the number of nodes that subscribe at first.
fn tenth() -> u32 {
    if std::env::var_os("MACULA_PUBSUB_FULL").is_some() { 100 } else { 30 }
}

/// Returns the nodes that stay to the end.
fn staying() -> Range<u32> {
    1..9 * tenth() + 1
}

/// Returns the nodes that leave, one in each round. Half of them unsubscribe only, and half also
/// crash.
fn leaving() -> Range<u32> {
    staying().end..staying().end + tenth()
}

/// Returns the nodes that join, one in each round.
fn joining() -> Range<u32> {
    leaving().end..leaving().end + tenth()
}

/// Number of rounds after which a crashed node is removed.
const GONE_AFTER: usize = 10;

/// Maximum number of broadcast messages that the publisher sends for each published one: to a few
/// neighbours, with repetitions of lost ones.
const SENT_MAX: u64 = 6;

/// Maximum number of further messages for each node that joins or leaves. New members first ask the
/// publisher, and neighbours of former members look for others.
const SENT_FOR_CHANGE_MAX: u64 = 6;

/// Maximum number of messages that all nodes together send for each delivery, with protocol
/// messages.
const SENT_FOR_COPY_MAX: u64 = 8;

struct Crowd {
    world: World,
    subs: BTreeMap<Address, SubId>,
}

impl Crowd {
    fn subscribe(&mut self, number: u32) {
        let id = self.world.subscribe(Address(number), "feed", None, 8_192);
        self.subs.insert(Address(number), id);
    }

    /// An audience that is known.
    fn gather(seed: u64) -> Self {
        let faults = Faults { loss: 0.05, delay_max: ms(20), ..Faults::NONE };
        // A node has connections with those that it speaks to, and not with all.
        let is_connected = |one: Address, other: Address| one == PUBLISHER || other == PUBLISHER;
        let world = World::with_connections(seed, joining().end, faults, is_connected);
        let mut crowd = Self { world, subs: BTreeMap::new() };
        staying().chain(leaving()).for_each(|number| crowd.subscribe(number));
        let id = crowd.world.open(PUBLISHER, "feed");
        for _ in 0..1_000 {
            crowd.world.run(ms(10));
            let known = crowd.world.records.borrow()[&PUBLISHER].known.get(&id).copied();
            if known == Some(crowd.subs.len()) {
                return crowd;
            }
        }
        panic!("the audience is not known");
    }

    /// Removes one node, and adds another.
    fn churn(&mut self, round: usize) {
        if let Some(leaver) = leaving().map(Address).nth(round) {
            let id = self.subs.remove(&leaver).unwrap();
            self.world.unsubscribe(leaver, id);
            if round.is_multiple_of(2) {
                self.world.sim.crash(leaver);
            }
        }
        if let Some(number) = joining().nth(round) {
            self.subscribe(number);
        }
        let gone = round.checked_sub(GONE_AFTER).filter(|round| round.is_multiple_of(2));
        if let Some(gone) = gone.and_then(|round| leaving().map(Address).nth(round)) {
            for address in self.world.sim.addresses() {
                self.world.sim.input(address, |_| Input::Gone { node: node(gone) });
            }
        }
    }

    fn numbers(&self, address: Address) -> Vec<u64> {
        let seen = self.world.seen(address, self.subs[&address]);
        seen.iter().map(|message| message.sequence).collect()
    }
}

#[needs(slow_tier)]
#[test]
fn broadcast_reaches_all_remaining_subscribers_under_churn() {
    let mut crowd = Crowd::gather(1);
    let (mut published, rounds) =
        (0_u64, usize::try_from(leaving().end - leaving().start).unwrap());
    let sent_before = crowd.world.sim.sent().messages;
    for round in 0..rounds + GONE_AFTER {
        crowd.churn(round);
        let promised = PublishOptions::at_least_once();
        published += u64::from(crowd.world.publish(PUBLISHER, "feed", promised));
        crowd.world.run(ms(50));
    }
    assert_eq!(published, u64::try_from(rounds + GONE_AFTER).unwrap());
    for _ in 0..60 {
        if crowd.world.report(PUBLISHER).pending() == 0 {
            break;
        }
        crowd.world.run(ms(500));
    }
    let report = crowd.world.report(PUBLISHER);
    assert_eq!(report.pending(), 0, "{report:?}");
    let whole: Vec<u64> = (1..=published).collect();
    for address in staying().map(Address) {
        assert_eq!(crowd.numbers(address), whole, "{address:?}");
    }
    // Nodes that joined later have all messages since then.
    for address in joining().map(Address) {
        let numbers = crowd.numbers(address);
        let first = numbers.first().copied().unwrap_or(published + 1);
        assert_eq!(numbers, (first..=published).collect::<Vec<_>>(), "{address:?}");
    }
    let last = joining().map(Address).map(|address| crowd.numbers(address).len());
    assert!(
        last.filter(|count| *count > 0).count() * 10 >= joining().len() * 9,
        "most who came have got something"
    );
    // No subscriber was slow, or unreachable for long.
    let known = [DropReason::NodeLost, DropReason::NodeGone, DropReason::Unsubscribed];
    assert!(report.dropped.keys().all(|reason| known.contains(reason)), "{report:?}");
    let sent = crowd.world.sim.machine(PUBLISHER).unwrap().broadcasts().sent_payloads();
    let all = crowd.world.sim.sent().messages - sent_before;
    println!(
        "{published} messages, {} copies: its publisher has sent {sent}, all nodes together {all}",
        report.delivered
    );
    assert!(sent >= published, "{sent} for {published} messages: it is no broadcast");
    let changes = u64::try_from(leaving().len() + joining().len()).unwrap();
    let most = published * SENT_MAX + changes * SENT_FOR_CHANGE_MAX;
    assert!(sent <= most, "{sent} for {published} messages and {changes} changes");
    assert!(all <= report.delivered * SENT_FOR_COPY_MAX, "{all} for {} copies", report.delivered);
}
