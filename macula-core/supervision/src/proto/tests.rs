//! The plan in a small fake world that does its worst, and the table of a child's states.

mod groups;
mod ordering;
mod requests;
mod restarts;
mod script;
mod stepper;
mod stop_limits;
mod stopping;
mod table;
mod world;

use std::time::Duration;

use proptest::prelude::{ProptestConfig, any, prop, prop_assert, prop_assert_eq, proptest};

use crate::exit::ExitReason;
use crate::policy::{Backoff, Strategy, SupervisorFlags};

use super::{Request, Target};
use script::{Make, Op};
use world::World;

fn strategies() -> impl proptest::strategy::Strategy<Value = Strategy> {
    prop::sample::select(vec![Strategy::OneForOne, Strategy::OneForAll, Strategy::RestForOne])
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, ..ProptestConfig::default() })]

    /// Each step keeps the invariants that [`World`] checks. After a stop the supervisor ends, even
    /// with children that outlive every kill.
    #[test]
    fn supervisor_keeps_invariants_and_ends_after_stop(
        make: Make,
        ops in prop::collection::vec(any::<Op>(), 0..120),
        intensity in prop::sample::select(vec![0, 1, 3, 1000]),
        stubborn: u8,
    ) {
        let mut world = World::new(&make, intensity);
        for op in ops {
            world.step(op);
        }
        world.stop(stubborn);
    }

    /// After the faults, every permanent child runs unless a request stopped it. One more failure
    /// restarts exactly the siblings that the strategy selects.
    #[test]
    fn supervisor_restores_permanent_children_after_faults(
        make: Make,
        ops in prop::collection::vec(any::<Op>(), 0..120),
        whom: u8,
    ) {
        let mut world = World::new(&make, 1_000_000);
        for op in ops.into_iter().filter(|op| !op.is_stop()) {
            world.step(op);
        }
        world.heal();
        world.fail_one(whom);
        world.stop(0);
    }

    /// Without a failure the list comes up in order and goes down in reverse, one at a time.
    #[test]
    fn supervisor_starts_in_order_and_stops_in_reverse(children in 0_u8..12, strategy in strategies()) {
        let mut world = World::new(&Make::plain(children, strategy), 1);
        world.settle();
        prop_assert!(world.starts().is_sorted());
        prop_assert_eq!(world.starts().len(), usize::from(children));
        world.stop(0);
        let stops = world.stops();
        prop_assert_eq!(stops.len(), usize::from(children));
        prop_assert!(stops.is_sorted_by(|a, b| a > b), "{:?}", stops);
    }
}

/// Found by `supervisor_restores_permanent_children_after_faults`, but seldom: `c1` is terminated and started again while its group still
/// waits for `c2` to stop.
#[test]
fn group_restarts_completely_when_member_was_restarted_during_stop() {
    let mut world = World::new(&Make::plain(3, Strategy::OneForAll), 10);
    world.settle();
    let [first, second, third] = *world.starts() else { panic!("{:?}", world.starts()) };
    world.exit(first, ExitReason::Killed);
    world.request(Request::Terminate(Target::Key(second)));
    world.exit(second, ExitReason::Shutdown);
    world.request(Request::Restart(Target::Key(second)));
    world.bear(0, 0);
    world.exit(third, ExitReason::Shutdown);
    world.exit(second, ExitReason::Shutdown);
    world.settle();
    assert_eq!(world.starts()[3..], [second, first, second, third]);
}

#[test]
fn first_start_is_retried_while_later_sibling_is_starting() {
    let mut make = Make { retries_first_starts: true, ..Make::plain(2, Strategy::OneForOne) };
    make.policies[0].backoff = Backoff::exponential(Duration::from_secs(1), Duration::from_secs(8));
    let mut world = World::new(&make, 0);
    for _ in 0..3 {
        world.bear(0, 1);
        world.next_deadline();
    }
    let first = world.starts()[0];
    assert_eq!(world.starts()[2..], [first; 3]);
}

/// Returns a supervisor of three running children. The last one has a back-off.
fn with_slow_third(strategy: Strategy) -> World {
    let mut make = Make::plain(3, strategy);
    make.policies[2].backoff = Backoff::exponential(Duration::from_secs(1), Duration::from_secs(8));
    let mut world = World::new(&make, 10);
    world.settle();
    world
}

#[test]
fn child_that_waits_with_group_starts_after_change_of_strategy() {
    let reconfigure = |strategy| {
        let flags = SupervisorFlags { strategy, intensity: 10, ..SupervisorFlags::default() };
        Request::Reconfigure { flags, specs: Vec::new() }
    };
    let mut world = with_slow_third(Strategy::RestForOne);
    let [first, second, third] = *world.starts() else { panic!("{:?}", world.starts()) };
    world.exit(third, ExitReason::Killed);
    world.request(reconfigure(Strategy::OneForAll));
    // The first child waits with the third, until the failure of the second replaces their group.
    world.exit(first, ExitReason::Killed);
    world.request(reconfigure(Strategy::RestForOne));
    world.exit(second, ExitReason::Killed);
    world.heal();
    assert_eq!(world.starts()[3..], [first, second, third]);
}

#[test]
fn child_of_group_starts_after_change_of_order_and_failed_start() {
    let mut world = with_slow_third(Strategy::RestForOne);
    let [first, second, third] = *world.starts() else { panic!("{:?}", world.starts()) };
    world.exit(first, ExitReason::Killed);
    world.exit(third, ExitReason::Shutdown);
    world.exit(second, ExitReason::Shutdown);
    world.request(world.move_to_end(Some(first)));
    world.bear(0, 1);
    world.heal();
    assert_eq!(world.starts()[3..], [first, second, third, first]);
}
