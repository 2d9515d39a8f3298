//! Batches: concurrent calls to one owner share their requests.
//!
//! A response has the outcomes that are ready, and the caller collects the rest. So no call waits for a slow entity. After an
//! unknown outcome, each call is repeated alone.

pub(crate) mod outbox;
pub(crate) mod served;

use std::time::Duration;

/// Maximum number of calls in a batch.
pub(crate) const BATCH_CALLS_MAX: usize = 128;

/// Maximum length of a call in a batch, in bytes.
pub(crate) const BATCHED_LEN_MAX: usize = 2 << 10;

/// Maximum length of the calls in a request, and of the outcomes in its first response, in bytes.
pub(crate) const BATCH_LEN_MAX: usize = 32 << 10;

/// Maximum time for which a call or an outcome waits for others.
pub(crate) const LINGER: Duration = Duration::from_millis(1);
