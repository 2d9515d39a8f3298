//! Tests when a node knows the members.

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::sim::Address;

use super::{Config, Input, Plan, contact, machine, secs};

#[test]
fn joining_node_knows_members_after_complete_view() {
    for (seed, nodes) in [(1, 2), (2, 3), (3, 40)] {
        let mut sim = Plan::new(seed, nodes).begin();
        sim.run_until(secs(2)).unwrap();
        let newcomer = Address(nodes - 1);
        sim.crash(newcomer);
        sim.start(newcomer);
        assert!(!sim.machine(newcomer).unwrap().knows_members());
        let knows = |sim: &_| knows(sim, newcomer);
        let took = sim.run_until_holds(secs(5), knows).unwrap().unwrap();
        let members = sim.machine(newcomer).unwrap().members().count() + 1;
        assert_eq!(u32::try_from(members).unwrap(), nodes, "after {took:?}");
        assert!(took < secs(2), "{took:?}");
    }
}

fn knows(sim: &macula_core::sim::Sim<super::Mesh>, at: Address) -> bool {
    sim.machine(at).is_some_and(super::Swim::knows_members)
}

#[test]
fn node_without_seeds_knows_members_after_trying_remembered_nodes() {
    let mut now = TokioClock.now();
    let mut swim = machine(Address(0), 1, Config::default(), SeededRng::from_seed(1));
    swim.handle(now, Input::Join { seeds: Vec::new() });
    assert!(!swim.knows_members(), "seeds may be dialled still");
    swim.handle(now, Input::SetFounder);
    assert!(swim.knows_members());

    let mut swim = machine(Address(0), 1, Config::default(), SeededRng::from_seed(1));
    swim.handle(now, Input::Join { seeds: vec![contact(Address(1))] });
    swim.handle(now, Input::SetFounder);
    assert!(!swim.knows_members());
    let end = now + secs(30);
    while let Some((at, _)) = swim.poll_timeout().filter(|(at, _)| *at < end) {
        now = at;
        swim.handle_timeout(now);
        while swim.poll_output().is_some() {}
    }
    assert!(swim.knows_members(), "nobody answers");
}
