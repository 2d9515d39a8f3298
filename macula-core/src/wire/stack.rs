//! Limit of the stack that the encoding or decoding of one value takes.
//!
//! The scan limits the levels of a value, but the stack for one level depends on its type and on the build. Without
//! optimization, a `serde_json::Value` of some hundred levels overflows the stack of a thread, which ends the process.

use std::cell::Cell;

use serde::de;

/// Maximum stack for one value, in bytes. The threads of tokio have 2 MiB, and the callers need some of that.
const STACK_LEN_MAX: usize = 3 << 19;

/// Reason for which a value is refused.
pub(super) const TOO_DEEP: &str =
    "the value is nested too deeply: its type needs more than 1.5 MiB of stack";

thread_local! {
    /// Position of the stack at which this thread has begun to decode. The visitors of serde have no other way to share it.
    static START: Cell<Option<StackPosition>> = const { Cell::new(None) };
}

/// Address on the stack of this thread.
#[derive(Clone, Copy)]
pub(super) struct StackPosition(usize);

impl StackPosition {
    #[inline]
    pub(super) fn here() -> Self {
        let local = 0_u8;
        Self(std::ptr::from_ref(&local).addr())
    }

    /// Returns true if the stack has grown beyond its limit since this position.
    #[inline]
    pub(super) fn is_exhausted(self) -> bool {
        self.0.abs_diff(Self::here().0) > STACK_LEN_MAX
    }
}

/// Guard during which [`check`] measures the stack of this thread.
pub(super) struct StackMeasurement {
    /// Start of an enclosing measurement. A type may decode a blob within its own decoding, and both share the limit.
    outer: Option<StackPosition>,
}

impl StackMeasurement {
    #[inline]
    pub(super) fn begin() -> Self {
        let outer = START.get();
        START.set(Some(outer.unwrap_or_else(StackPosition::here)));
        Self { outer }
    }
}

impl Drop for StackMeasurement {
    #[inline]
    fn drop(&mut self) {
        START.set(self.outer);
    }
}

/// Fails if the stack has no space for a further level.
#[inline]
pub(super) fn check<E: de::Error>() -> Result<(), E> {
    if START.get().is_some_and(StackPosition::is_exhausted) {
        return Err(E::custom(TOO_DEEP));
    }
    Ok(())
}
