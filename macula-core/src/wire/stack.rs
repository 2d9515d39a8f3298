//! Limit of the stack that the decoding of one value takes.
//!
//! The scan limits the levels of a value, but the stack for one level depends on its type and on the build. Without
//! optimization, a `serde_json::Value` of some hundred levels overflows the stack of a thread, which ends the process.

use std::cell::Cell;

use serde::de;

/// Maximum stack for one value, in bytes. The threads of tokio have 2 MiB, and the callers need some of that.
const STACK_LEN_MAX: usize = 3 << 19;

thread_local! {
    /// Position of the stack at which this thread has begun to decode. The visitors of serde have no other way to share it.
    static START: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Guard during which [`check`] measures the stack of this thread.
pub(super) struct StackMeasurement {
    /// Start of an enclosing measurement. A type may decode a blob within its own decoding, and both share the limit.
    outer: Option<usize>,
}

impl StackMeasurement {
    #[inline]
    pub(super) fn begin() -> Self {
        let outer = START.get();
        START.set(Some(outer.unwrap_or_else(position)));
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
    let used = START.get().map_or(0, |start| start.abs_diff(position()));
    if used > STACK_LEN_MAX {
        return Err(E::custom(
            "the value is nested too deeply: its type needs more than 1.5 MiB of stack",
        ));
    }
    Ok(())
}

#[inline]
fn position() -> usize {
    let local = 0_u8;
    std::ptr::from_ref(&local).addr()
}
