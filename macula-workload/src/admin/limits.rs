//! Limits of the admin interfaces.

use tokio::sync::{Semaphore, SemaphorePermit};

use super::request::RequestFailure;

/// Maximum number of concurrent event streams in one process. Further ones are refused.
const FOLLOWERS_MAX: usize = 64;

static FOLLOWERS: Semaphore = Semaphore::const_new(FOLLOWERS_MAX);

/// Permission for one open stream.
pub(super) struct StreamPermit {
    _permit: SemaphorePermit<'static>,
}

impl StreamPermit {
    /// Returns a permit, unless too many streams are open.
    pub(super) fn acquire() -> Result<Self, RequestFailure> {
        let permit = FOLLOWERS.try_acquire().map_err(|_none| {
            RequestFailure::Failed(format!(
                "too many open streams (at most {FOLLOWERS_MAX}): close another one first"
            ))
        })?;
        Ok(Self { _permit: permit })
    }
}
