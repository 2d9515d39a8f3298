//! Piped futures and forwarded sequences of a hand-written actor, for which its graceful stop waits.

use std::any::Any;
use std::sync::Arc;

use ractor::{ActorRef, MessagingErr};
use tokio::sync::oneshot;

use crate::event::DeadLetterReason;
use crate::guard::ExitGuard;
use crate::path::Path;
use crate::source::ItemReceiver;

use super::queue::PendingSenders;
use super::record::WorkerRecord;

/// Task of an incarnation. A graceful stop waits until this value is dropped.
pub(crate) struct OwnedWork<M> {
    record: Arc<WorkerRecord<M>>,
    count: fn(&mut PendingSenders) -> &mut usize,
}

impl<M: ractor::Message> OwnedWork<M> {
    /// Begins a piped future of the worker with this guard, if its messages have this type.
    pub(crate) fn pipe(guard: &ExitGuard) -> Option<Self> {
        Self::begin(guard, |senders| &mut senders.tasks)
    }

    /// Begins a forwarded sequence, as [`pipe`](Self::pipe) begins a future.
    pub(crate) fn source(guard: &ExitGuard) -> Option<Self> {
        Self::begin(guard, |senders| &mut senders.sources)
    }

    fn begin(guard: &ExitGuard, count: fn(&mut PendingSenders) -> &mut usize) -> Option<Self> {
        let record: Arc<dyn Any + Send + Sync> = guard.end.child();
        let record: Arc<WorkerRecord<M>> = record.downcast().ok()?;
        *count(&mut record.queue().senders) += 1;
        Some(Self { record, count })
    }

    /// Sends the result of a future.
    pub(crate) fn send_result(self, actor: &ActorRef<M>, message: M) {
        // A stop may cut the messages in ractor's mailbox, because it cannot tell results from an endless chain there.
        let is_stopping = self.record.queue().stop_deadline().is_some();
        if is_stopping {
            drop(self.record.send_item(message));
        } else if let Err(MessagingErr::SendErr(message)) = actor.send_message(message) {
            self.record.discard_one(message, DeadLetterReason::Ended);
        }
    }
}

impl<M: ractor::Message> ItemReceiver<M> for OwnedWork<M> {
    fn send_item(&self, message: M) -> oneshot::Receiver<()> {
        self.record.send_item(message)
    }

    fn stopping(&self) -> impl Future<Output = ()> + Send {
        self.record.wait_stopping()
    }

    fn takes_items(&self) -> bool {
        self.record.queue().takes_items()
    }

    fn path(&self) -> Option<Path> {
        self.record.position.path()
    }
}

impl<M> Drop for OwnedWork<M> {
    fn drop(&mut self) {
        self.record.end_sender(self.count);
    }
}
