//! The observed-remove set.

use std::sync::Arc;

use crate::limits::UpdateRefused;
use crate::traits::Delta;
use crate::write::MutationContext;

use super::{EwFlag, OrMap};

/// Observed-remove set: an addition wins over a concurrent removal. A removed element leaves
/// nothing behind.
///
/// As in Bieniusa et al., *An optimized conflict-free replicated set* (INRIA RR-8083, 2012).
///
#[cfg_attr(not(doctest), doc = include_str!("../../doc/or_set.md"))]
///
/// The same conflict between two replicas without a node:
///
/// ```
/// use macula_platform_crdt::bucket::Bucket;
/// use macula_platform_crdt::types::OrSet;
/// # use macula_core::replica::ReplicaId;
/// # use std::time::Duration;
/// # let now = Duration::from_secs(1_700_000_000);
///
/// let mut here = Bucket::new(ReplicaId { node: 1, incarnation: 1 }, Default::default())?;
/// let mut there = Bucket::new(ReplicaId { node: 2, incarnation: 1 }, Default::default())?;
///
/// let added = here.update("lobby", now, |set: &OrSet, write| set.add(*b"ada", write))?;
/// there.join(&added, now)?;
/// // Concurrently, one replica removes ada, and the other adds her again.
/// let removed = there.update("lobby", now, |set: &OrSet, _| Ok(set.remove(b"ada")))?;
/// let again = here.update("lobby", now, |set: &OrSet, write| set.add(*b"ada", write))?;
/// there.join(&again, now)?;
/// here.join(&removed, now)?;
/// assert!(here.read::<OrSet>("lobby")?.is_some_and(|set| set.contains(b"ada")));
/// assert!(there.read::<OrSet>("lobby")?.is_some_and(|set| set.contains(b"ada")));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Default)]
pub struct OrSet(OrMap<EwFlag>);

impl OrSet {
    /// Returns `true` if an element is in the set.
    #[must_use]
    pub fn contains(&self, element: &[u8]) -> bool {
        self.0.contains(element)
    }

    /// Returns the elements in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<[u8]>> {
        self.0.iter().map(|(element, _)| element)
    }

    /// Returns the number of elements.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a delta that adds an element. An existing element is added again, so that removals
    /// that have not seen this addition do not remove it.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused`] if the element is too long, or new and the limit is reached.
    pub fn add(
        &self,
        element: impl Into<Arc<[u8]>>,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        Ok(self.0.update(element, write, EwFlag::enable)?.map(Self))
    }

    /// Returns a delta that removes an element, as far as it is known here to be in the set.
    #[must_use]
    pub fn remove(&self, element: &[u8]) -> Delta<Self> {
        self.0.remove(element).map(Self)
    }
}

crdt_type!(OrSet, OrMap<EwFlag>, "or-set");
