//! The multi-value register.

use std::sync::Arc;

use crate::limits::UpdateRefused;
use crate::store::DotFun;
use crate::traits::{Crdt, Delta};
use crate::write::MutationContext;

/// Multi-value register. The values of concurrent writes all stay, until a write that has seen them
/// replaces them.
///
/// As in Shapiro, Preguiça, Baquero and Zawirski, *A comprehensive study of Convergent and Commutative
/// Replicated Data Types* (INRIA RR-7506, 2011), section 3.2.2.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MvRegister(DotFun<Arc<[u8]>>);

impl MvRegister {
    /// Returns the values, in the order of their writers. There are none if the register was never
    /// written or was cleared, and several after concurrent writes.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &Arc<[u8]>> {
        self.0.iter().map(|(_, value)| value)
    }

    /// Returns a delta that writes a value and replaces all those known here.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::ValueTooLong`], [`UpdateRefused::DotsSpent`].
    pub fn set(
        &self,
        value: impl Into<Arc<[u8]>>,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        let value = value.into();
        write.limits().check_value(&value)?;
        Ok(self.0.put(value, write, |_| true)?.map(Self))
    }

    /// Returns a delta that removes all values known here.
    #[must_use]
    pub fn clear(&self) -> Delta<Self> {
        self.reset()
    }
}

crdt_type!(MvRegister, DotFun<Arc<[u8]>>, "mv-register");
