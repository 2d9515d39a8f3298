//! Counters.

use std::collections::BTreeMap;

use macula_core::replica::ReplicaId;

use crate::codec::{ByteCursor, InvalidEncoding, put_ordered};
use crate::dot::Dot;
use crate::limits::UpdateRefused;
use crate::store::{DotFun, Payload};
use crate::traits::{Delta, Tidy};
use crate::write::MutationContext;

/// Total of a replica, under the dot of its last operation.
trait ReplicaTotal: Payload + Copy + Default {
    /// Returns the sum, or `None` if it overflows.
    fn plus(self, more: Self) -> Option<Self>;

    /// Returns the largest component of the total.
    fn largest(self) -> u64;
}

impl Payload for u64 {
    fn encode(&self, out: &mut Vec<u8>) {
        put_ordered(out, *self);
    }

    fn decode(from: &mut ByteCursor<'_>) -> Result<Self, InvalidEncoding> {
        from.ordered()
    }
}

impl ReplicaTotal for u64 {
    fn plus(self, more: Self) -> Option<Self> {
        self.checked_add(more)
    }

    fn largest(self) -> u64 {
        self
    }
}

/// Sum of the additions and sum of the subtractions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct PnTotal {
    up: u64,
    down: u64,
}

impl Payload for PnTotal {
    fn encode(&self, out: &mut Vec<u8>) {
        put_ordered(out, self.up);
        put_ordered(out, self.down);
    }

    fn decode(from: &mut ByteCursor<'_>) -> Result<Self, InvalidEncoding> {
        Ok(Self { up: from.ordered()?, down: from.ordered()? })
    }
}

impl ReplicaTotal for PnTotal {
    fn plus(self, more: Self) -> Option<Self> {
        Some(Self { up: self.up.checked_add(more.up)?, down: self.down.checked_add(more.down)? })
    }

    fn largest(self) -> u64 {
        self.up.max(self.down)
    }
}

/// Returns the total of each replica. Reordered deltas can leave several dots of one replica, of
/// which the last includes the others.
fn totals<T: ReplicaTotal>(state: &DotFun<T>) -> impl Iterator<Item = (Dot, T)> {
    let mut live = state.iter().peekable();
    std::iter::from_fn(move || {
        let (mut dot, mut total) = live.next()?;
        while let Some((later, more)) = live.next_if(|(next, _)| next.replica == dot.replica) {
            dot = later;
            total = more;
        }
        Some((dot, *total))
    })
}

fn total_of<T: ReplicaTotal>(replica: ReplicaId, state: &DotFun<T>) -> T {
    let own = state.iter().rev().find(|(dot, _)| dot.replica == replica);
    own.map_or_else(T::default, |(_, total)| *total)
}

fn count<T: ReplicaTotal>(
    state: &DotFun<T>,
    more: T,
    write: &mut MutationContext<'_>,
) -> Result<Delta<DotFun<T>>, UpdateRefused> {
    let replica = write.replica();
    let before = total_of(replica, state);
    let full = UpdateRefused::CounterFull { counted: before.largest(), more: more.largest() };
    let after = before.plus(more).ok_or(full)?;
    state.put(after, write, |dot| dot.replica == replica)
}

/// Returns a delta that adds up the totals of each node's departed incarnations, under the last of
/// them. All nodes that have left the bucket count as one.
fn fold<T: ReplicaTotal>(state: &DotFun<T>, tidy: &Tidy<'_>) -> Option<Delta<DotFun<T>>> {
    let mut by_node: BTreeMap<Option<u64>, Vec<(Vec<Dot>, T)>> = BTreeMap::new();
    for (dot, total) in totals(state).filter(|(dot, _)| tidy.departed.contains(&dot.replica)) {
        // All dots of the replica, of which the last includes the others.
        let of_replica = state.iter().map(|(dot, _)| dot).filter(|one| one.replica == dot.replica);
        let node = if tidy.has_left(dot.replica) { None } else { Some(dot.replica.node) };
        let groups = by_node.entry(node).or_default();

        // Totals whose sum would overflow stay separate.
        if let Some((dots, sum)) = groups.last_mut()
            && let Some(new_sum) = sum.plus(total)
        {
            *sum = new_sum;
            dots.extend(of_replica);
        } else {
            groups.push((of_replica.collect(), total));
        }
    }

    let groups = by_node.into_values().flatten().filter(|(dots, _)| dots.len() > 1);
    let delta = DotFun::folded(groups);
    (!delta.is_empty()).then_some(delta)
}

/// Counter that only grows.
///
/// Each replica has its own total, and the value is the sum. Removing the counter removes the
/// totals that the remover has seen. If a replica counts meanwhile, its whole total stays,
/// including what it had counted before.
///
/// As in Shapiro, Preguiça, Baquero and Zawirski, *A comprehensive study of Convergent and
/// Commutative Replicated Data Types* (INRIA RR-7506, 2011), section 3.1.2.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GCounter(DotFun<u64>);

impl GCounter {
    /// Returns the value.
    #[must_use]
    pub fn value(&self) -> u128 {
        totals(&self.0).map(|(_, total)| u128::from(total)).sum()
    }

    /// Returns a delta that adds to the counter.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::CounterFull`], [`UpdateRefused::DotsSpent`].
    pub fn increment(
        &self,
        by: u64,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        Ok(count(&self.0, by, write)?.map(Self))
    }
}

crdt_type!(GCounter, DotFun<u64>, "g-counter", {
    fn tidy(&self, tidy: &Tidy<'_>, _write: &mut MutationContext<'_>) -> Option<Delta<Self>> {
        Some(fold(&self.0, tidy)?.map(Self))
    }
});

/// Counter that grows and shrinks. The value can drop below zero: two disconnected replicas can
/// both subtract an amount that exists only once.
///
/// Removals, and the source, are those of [`GCounter`]; section 3.1.3.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PnCounter(DotFun<PnTotal>);

impl PnCounter {
    /// Returns the value.
    #[must_use]
    pub fn value(&self) -> i128 {
        totals(&self.0).map(|(_, total)| i128::from(total.up) - i128::from(total.down)).sum()
    }

    /// Returns a delta that adds to the counter.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::CounterFull`], [`UpdateRefused::DotsSpent`].
    pub fn increment(
        &self,
        by: u64,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        Ok(count(&self.0, PnTotal { up: by, down: 0 }, write)?.map(Self))
    }

    /// Returns a delta that subtracts from the counter.
    ///
    /// # Errors
    ///
    /// As [`increment`](Self::increment).
    pub fn decrement(
        &self,
        by: u64,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        Ok(count(&self.0, PnTotal { up: 0, down: by }, write)?.map(Self))
    }
}

crdt_type!(PnCounter, DotFun<PnTotal>, "pn-counter", {
    fn tidy(&self, tidy: &Tidy<'_>, _write: &mut MutationContext<'_>) -> Option<Delta<Self>> {
        Some(fold(&self.0, tidy)?.map(Self))
    }
});
