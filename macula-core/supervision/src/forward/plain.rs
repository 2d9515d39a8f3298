//! Forwarding to a plain ractor actor, whose handlers no worker wraps.
//!
//! A source such as a subscription acknowledges an item when the next one is read. ractor does not report the end of a
//! handler, so such a source puts a [`ForwardReceipt`] into the item. The item counts as handled when the receipt is
//! dropped, and the actor still runs after the poll that has dropped it. Items without a receipt are sent as they come.
//!
//! The receipt assumes that ractor marks an actor as stopping in the same poll in which its handler fails. The test
//! `ractor_marks_failure_in_poll_that_drops_receipt` checks that.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use ractor::{ActorRef, ActorStatus};
use tokio::sync::Notify;

/// Time for which an actor may hold a receipt. An actor that stores its messages would otherwise get no further one.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which a poll on another thread is taken to have ended.
const POLL_END_DELAY: Duration = Duration::from_millis(250);

tokio::task_local! {
    /// Receipt that the source has taken for the item that is being read.
    static ISSUED: Cell<Option<Arc<ReceiptState>>>;
}

/// Part of a forwarded item whose drop reports that a plain actor is done with the item.
#[derive(Debug)]
pub struct ForwardReceipt(Arc<ReceiptState>);

impl ForwardReceipt {
    /// Returns a receipt if the caller is a stream that is being forwarded to a plain actor.
    #[must_use]
    pub fn issue() -> Option<Self> {
        let issued = ISSUED.try_with(|issued| {
            let state = Arc::<ReceiptState>::default();
            issued.set(Some(Arc::clone(&state)));
            Self(state)
        });
        issued.ok()
    }
}

impl Drop for ForwardReceipt {
    fn drop(&mut self) {
        self.0.is_dropped.store(true, Ordering::Relaxed);

        // A failing handler drops its message before ractor sees the failure. A thread runs one task at a time,
        // so a new task that runs on this thread comes after the poll. On another thread it can only wait.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return self.0.released.notify_one();
        };
        let thread = std::thread::current().id();
        let state = Arc::clone(&self.0);
        runtime.spawn(async move {
            if std::thread::current().id() != thread {
                tokio::time::sleep(POLL_END_DELAY).await;
            }
            state.released.notify_one();
        });
    }
}

#[derive(Debug, Default)]
struct ReceiptState {
    is_dropped: AtomicBool,
    /// Notified after the poll that has dropped the receipt.
    released: Notify,
}

/// Sends the messages to the actor, until they or the actor have ended.
pub(super) async fn forward<M: ractor::Message>(
    actor: &ActorRef<M>,
    messages: BoxStream<'static, M>,
) {
    ISSUED.scope(Cell::new(None), send_all(actor, messages)).await;
}

async fn send_all<M: ractor::Message>(actor: &ActorRef<M>, mut messages: BoxStream<'static, M>) {
    // Receipt that the actor has held for too long. No other is awaited until its drop.
    let mut overdue: Option<Arc<ReceiptState>> = None;
    let mut has_converted = false;

    while let Some(message) = messages.next().await {
        overdue.take_if(|receipt| receipt.is_dropped.load(Ordering::Relaxed));
        let receipt = ISSUED.with(Cell::take);
        let is_converted =
            receipt.as_ref().is_some_and(|receipt| receipt.is_dropped.load(Ordering::Relaxed));

        tokio::task::coop::consume_budget().await;
        if actor.send_message(message).is_err() {
            return;
        }

        let Some(receipt) = receipt else { continue };
        if is_converted {
            if !has_converted {
                warn_unobserved(actor, "the actor's message does not contain the received message");
            }
            has_converted = true;
        } else if overdue.is_none()
            && tokio::time::timeout(RECEIPT_TIMEOUT, receipt.released.notified()).await.is_err()
        {
            warn_unobserved(actor, "the actor has held a message for too long");
            overdue = Some(receipt);
        }

        if matches!(actor.get_status(), ActorStatus::Stopping | ActorStatus::Stopped) {
            return;
        }
    }
}

fn warn_unobserved<M>(actor: &ActorRef<M>, reason: &str) {
    tracing::warn!(
        actor = %actor.get_id(),
        message_type = std::any::type_name::<M>(),
        reason,
        "forwarded messages are acknowledged before they are handled, so a failure loses them: run the actor as a `Worker`"
    );
}
