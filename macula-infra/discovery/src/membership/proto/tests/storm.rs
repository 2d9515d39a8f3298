//! Safety under all faults at once, and healing after.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::sim::{Address, Faults, RecordedEvent, Sim};
use test_needs::needs;

use super::super::super::event::Event;
use super::super::super::update::{Accusation, AccusedStatus, RecordVersion, Update};
use super::super::GossipBody;
use super::mesh::full;
use super::{Input, Mesh, Message, Plan, Saw, is_whole, ms, node, secs};

/// Events that an observer has received, by node: whether it is present, and its incarnation.
type Told = BTreeMap<NodeId, (bool, u64)>;

/// Events that all observers have received in their current incarnations.
#[derive(Default)]
struct Ledger {
    told: BTreeMap<Address, Told>,
    events: u64,
}

impl Ledger {
    /// Checks that events report one incarnation after the other, and none twice or out of order.
    fn take(&mut self, sighting: &RecordedEvent<Saw>) {
        let RecordedEvent { address, what, .. } = sighting;
        let event = match what {
            Saw::Event(event) => *event,
            Saw::Departed => return,
            Saw::Exceeded(incarnation) | Saw::Superseded(incarnation) => {
                panic!("{address:?} hears of its later incarnation {incarnation}")
            }
            Saw::Misbehaved(peer, reason) => panic!("{address:?} accuses {peer:?} of {reason:?}"),
        };
        self.events += 1;
        assert_ne!(event.node(), node(*address), "{address:?} is told of itself");
        let told = self.told.entry(*address).or_default();
        let held = told.get(&event.node()).copied();
        let fits = match event {
            Event::Joined { .. } => held.is_none(),
            Event::Returned { life: incarnation, .. } => {
                held.is_some_and(|(there, was)| !there && incarnation >= was)
            }
            Event::Gone { life: incarnation, .. }
            | Event::Suspected { life: incarnation, .. }
            | Event::Cleared { life: incarnation, .. }
            | Event::Updated { life: incarnation, .. } => held == Some((true, incarnation)),
        };
        assert!(fits, "{address:?} is told {event:?} after {held:?}");
        match event {
            Event::Joined { life: incarnation, .. } | Event::Returned { life: incarnation, .. } => {
                told.insert(event.node(), (true, incarnation));
            }
            Event::Gone { life: incarnation, .. } => {
                told.insert(event.node(), (false, incarnation));
            }
            Event::Suspected { .. } | Event::Cleared { .. } | Event::Updated { .. } => {}
        }
    }

    /// Checks that the reported members are the stored ones, so that at most one incarnation of
    /// each node is considered present.
    fn check(&self, sim: &Sim<Mesh>) {
        for (address, swim) in sim.machines() {
            assert!(!swim.members.contains_key(&node(address)), "a member of itself");
            assert!(swim.departed.get(&node(address)).is_none(), "it holds itself to be gone");
            let empty = Told::new();
            let told = self.told.get(&address).unwrap_or(&empty);
            let told = told.iter().filter(|(_, (there, _))| *there);
            let told: Vec<(NodeId, u64)> =
                told.map(|(node, (_, incarnation))| (*node, *incarnation)).collect();
            let held = swim.members.iter();
            let held: Vec<(NodeId, u64)> =
                held.map(|(node, member)| (*node, member.state.seen.stamp().life)).collect();
            assert_eq!(told, held, "{address:?} was told of others than it holds");
            for node in swim.members.keys() {
                assert!(swim.departed.get(node).is_none(), "{node:?} is there and gone");
            }
        }
    }
}

/// Runs a mesh through a storm, and then until it is whole.
fn storm(seed: u64, nodes: u32, lasts: Duration) -> (u64, Duration) {
    let faults = Faults::STORM;
    let plan = Plan { acquainted: false, faults, ..Plan::new(seed, nodes) };
    let births = std::rc::Rc::clone(&plan.births);
    let mut sim = plan.begin();
    let base: Instant = births.borrow()[0].1;
    let mut ledger = Ledger::default();
    let mut look = |sim: &mut Sim<Mesh>| {
        let mut born = births.take();
        for sighting in sim.take_seen() {
            // An observer that started before this event has received no earlier one.
            let (earlier, later): (Vec<_>, Vec<_>) =
                born.into_iter().partition(|(_, at)| *at - base <= sighting.at);
            born = later;
            for (address, _) in earlier {
                ledger.told.remove(&address);
            }
            ledger.take(&sighting);
        }
        for (address, _) in born {
            ledger.told.remove(&address);
        }
        ledger.check(sim);
    };
    while sim.now() < lasts {
        sim.run_until(sim.now() + ms(50)).unwrap();
        look(&mut sim);
    }
    sim.heal();
    let healed = sim.run_until_holds(secs(60), is_whole).unwrap();
    look(&mut sim);
    let healed = healed.unwrap_or_else(|| panic!("seed {seed}: the mesh does not heal"));
    (ledger.events, healed)
}

#[needs(slow_tier)]
#[test]
fn membership_recovers_after_network_faults() {
    let (seeds, nodes) = if full() { (1_000, 20) } else { (15, 12) };
    let mut longest = Duration::ZERO;
    let mut events = 0;
    for seed in macula_core::sim::seeds(seeds) {
        let (told, healed) = storm(seed, nodes, secs(30));
        events += told;
        longest = longest.max(healed);
    }
    println!("{seeds} storms of {nodes} nodes: {events} events, healed within {longest:?}");
}

#[test]
fn malicious_node_cannot_declare_live_member_dead() {
    let mut sim = Plan::new(7, 20).begin();
    sim.run_until(secs(1)).unwrap();
    let (liar, victim) = (Address(3), Address(5));
    for turn in 0..200_u32 {
        let version = sim.machine(victim).unwrap().local.stamp().version;
        let stamp = RecordVersion { life: 1, version };
        for address in sim.addresses() {
            if address == victim || address == liar {
                continue;
            }
            // The liar always knows the newest version, and names another accuser each time.
            let by = node(Address(turn % 20));
            let claim = |verdict| Accusation { node: node(victim), stamp, verdict, by };
            let updates =
                [AccusedStatus::Suspect, AccusedStatus::Down].map(|it| Update::Claim(claim(it)));
            let message = Message { updates: updates.to_vec(), body: GossipBody::Gossip };
            sim.input(address, |_| Input::Message { from: node(liar), message });
        }
        sim.run_until(sim.now() + ms(100)).unwrap();
    }
    let gone = |what: &Saw| matches!(what, Saw::Event(Event::Gone { .. }));
    let seen = sim.take_seen();
    assert!(!seen.iter().any(|sighting| gone(&sighting.what)), "the liar is believed");
    assert!(seen.len() > 1_000, "the liar is not even heard");
    assert!(sim.run_until_holds(secs(10), is_whole).unwrap().is_some());
}
