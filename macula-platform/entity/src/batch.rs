//! Batches: concurrent calls to one owner share their requests, and concurrent jobs share a step of the host.
//!
//! A response has the outcomes that are ready, and the caller collects the rest. So no call waits for a slow entity. Only the
//! first attempt of a short call goes into a batch, so a failure of a batch costs each call one attempt at most.

pub(super) mod outbox;
pub(super) mod reports;
mod sender;
pub(super) mod served;

use std::task::Poll;
use std::time::Duration;

/// Maximum number of calls in a batch.
pub(super) const BATCH_CALLS_MAX: usize = 128;

/// Maximum length of a call in a batch, in bytes.
pub(super) const BATCHED_LEN_MAX: usize = 2 << 10;

/// Maximum length of the calls in a request, and of the outcomes in a response, in bytes. A longer outcome travels alone.
const BATCH_LEN_MAX: usize = 32 << 10;

/// Maximum time for which a call or an outcome waits for others.
const LINGER: Duration = Duration::from_millis(1);

/// Lets the tasks run that are ready. After Tokio's `yield_now`, one of them that blocks its thread would hold up this task.
async fn requeue() {
    if knob(0, 0) == 1 {
        return tokio::task::yield_now().await;
    } //K
    let mut is_queued = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut is_queued, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

pub(crate) fn knob(at: usize, default: usize) -> usize {
    static ALL: std::sync::LazyLock<[Option<usize>; 7]> = std::sync::LazyLock::new(|| {
        ["EYIELD", "EALONE", "EPACE", "ELINGER", "EREPORT", "ELARGE", "ERTT"]
            .map(|name| std::env::var(name).ok()?.parse().ok())
    });
    ALL.get(at).copied().flatten().unwrap_or(default)
}
