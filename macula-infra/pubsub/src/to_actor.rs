//! Subscriptions whose events go to the mailbox of an actor.

use std::future::{Ready, ready};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;

use futures_util::FutureExt as _;
use macula_core::supervision::{Handle, SendError};
use tokio_util::sync::CancellationToken;

use super::builder::SubscribeBuilder;
use super::error::SubscribeError;
use super::handler::HandlerSubscription;
use super::message::Event;
use super::subscription::Subscription;

impl SubscribeBuilder<'_> {
    /// Subscribes an actor. `message` creates the actor's message for each event.
    ///
    /// While the mailbox is full or the actor restarts, events wait in the queue of the subscription. A message counts
    /// as delivered once it is in the mailbox. The subscription lasts until
    /// [`unsubscribe`](HandlerSubscription::unsubscribe), until the actor is removed from its supervisor, or until an event
    /// finds the actor stopped.
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]; nothing changed.
    pub fn to_actor<M: Send + 'static>(
        self,
        handle: &Handle<M>,
        message: impl Fn(Event) -> M + Send + Sync + 'static,
    ) -> Ready<Result<HandlerSubscription, SubscribeError>> {
        ready(self.subscribe().map(|subscription| {
            let end = CancellationToken::new();
            let forwarding = forward(subscription, handle.clone(), message);
            let task = end.clone().run_until_cancelled_owned(forwarding);
            HandlerSubscription { end, task: tokio::spawn(task.map(drop)) }
        }))
    }
}

/// Sends the events of a subscription to an actor, until one of the two has ended.
async fn forward<M: Send + 'static>(
    mut subscription: Subscription,
    handle: Handle<M>,
    message: impl Fn(Event) -> M,
) {
    // No actor reaches this incarnation, so the wait ends when its supervisor has removed the actor.
    let mut removed = pin!(handle.wait_exit(u64::MAX));
    loop {
        // Each read acknowledges the previous message, which is in the mailbox by then, unless it
        // was rejected.
        let event = tokio::select! {
            biased;
            _ = &mut removed => None,
            event = subscription.next_unacknowledged() => event,
        };
        let Some(event) = event else { return };

        // The closure is user code and may panic.
        match catch_unwind(AssertUnwindSafe(|| message(event))) {
            Ok(message) => {
                if !send(&handle, message).await {
                    // The drop of the subscription gives its messages back.
                    return;
                }
            }
            Err(_panic) => {
                tracing::error!("closure that creates an actor's message panicked");
                subscription.reject();
            }
        }
    }
}

/// Sends a message to an actor, and waits while it is full or restarting. Returns false if it has ended for good.
async fn send<M: Send + 'static>(handle: &Handle<M>, mut message: M) -> bool {
    loop {
        message = match handle.send(message).await {
            Ok(()) => return true,
            Err(SendError::Full { message, .. }) => {
                handle.wait_capacity().await;
                message
            }
            Err(error) => {
                if handle.ready().await.is_none() {
                    return false;
                }
                error.into_message()
            }
        };
    }
}
