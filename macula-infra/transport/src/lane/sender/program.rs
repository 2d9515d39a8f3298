//! Frames from the threads of the program, which have another runtime than the connection.
//!
//! These threads send their packets themselves, so that no frame needs the wake-up of another thread. Under load, the frames of
//! all ready tasks leave together. The program may block before that, so a task of the node sends what is left.

use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use parking_lot::MutexGuard;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::{LaneQueue, Shared, State, WRITE_LEN};
use crate::shared_loop;

/// Interval at which the node sends the frames of a program that is busy or blocked.
const DELAY_MAX: Duration = Duration::from_millis(2);

/// Number of batches with a single frame after which frames leave at once again.
const SINGLES_MAX: u8 = 8;

/// Frames that wait for those of other tasks.
#[derive(Default)]
pub(super) struct ProgramBatch {
    /// True while a task of the program is about to send the pending frames.
    pub(super) is_open: bool,
    /// Number of batches that are still opened without load. A second frame in a batch renews it.
    singles_left: u8,
    /// True while the task of `send_late_frames` runs.
    has_timer: bool,
}

impl Shared {
    /// Returns the runtime of this thread, if the thread should send the pending frames itself.
    pub(super) fn sending_runtime(&self, queue: &LaneQueue) -> Option<Handle> {
        // The node encrypts long writes while the program goes on. A simulated socket works only on its own runtime.
        let applies = matches!(queue.stream, State::Idle(_))
            && queue.pending.len() < WRITE_LEN
            && self.runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
        if !applies {
            return None;
        }
        Handle::try_current().ok().filter(|own| own.id() != self.runtime.id())
    }

    /// Sends the pending frames from the program: at once, or with those of its other ready tasks.
    pub(super) fn flush_on(
        self: &Arc<Self>,
        program: &Handle,
        mut queue: MutexGuard<'_, LaneQueue>,
    ) {
        if queue.batch.is_open {
            queue.batch.singles_left = SINGLES_MAX;
            return;
        }
        if queue.batch.singles_left == 0 && !queue.is_loaded(TokioClock.now()) {
            return self.send_here(queue);
        }

        queue.batch.is_open = true;
        queue.batch.singles_left = queue.batch.singles_left.saturating_sub(1);
        let had_timer = std::mem::replace(&mut queue.batch.has_timer, true);
        drop(queue);

        if !had_timer {
            self.runtime.spawn(Arc::clone(self).send_late_frames());
        }
        let shared = Arc::clone(self);
        program.spawn(async move {
            // The thread first runs its other tasks, also those that the node has woken.
            tokio::task::yield_now().await;
            shared.send_here(shared.queue.lock());
        });
    }

    pub(super) fn send_here(self: &Arc<Self>, mut queue: MutexGuard<'_, LaneQueue>) {
        queue.batch.is_open = false;
        if !queue.pending.is_empty() {
            shared_loop::send_here(|| self.flush(queue, false));
            // The time of the system call is no pause of the senders.
            self.queue.lock().last_write = Some(TokioClock.now());
        }
    }

    /// Sends the open batch at each interval, until the lane has been quiet for one.
    async fn send_late_frames(self: Arc<Self>) {
        loop {
            let before = self.queue.lock().last_write;
            tokio::time::sleep(DELAY_MAX).await;

            let mut queue = self.queue.lock();
            let was_open = std::mem::take(&mut queue.batch.is_open);
            if was_open && !queue.pending.is_empty() {
                self.flush(queue, false);
            } else if queue.last_write == before {
                queue.batch = ProgramBatch::default();
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::Config;
    use crate::harness::{BarePeer, endpoint};
    use crate::lane::{FrameWriter, Lane};

    #[tokio::test]
    async fn open_batch_is_written_on_demand() {
        let (endpoint, _incoming) = endpoint(1, 1).await;
        let dialler = BarePeer::dial(2, 1, endpoint.listening()[0]).await;
        let (stream, limits) =
            (dialler.handle.open().await.ok(), Config::default().connection_limits());
        let writer = FrameWriter::new(Arc::clone(&dialler.handle), Lane::Rpc, limits, stream);
        writer.0.queue.lock().pending.extend_from_slice(b"frames");
        writer.0.queue.lock().batch.is_open = true;
        writer.send_batch();
        assert!(writer.0.queue.lock().pending.is_empty());
    }
}
