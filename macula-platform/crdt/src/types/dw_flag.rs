//! The disable-wins flag.

use crate::limits::UpdateRefused;
use crate::store::DotFun;
use crate::traits::{Crdt, Delta};
use crate::write::MutationContext;

/// Disable-wins flag: if it is enabled and disabled concurrently, it is disabled. A flag that was
/// never written is enabled.
///
/// As in Almeida, Shoker and Baquero, *Delta state replicated data types* (JPDC 2018).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DwFlag(DotFun<()>);

impl DwFlag {
    /// Returns `true` if the flag is enabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.0.is_bottom()
    }

    /// Returns a delta that disables the flag.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::DotsSpent`].
    pub fn disable(&self, write: &mut MutationContext<'_>) -> Result<Delta<Self>, UpdateRefused> {
        Ok(self.0.put((), write, |_| true)?.map(Self))
    }

    /// Returns a delta that enables the flag, as far as it is known here to be disabled.
    #[must_use]
    pub fn enable(&self) -> Delta<Self> {
        self.reset()
    }
}

crdt_type!(DwFlag, DotFun<()>, "dw-flag");
