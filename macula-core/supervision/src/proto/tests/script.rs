//! Random supervisors and events for proptest.

use std::time::Duration;

use proptest::arbitrary::Arbitrary;
use proptest::prelude::{BoxedStrategy, any, prop};
use proptest::strategy::Strategy as Generate;

use crate::policy::{Backoff, ChildPolicy, Restart, Shutdown, Strategy};

/// A supervisor to be.
#[derive(Debug, Clone)]
pub(super) struct Make {
    pub(super) strategy: Strategy,
    pub(super) dynamic: bool,
    pub(super) policies: Vec<ChildPolicy>,
    /// Failures in a row under an earlier incarnation of the supervisor, and for how many seconds
    /// the child still waits. Missing for children without a past.
    pub(super) pasts: Vec<Option<(u32, u8)>>,
    /// The back-off of children that have an intensity of their own.
    pub(super) child_backoff: Option<Backoff>,
    /// Restarts in an hour after which a child is given up. Missing for children without such a limit.
    pub(super) limits: Vec<Option<u32>>,
    /// Time for which a dynamic supervisor stops in order.
    pub(super) order_limit: Option<Duration>,
    pub(super) retries_first_starts: bool,
}

impl Make {
    pub(super) fn plain(children: u8, strategy: Strategy) -> Self {
        let policies = vec![ChildPolicy::worker(); usize::from(children)];
        let (pasts, limits) = (Vec::new(), Vec::new());
        Self {
            strategy,
            dynamic: false,
            policies,
            pasts,
            child_backoff: None,
            limits,
            order_limit: None,
            retries_first_starts: false,
        }
    }
}

fn policies() -> impl Generate<Value = ChildPolicy> {
    let restarts =
        vec![Restart::Permanent, Restart::Permanent, Restart::Transient, Restart::Temporary];
    let second = Duration::from_secs(1);
    let bounds = vec![Shutdown::Brutal, Shutdown::Timeout(second), Shutdown::Timeout(second * 5)];
    let waits = vec![Backoff::NONE, Backoff::exponential(second, second * 8)];
    let last_incarnation = vec![None, Some(second * 2)];
    let picks = (
        prop::sample::select(restarts),
        prop::sample::select(bounds),
        prop::sample::select(waits),
        prop::sample::select(last_incarnation),
    );
    picks.prop_map(|(restart, shutdown, backoff, liveness)| ChildPolicy {
        restart,
        shutdown,
        backoff,
        liveness,
        ..ChildPolicy::worker()
    })
}

impl Arbitrary for Make {
    type Parameters = ();
    type Strategy = BoxedStrategy<Self>;

    fn arbitrary_with((): ()) -> BoxedStrategy<Self> {
        let strategies = vec![
            Strategy::OneForOne,
            Strategy::OneForAll,
            Strategy::RestForOne,
            Strategy::RestForOne,
        ];
        let parts = (
            prop::sample::select(strategies),
            prop::bool::weighted(0.2),
            prop::collection::vec(policies(), 0..6),
            prop::collection::vec(prop::option::weighted(0.2, (1_u32..9, 0_u8..9)), 0..6),
            prop::bool::weighted(0.2),
            prop::collection::vec(prop::option::weighted(0.3, 0_u32..3), 0..6),
        );
        let make = parts.prop_map(|(strategy, dynamic, policies, pasts, per_child, limits)| {
            let strategy = if dynamic { Strategy::OneForOne } else { strategy };
            let second = Duration::from_secs(1);
            let child_backoff = per_child.then(|| Backoff::exponential(second, second * 4));
            Self {
                strategy,
                dynamic,
                policies,
                pasts,
                child_backoff,
                limits,
                ..Self::plain(0, strategy)
            }
        });
        let order_limits = prop::option::of((0_u64..20).prop_map(Duration::from_secs));
        (make, order_limits, prop::bool::weighted(0.3))
            .prop_map(|(make, order_limit, retries_first_starts)| Self {
                order_limit,
                retries_first_starts,
                ..make
            })
            .boxed()
    }
}

/// Random event: its kind, and the child.
#[derive(Debug, Clone, Copy)]
pub(super) struct Op(pub(super) u8, pub(super) u8);

impl Arbitrary for Op {
    type Parameters = ();
    type Strategy = BoxedStrategy<Self>;

    fn arbitrary_with((): ()) -> BoxedStrategy<Self> {
        (any::<u8>(), any::<u8>()).prop_map(|(what, whom)| Self(what, whom)).boxed()
    }
}

impl Op {
    pub(super) const fn is_stop(self) -> bool {
        self.0 == 255
    }
}
