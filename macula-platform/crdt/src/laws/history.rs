//! Histories: operations of replicas, and the resulting states.

use std::time::Duration;

use macula_core::random::SeededRng;
use macula_core::replica::ReplicaId;
use proptest::prelude::*;

use super::model::{Act, EventSet, EventView, Viewed};
use super::{Causal, ModeledCrdt};
use crate::limits::Limits;
use crate::stamps::WriteClock;
use crate::traits::Delta;
use crate::write::MutationContext;

const REPLICAS: usize = 3;

/// The most steps of a history.
const STEPS_MAX: usize = 14;

/// Step of a history.
#[derive(Debug, Clone)]
pub(super) enum ReplicaStep<O> {
    /// Action of a replica, at a wall clock time in milliseconds.
    Do(usize, Act<O>, u64),
    /// Merge of the second replica's state into the first.
    Merge(usize, usize),
    /// A delta, counted from the last one, reaches a replica.
    Deliver(usize, usize),
    /// A replica goes on as its next incarnation, and has forgotten all or nothing.
    Restart(usize, bool),
}

/// All that happens, and in which order deltas come to one that was not there.
#[derive(Debug, Clone)]
pub(super) struct History<O> {
    steps: Vec<ReplicaStep<O>>,
    seed: u64,
}

impl<O: std::fmt::Debug + Clone + 'static> History<O> {
    pub(super) fn any(op: BoxedStrategy<O>) -> impl Strategy<Value = Self> {
        let one = 0..REPLICAS;
        let other = 1..REPLICAS;
        let act = prop_oneof![9 => op.prop_map(Act::Do), 1 => Just(Act::Reset)];

        let step = prop_oneof![
            6 => (one.clone(), act, 0..4_u64).prop_map(|(at, act, now)| ReplicaStep::Do(at, act, now)),
            2 => (one.clone(), other).prop_map(|(at, by)| ReplicaStep::Merge(at, (at + by) % REPLICAS)),
            3 => (0..6_usize, one.clone()).prop_map(|(back, to)| ReplicaStep::Deliver(back, to)),
            1 => (one, any::<bool>()).prop_map(|(at, forgets)| ReplicaStep::Restart(at, forgets)),
        ];
        (prop::collection::vec(step, 0..STEPS_MAX), any::<u64>())
            .prop_map(|(steps, seed)| Self { steps, seed })
    }
}

/// Planted bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CrdtLawDefect {
    /// A replica that has forgotten what it wrote goes on as the same incarnation.
    ReusedDot,
    /// Ties are broken the other way than the model does.
    OtherTies,
}

/// A replica, and the events that it has seen.
#[derive(Debug, Clone)]
pub(super) struct ModelReplica<C> {
    id: ReplicaId,
    counter: u64,
    pub(super) causal: Causal<C>,
    pub(super) seen: EventSet,
}

/// Something that a replica did.
#[derive(Debug, Clone)]
pub(super) struct Event<C: ModeledCrdt> {
    pub(super) delta: Delta<C>,
    viewed: Viewed<C::Op>,
}

/// Replicas after a history.
#[derive(Debug, Clone)]
pub(super) struct ReplicaGroup<C: ModeledCrdt> {
    pub(super) replicas: Vec<ModelReplica<C>>,
    pub(super) events: Vec<Event<C>>,
    limits: Limits,
    bug: Option<CrdtLawDefect>,
    seed: u64,
}

impl<C: ModeledCrdt> ReplicaGroup<C> {
    pub(super) fn run(history: &History<C::Op>, bug: Option<CrdtLawDefect>) -> Self {
        let replicas = (1..).take(REPLICAS).map(|node| ModelReplica {
            id: ReplicaId { node, incarnation: 1 },
            counter: 0,
            causal: Causal::default(),
            seen: EventSet::default(),
        });
        let mut world = Self {
            replicas: replicas.collect(),
            events: Vec::new(),
            limits: Limits::default(),
            bug,
            seed: history.seed,
        };
        for step in &history.steps {
            world.step(step);
        }
        world
    }

    fn step(&mut self, step: &ReplicaStep<C::Op>) {
        match step {
            ReplicaStep::Do(at, act, now) => self.act(*at, act, *now),
            ReplicaStep::Merge(at, from) => {
                let causal = self.replicas[*from].causal.clone();
                let seen = self.replicas[*from].seen;
                let replica = &mut self.replicas[*at];
                replica.causal.join(&causal.state, &causal.context);
                replica.seen = replica.seen.and(seen);
            }
            ReplicaStep::Deliver(back, to) => {
                let index = self.events.len().checked_sub(back + 1);
                if let Some((index, event)) = index.and_then(|at| Some((at, self.events.get(at)?)))
                {
                    let replica = &mut self.replicas[*to];
                    replica.causal.join(&event.delta.state, &event.delta.context);
                    replica.seen.insert(index);
                }
            }
            ReplicaStep::Restart(at, forgets) => {
                let replica = &mut self.replicas[*at];
                if *forgets {
                    replica.causal = Causal::default();
                    replica.seen = EventSet::default();
                }
                match self.bug {
                    Some(CrdtLawDefect::ReusedDot) if *forgets => replica.counter = 0,
                    Some(CrdtLawDefect::ReusedDot) => {}
                    _ => {
                        replica.id = replica.id.next_incarnation();
                        replica.counter = 0;
                    }
                }
            }
        }
    }

    /// A replica does something. Wall clocks are arbitrary, and so are timestamps.
    fn act(&mut self, at: usize, act: &Act<C::Op>, now: u64) {
        let id = self.events.len();
        let replica = &mut self.replicas[at];
        let stamps = WriteClock::default();
        let now = Duration::from_millis(now);
        let range = (replica.counter, u64::MAX);
        let mut write = MutationContext::new(replica.id, range, stamps, now, &self.limits);
        let stamp = WriteClock::default().tick(now);

        let delta = match act {
            Act::Do(op) => replica.causal.state.mutate(op, &mut write).unwrap(),
            Act::Reset => replica.causal.state.reset(),
        };
        (replica.counter, _) = write.spent();
        replica.causal.join(&delta.state, &delta.context);

        let seen = replica.seen;
        replica.seen.insert(id);
        let viewed = Viewed { id, replica: replica.id, stamp, act: act.clone(), seen };
        self.events.push(Event { delta, viewed });
    }

    /// The events of which `seen` have been seen.
    pub(super) fn view(&self, seen: EventSet) -> EventView<C::Op> {
        let mut events: Vec<_> = self.events.iter().map(|event| event.viewed.clone()).collect();
        if self.bug == Some(CrdtLawDefect::OtherTies) {
            events.iter_mut().for_each(|event| event.replica.node = u64::MAX - event.replica.node);
        }
        EventView::new(events, seen)
    }

    /// All events in another order, with some of them twice.
    pub(super) fn shuffled(&self) -> impl Iterator<Item = &Event<C>> {
        let mut entropy = SeededRng::from_seed(self.seed);
        let mut order: Vec<(u64, usize)> = Vec::new();
        for index in 0..self.events.len() {
            order.push((entropy.next_u64(), index));
            if entropy.gen_bool(0.2) {
                order.push((entropy.next_u64(), index));
            }
        }
        order.sort_unstable();
        order.into_iter().map(|(_, index)| &self.events[index])
    }

    /// The events that any replica has seen.
    pub(super) fn known(&self) -> impl Iterator<Item = &Event<C>> {
        let all = self.replicas.iter().fold(EventSet::default(), |all, at| all.and(at.seen));
        self.events.iter().filter(move |event| all.contains(event.viewed.id))
    }
}
