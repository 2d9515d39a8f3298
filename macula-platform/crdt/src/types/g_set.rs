//! The grow-only set.

use std::sync::Arc;

use crate::limits::UpdateRefused;
use crate::traits::Delta;
use crate::write::MutationContext;

use super::OrSet;

/// Grow-only set. Elements are removed only with the whole key or map that contains the set.
///
/// As in Shapiro, Preguiça, Baquero and Zawirski, *A comprehensive study of Convergent and
/// Commutative Replicated Data Types* (INRIA RR-7506, 2011), section 3.3.1.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct GSet(OrSet);

impl GSet {
    /// Returns `true` if an element is in the set.
    #[must_use]
    pub fn contains(&self, element: &[u8]) -> bool {
        self.0.contains(element)
    }

    /// Returns the elements in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<[u8]>> {
        self.0.iter()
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

    /// Returns a delta that adds an element.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused`] if the element is too long, or new and the limit is reached.
    pub fn add(
        &self,
        element: impl Into<Arc<[u8]>>,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        Ok(self.0.add(element, write)?.map(Self))
    }
}

crdt_type!(GSet, OrSet, "g-set");
