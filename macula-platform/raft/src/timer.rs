//! Clock for the timeouts and leases of a member.

use std::fmt::Debug;
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::network::BoxedFuture;

/// Clock that can be awaited. In tests it may run at another rate, or stop.
pub trait Timer: Debug + Send + Sync {
    /// Returns the time, which is monotonic.
    fn now(&self) -> Instant;

    /// Waits until that time. If the wait ends early, the caller repeats it.
    fn until(&self, at: Instant) -> BoxedFuture<'static, ()>;
}

/// Tokio's clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ticking;

impl Timer for Ticking {
    fn now(&self) -> Instant {
        TokioClock.now()
    }

    fn until(&self, at: Instant) -> BoxedFuture<'static, ()> {
        Box::pin(tokio::time::sleep_until(at.into()))
    }
}

/// Returns the time of Tokio's clock, for timeouts on which no lease depends.
pub fn now() -> Instant {
    TokioClock.now()
}
