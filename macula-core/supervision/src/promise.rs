//! Results that either the work or the exit of its actor delivers.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Sender of a result, which clones share. Only the first result is sent.
pub(super) struct Promise<T>(Arc<Mutex<Option<oneshot::Sender<T>>>>);

impl<T> Clone for Promise<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Promise<T> {
    pub(super) fn new(sender: Option<oneshot::Sender<T>>) -> Self {
        Self(Arc::new(Mutex::new(sender)))
    }

    /// Sets the sender for the next result.
    pub(super) fn set(&self, sender: oneshot::Sender<T>) {
        *self.0.lock() = Some(sender);
    }

    pub(super) fn resolve(&self, result: T) {
        let sender = self.0.lock().take();
        if let Some(sender) = sender {
            // The caller may have stopped waiting.
            drop(sender.send(result));
        }
    }
}
