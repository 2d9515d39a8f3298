//! Reports that a node does not hold the bucket, which arrive after it has opened the bucket.

use std::time::Duration;

use macula_core::sim::Address;

use super::world::{Setup, World, config, number};
use crate::replication::{Event, Replica};

#[test]
fn member_is_connected_again_when_its_hello_overtook_not_member_report() {
    let (one, other) = (Address(0), Address(1));
    let mut world =
        World::new(Setup { seed: 1, nodes: 2, config: config(), disk: |_| false, bug: None });
    let in_touch = |world: &World| world.sim.machine(one).unwrap().replica.stats().in_touch;
    for reports in 1..=3 {
        world.run(Duration::from_secs(1));
        assert_eq!(in_touch(&world), 1);
        for _ in 0..reports {
            world.event(
                one,
                Event::Frame { from: number(other), frame: Replica::not_member_frame() },
            );
        }
        assert_eq!(in_touch(&world), 0);
        world.run(Duration::from_secs(1));
        assert_eq!(in_touch(&world), 1, "after {reports} reports");
    }
}
