//! Ownership of the QUIC library's event loops, so that a killed endpoint really ends.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};
use tokio_util::sync::CancellationToken;

/// Handle of an event loop, before and after it starts. Clones share the loop.
#[derive(Debug, Clone, Default)]
pub(super) struct EventLoopHandle {
    task: Arc<Mutex<Option<AbortHandle>>>,
    ended: CancellationToken,
}

impl EventLoopHandle {
    /// Sets the task in which the loop runs.
    pub(super) fn attach(&self, task: JoinHandle<()>) {
        *self.task.lock() = Some(task.abort_handle());
        let ended = self.ended.clone();
        drop(tokio::spawn(async move {
            let result = task.await;
            // Users of the event loop report its end more prominently.
            tracing::debug!(?result, "event loop ended");
            ended.cancel();
        }));
    }

    /// Returns the owner of the loop.
    pub(super) fn owner(&self) -> EventLoop {
        EventLoop(self.clone())
    }
}

/// Owner of the event loop of one endpoint. When dropped, the loop ends.
#[derive(Debug)]
pub(super) struct EventLoop(EventLoopHandle);

impl EventLoop {
    /// Returns a token that is cancelled once the loop has ended, for whatever reason.
    pub(super) const fn ended(&self) -> &CancellationToken {
        &self.0.ended
    }

    /// Ends the loop, as a fault or a drop does.
    pub(super) fn kill(&self) {
        let task = self.0.task.lock().take();
        if let Some(task) = task {
            task.abort();
        }
    }
}

impl Drop for EventLoop {
    fn drop(&mut self) {
        self.kill();
    }
}
