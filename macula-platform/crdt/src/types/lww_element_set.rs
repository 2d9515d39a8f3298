//! The last-writer-wins element set.

use std::sync::Arc;

use macula_core::hlc::Timestamp;

use crate::codec::{ByteCursor, InvalidEncoding};
use crate::limits::UpdateRefused;
use crate::store::{DotFun, Payload};
use crate::traits::{Delta, Tidy};
use crate::write::MutationContext;

use super::{OrMap, Stamped};

impl Payload for bool {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn decode(from: &mut ByteCursor<'_>) -> Result<Self, InvalidEncoding> {
        let offset = from.offset();
        match from.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(InvalidEncoding::Form { offset, what: "invalid boolean" }),
        }
    }
}

/// Additions and removals of one element, each with its timestamp.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct ElementRecord(DotFun<Stamped<bool>>);

impl ElementRecord {
    fn is_added(&self) -> bool {
        self.0.winner().is_some_and(|(_, mark)| mark.value)
    }

    fn set(
        &self,
        value: bool,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        let at = write.stamp();
        Ok(self.0.put(Stamped { at, value }, write, |_| true)?.map(Self))
    }
}

crdt_type!(ElementRecord, DotFun<Stamped<bool>>, "lww-mark", {
    fn latest(&self) -> Option<Timestamp> {
        self.0.latest()
    }

    /// Removes losing writes that every member has seen. Removes all writes if these are stable and
    /// a removal has won.
    fn tidy(&self, tidy: &Tidy<'_>, _write: &mut MutationContext<'_>) -> Option<Delta<Self>> {
        let is_stable = tidy.stable.includes(&self.dots());
        if is_stable && !self.is_added() && !self.is_bottom() {
            return Some(self.reset());
        }
        Some(self.0.without_losers(tidy)?.map(Self))
    }
});

/// Last-writer-wins element set: of a concurrent addition and removal of an element the later one
/// counts, by the clocks of the writers.
///
/// A removal leaves its timestamp in the set until every member has seen it, and counts for the
/// limit of elements. If removals need not win over additions that they have not seen, an
/// [`OrSet`](super::OrSet) avoids this cost.
///
/// As in Shapiro, Preguiça, Baquero and Zawirski, *A comprehensive study of Convergent and
/// Commutative Replicated Data Types* (INRIA RR-7506, 2011), section 3.3.3.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct LwwElementSet(OrMap<ElementRecord>);

impl LwwElementSet {
    /// Returns `true` if an element is in the set.
    #[must_use]
    pub fn contains(&self, element: &[u8]) -> bool {
        self.0.get(element).is_some_and(ElementRecord::is_added)
    }

    /// Returns the elements in order. Removed elements that are still stored are skipped.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<[u8]>> {
        self.0.iter().filter(|(_, mark)| mark.is_added()).map(|(element, _)| element)
    }

    /// Returns the number of stored elements, including removed ones.
    #[must_use]
    pub fn marks_len(&self) -> usize {
        self.0.len()
    }

    /// Returns a delta that adds an element.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused`] if the element is too long, or not stored yet and the limit is reached.
    pub fn add(
        &self,
        element: impl Into<Arc<[u8]>>,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        self.mark(element, true, write)
    }

    /// Returns a delta that removes an element, and overrides earlier additions that have not
    /// arrived yet.
    ///
    /// # Errors
    ///
    /// As [`add`](Self::add).
    pub fn remove(
        &self,
        element: impl Into<Arc<[u8]>>,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        self.mark(element, false, write)
    }

    fn mark(
        &self,
        element: impl Into<Arc<[u8]>>,
        added: bool,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        Ok(self.0.update(element, write, |mark, write| mark.set(added, write))?.map(Self))
    }
}

crdt_type!(LwwElementSet, OrMap<ElementRecord>, "lww-element-set", {
    fn latest(&self) -> Option<Timestamp> {
        self.0.latest()
    }

    fn tidy(&self, tidy: &Tidy<'_>, write: &mut MutationContext<'_>) -> Option<Delta<Self>> {
        Some(self.0.tidy(tidy, write)?.map(Self))
    }
});
