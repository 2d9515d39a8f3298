//! A model of the restarts that count against the intensity, and of the stored failures.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::exit::ExitReason;
use crate::path::ChildId;
use crate::policy::{Backoff, ChildPolicy, Strategy, SupervisorFlags};
use crate::proto::{ChildKey, FailureRow, LifecycleChange, Output};

use super::script::Make;
use super::world::World;

/// Restarts that the supervisor reported.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    /// The intensity applies to each child alone.
    per_child: bool,
    /// Restarts without a back-off.
    immediate: Vec<Instant>,
    /// Delays of all restarts, in milliseconds.
    delays: Vec<u64>,
    /// Children with an intensity of their own: its limit, and their restarts since they were last given up.
    limited: BTreeMap<ChildId, (u32, u32)>,
    kept: BTreeMap<ChildKey, FailureRow>,
    booted: bool,
}

impl Restarts {
    pub(super) fn new(make: &Make) -> Self {
        let limited = make.limits.iter().enumerate().filter_map(|(at, limit)| {
            Some((ChildId::new(format!("c{at}")).unwrap(), ((*limit)?, 0)))
        });
        Self {
            per_child: make.child_backoff.is_some(),
            limited: limited.collect(),
            ..Self::default()
        }
    }

    /// Only restarts without a back-off count, and one more than the intensity ends the supervisor.
    pub(super) fn check(&mut self, now: Instant, flags: SupervisorFlags, output: &Output<u32>) {
        if self.per_child {
            let gives_up =
                matches!(output, Output::Event { change: LifecycleChange::Meltdown, .. });
            assert!(!gives_up, "the supervisor gave up");
        }
        let recent = |restarts: &Self| {
            let counts = |at: &&Instant| now.duration_since(**at) <= flags.period;
            restarts.immediate.iter().filter(counts).count()
        };
        let intensity = usize::try_from(flags.intensity).unwrap();
        if let Output::Event { id: Some(id), change, .. } = output
            && let Some((limit, restarts)) = self.limited.get_mut(id)
        {
            if matches!(change, LifecycleChange::GivenUp) {
                assert_eq!(std::mem::take(restarts), *limit, "{id} was given up early");
            }
            *restarts += u32::from(matches!(change, LifecycleChange::Restarting { .. }));
            assert!(restarts <= limit, "{id} has more restarts than its intensity allows");
            return;
        }
        match output {
            Output::Event { change: LifecycleChange::Restarting { delay_ms }, .. } => {
                self.delays.push(*delay_ms);
                if *delay_ms == 0 && !self.per_child {
                    self.immediate.push(now);
                    assert!(recent(self) <= intensity, "more restarts than the intensity allows");
                }
            }
            Output::Event { change: LifecycleChange::Meltdown, .. } => {
                assert_eq!(recent(self), intensity, "the supervisor gave up early");
            }
            Output::KeepFailures { key, failures } => {
                self.kept.insert(*key, *failures);
            }
            Output::Booted => self.booted = true,
            _ => {}
        }
    }
}

const SECOND: Duration = Duration::from_secs(1);

fn delayed() -> ChildPolicy {
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(SECOND, SECOND * 8) };
    ChildPolicy { backoff, ..ChildPolicy::worker() }
}

/// Three children, of which the second has a back-off.
fn three(strategy: Strategy) -> Make {
    let policies = vec![ChildPolicy::worker(), delayed(), ChildPolicy::worker()];
    Make { policies, ..Make::plain(3, strategy) }
}

/// Returns a restarted supervisor whose second child was waiting for its fifth restart.
fn restarted(strategy: Strategy) -> World {
    let mut world = World::new(&three(strategy), 1);
    world.settle();
    let second = world.starts()[1];
    for _ in 0..5 {
        world.settle();
        world.exit(second, ExitReason::Killed);
    }
    assert_eq!(world.restarts.delays, [1000, 2000, 4000, 8000, 8000]);
    let failures = world.restarts.kept[&second];
    assert_eq!((failures.count, failures.retry_at), (5, world.now() + SECOND * 8));
    let pasts = vec![None, Some((failures.count, 8)), None];
    World::new(&Make { pasts, ..three(strategy) }, 1)
}

#[test]
fn supervisor_does_not_count_restart_after_backoff() {
    let make = Make { policies: vec![delayed()], ..Make::plain(1, Strategy::OneForOne) };
    let mut world = World::new(&make, 0);
    for _ in 0..100 {
        world.settle();
        let child = world.starts()[0];
        world.exit(child, ExitReason::Killed);
    }
    world.settle();
    assert_eq!(world.starts().len(), 101);
}

#[test]
fn child_backoff_continues_after_supervisor_restart() {
    let mut world = restarted(Strategy::OneForOne);
    let began = world.now();
    world.bear(0, 0);
    world.bear(0, 0);
    // The siblings are up, and so is the supervisor.
    assert!(world.restarts.booted);
    assert_eq!((world.starts().len(), world.now()), (2, began));
    world.settle();
    assert_eq!((world.starts().len(), world.now()), (3, began + SECOND * 8));
    // The next failure is one more in the row.
    world.exit(world.starts()[2], ExitReason::Killed);
    assert_eq!(world.restarts.delays, [8000]);
}

#[test]
fn group_waits_for_child_backoff_after_supervisor_restart() {
    for (strategy, up) in [(Strategy::RestForOne, 1), (Strategy::OneForAll, 0)] {
        let mut world = restarted(strategy);
        let began = world.now();
        if up > 0 {
            world.bear(0, 0);
        }
        assert!(world.restarts.booted, "{strategy:?}");
        assert_eq!(world.starts().len(), up, "{strategy:?}");
        world.settle();
        assert_eq!((world.starts().len(), world.now()), (3, began + SECOND * 8), "{strategy:?}");
        assert!(world.starts().is_sorted(), "{strategy:?}");
    }
}

#[test]
fn supervisor_starts_without_child_that_fails_again() {
    for strategy in [Strategy::OneForOne, Strategy::RestForOne, Strategy::OneForAll] {
        let make = Make { pasts: vec![None, Some((1, 0)), None], ..three(strategy) };
        let mut world = World::new(&make, 1);
        world.bear(0, 0);
        world.bear(0, 1);
        world.settle();
        world.heal();
        assert!(world.restarts.booted, "{strategy:?}");
        assert_eq!(world.restarts.delays, [2000], "{strategy:?}");
    }
}

/// Two children without a back-off, each with an intensity of its own.
fn independent(intensity: u32) -> World {
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(SECOND, SECOND * 4) };
    let make = Make { child_backoff: Some(backoff), ..Make::plain(2, Strategy::OneForOne) };
    let mut world = World::new(&make, intensity);
    world.settle();
    world
}

#[test]
fn child_is_delayed_when_exceeding_its_own_intensity() {
    let mut world = independent(3);
    let [first, second] = *world.starts() else { panic!("{:?}", world.starts()) };
    for _ in 0..7 {
        world.exit(first, ExitReason::Killed);
        world.settle();
    }
    assert_eq!(world.restarts.delays, [0, 0, 0, 1000, 2000, 4000, 4000]);
    // The sibling has its own intensity.
    world.exit(second, ExitReason::Killed);
    assert_eq!(world.restarts.delays.last(), Some(&0));
}

#[test]
fn child_restarts_immediately_after_long_uptime() {
    let mut world = independent(1);
    let first = world.starts()[0];
    for _ in 0..3 {
        world.exit(first, ExitReason::Killed);
        world.settle();
    }
    world.pass(Duration::from_secs(60));
    world.exit(first, ExitReason::Killed);
    assert_eq!(world.restarts.delays, [0, 1000, 2000, 0]);
}
