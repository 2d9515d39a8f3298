//! The future of [`Map::for_each_live`](super::Map::for_each_live), with its options.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use macula_core::supervision::{Backoff, ExitReason};
use parking_lot::Mutex;

use super::entry::Entry;
use super::handling::{HandlerError, HandlingOptions};

/// Future that handles the matching entries of a map. See [`Map::for_each_live`](crate::kv::Map::for_each_live).
///
/// Options apply if they are set before the first poll.
#[derive(derive_more::Debug)]
#[debug("ForEachLive {{ .. }}")]
#[must_use = "no entry is handled unless the future is awaited"]
pub struct ForEachLive<T, F> {
    /// Options, which the future takes at its first poll.
    pub(super) options: Arc<Mutex<HandlingOptions<T>>>,
    pub(super) future: Pin<Box<F>>,
}

impl<T, F> ForEachLive<T, F> {
    /// Sets the number of errors and panics in a row after which an entry is given up. 0 counts as 1.
    ///
    /// Default: five panics. Errors have no limit by default, so that jobs outlast the outage of a service.
    pub fn attempts_max(self, attempts_max: u32) -> Self {
        self.options.lock().attempts_max = Some(attempts_max);
        self
    }

    /// Sets the delay before a failed entry is handled again. Default: from 0.1 to 30 seconds.
    pub fn backoff(self, backoff: Backoff) -> Self {
        self.options.lock().backoff = backoff;
        self
    }

    /// Adds a function that gets each entry that is given up, with the error or panic of its last attempt.
    ///
    /// The function can save the entry as failed, so that other nodes and later runs skip the entry too. The function
    /// runs once. Its error or panic is logged.
    pub fn on_last_failure<Done>(
        self,
        function: impl Fn(Entry<T>, ExitReason) -> Done + Send + Sync + 'static,
    ) -> Self
    where
        Done: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.options
            .lock()
            .on_last_failure
            .push(Arc::new(move |entry, reason| Box::pin(function(entry, reason))));
        self
    }
}

impl<T, F: Future> Future for ForEachLive<T, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        self.future.as_mut().poll(context)
    }
}
