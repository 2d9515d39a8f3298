//! The enable-wins flag.

use crate::limits::UpdateRefused;
use crate::store::DotFun;
use crate::traits::{Crdt, Delta};
use crate::write::MutationContext;

/// Enable-wins flag: if it is enabled and disabled concurrently, it is enabled. A flag that was
/// never written is disabled.
///
/// As in Almeida, Shoker and Baquero, *Delta state replicated data types* (JPDC 2018).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EwFlag(DotFun<()>);

impl EwFlag {
    /// Returns `true` if the flag is enabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.0.is_bottom()
    }

    /// Returns a delta that enables the flag.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::DotsSpent`].
    pub fn enable(&self, write: &mut MutationContext<'_>) -> Result<Delta<Self>, UpdateRefused> {
        Ok(self.0.put((), write, |_| true)?.map(Self))
    }

    /// Returns a delta that disables the flag, as far as it is known here to be enabled.
    #[must_use]
    pub fn disable(&self) -> Delta<Self> {
        self.reset()
    }
}

crdt_type!(EwFlag, DotFun<()>, "ew-flag");
