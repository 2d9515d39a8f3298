//! Atomic updates that consist of several changes.

use super::context::DotSet;
use super::traits::{Crdt, Delta};
use crate::limits::UpdateRefused;

/// Builder that combines several changes of one state into one delta. If one change is refused,
/// none applies.
///
/// ```
/// use macula_platform_crdt::DeltaBuilder;
/// use macula_platform_crdt::bucket::Bucket;
/// use macula_platform_crdt::types::OrSet;
/// # use macula_core::replica::ReplicaId;
/// # use std::time::Duration;
/// # let now = Duration::from_secs(1_700_000_000);
///
/// let mut bucket = Bucket::new(ReplicaId { node: 1, incarnation: 1 }, Default::default())?;
/// bucket.update("team", now, |team: &OrSet, write| team.add(*b"ada", write))?;
/// // Ben replaces ada atomically: no reader sees both, or neither.
/// bucket.update("team", now, |team: &OrSet, write| {
///     let mut changes = DeltaBuilder::of(team);
///     changes.make(|team| Ok(team.remove(b"ada")))?;
///     changes.make(|team| team.add(*b"ben", write))?;
///     Ok(changes.finish())
/// })?;
/// let team = bucket.read::<OrSet>("team")?.ok_or("no team")?;
/// assert!(team.contains(b"ben") && team.len() == 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct DeltaBuilder<'a, C> {
    before: &'a C,
    /// The state after all changes so far, if there was more than one.
    after: Option<C>,
    delta: Option<Delta<C>>,
}

impl<'a, C: Crdt> DeltaBuilder<'a, C> {
    /// Creates a builder without changes.
    #[must_use]
    pub const fn of(before: &'a C) -> Self {
        Self { before, after: None, delta: None }
    }

    /// Makes another change, which sees the state after all previous ones. The second change clones
    /// the state.
    ///
    /// # Errors
    ///
    /// The error of `change`. Previous changes are kept.
    pub fn make(
        &mut self,
        change: impl FnOnce(&C) -> Result<Delta<C>, UpdateRefused>,
    ) -> Result<(), UpdateRefused> {
        let Some(delta) = &mut self.delta else {
            self.delta = Some(change(self.before)?);
            return Ok(());
        };

        let after = self.after.get_or_insert_with(|| {
            let mut after = self.before.clone();
            apply(&mut after, delta);
            after
        });

        let more = change(after)?;
        apply(after, &more);
        delta.join(&more);
        Ok(())
    }

    /// Returns the delta of all changes. It is empty if there were none.
    #[must_use]
    pub fn finish(self) -> Delta<C> {
        self.delta.unwrap_or_default()
    }
}

/// Joins a delta that was just made. Its dots are new to every context, so no context is needed.
fn apply<C: Crdt>(state: &mut C, delta: &Delta<C>) {
    state.join(&DotSet::default(), &delta.state, &delta.context);
}
