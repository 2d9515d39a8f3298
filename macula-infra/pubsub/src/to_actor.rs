//! Subscriptions whose events go to the mailbox of an actor.

use std::future::{Ready, ready};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;

use futures_util::FutureExt as _;
use macula_core::backoff::exponential_delay;
use macula_core::supervision::{Handle, HandleInternals as _, SendError, WorkerHandle as _};
use tokio_util::sync::CancellationToken;

use super::builder::SubscribeBuilder;
use super::error::SubscribeError;
use super::handler::HandlerSubscription;
use super::message::Event;
use super::proto::state::{RETRY_INITIAL, RETRY_MAX};
use super::subscription::{ATTEMPTS, Subscription};

impl SubscribeBuilder<'_> {
    /// Subscribes an actor. `message` creates the actor's message for each event.
    ///
    /// While the mailbox is full or the actor restarts, events wait in the queue of the subscription.
    ///
    /// The actor gets at-least-once messages one at a time, and the success of its handler acknowledges each. If the
    /// handler fails or the mailbox drops the message, the queue group gets the message back; without a group, the actor
    /// gets it again. After five attempts the message is a [dead letter](super::PubSub::dead_letters).
    ///
    /// The subscription lasts until [`unsubscribe`](HandlerSubscription::unsubscribe), or until the actor is removed from its
    /// supervisor. `unsubscribe` does not wait for the actor, which may be its caller, and so gives back the current message too.
    ///
    /// While the actor stays down, such as after it was given up, each event is a dead letter. A member of a queue group leaves
    /// that group instead, and joins it again when the actor is revived.
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]; nothing changed.
    pub fn to_actor<M: ractor::Message>(
        self,
        handle: &Handle<M>,
        message: impl Fn(Event) -> M + Send + Sync + 'static,
    ) -> Ready<Result<HandlerSubscription, SubscribeError>> {
        let subscribe = self.into_repeatable();
        ready(subscribe().map(|subscription| {
            let end = CancellationToken::new();
            let forwarding =
                forward_across_revivals(subscription, subscribe, handle.clone(), message);
            let task = end.clone().run_until_cancelled_owned(forwarding);
            HandlerSubscription { end, task: tokio::spawn(task.map(drop)) }
        }))
    }
}

/// Outcome of passing an event to an actor.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ActorAttempt {
    /// The actor has handled the event, or has accepted one that needs no acknowledgement.
    Done,
    /// The handler has failed, or the mailbox has dropped the message.
    Failed,
    /// The closure that creates the actor's message has panicked.
    Unconvertible,
    /// The actor is not running, and is not restarted.
    Stopped,
}

/// Sends events to an actor until it is removed. `subscribe` renews the membership of a queue group after a revival.
async fn forward_across_revivals<M: ractor::Message>(
    mut subscription: Subscription,
    subscribe: impl Fn() -> Result<Subscription, SubscribeError>,
    handle: Handle<M>,
    message: impl Fn(Event) -> M + Sync,
) {
    while forward(subscription, &handle, &message).await == ForwardEnd::LeftGroup {
        if handle.lifecycle().wait_revived(0).await.is_none() {
            return;
        }
        subscription = match subscribe() {
            Ok(subscription) => subscription,
            Err(error) => {
                let path = handle.path().unwrap_or_default();
                return tracing::error!(%path, %error, "a revived actor cannot join its queue group again");
            }
        };
    }
}

/// Reason why the events of one subscription are no longer sent to its actor.
#[derive(PartialEq, Eq)]
enum ForwardEnd {
    /// The subscription has ended, or the actor was removed.
    Final,
    /// The actor stays down, so other members of its queue group are to get the messages.
    LeftGroup,
}

async fn forward<M: ractor::Message>(
    mut subscription: Subscription,
    handle: &Handle<M>,
    message: &(impl Fn(Event) -> M + Sync),
) -> ForwardEnd {
    // No actor reaches this incarnation, so the wait ends when its supervisor has removed the actor.
    let mut removed = pin!(handle.wait_exit(u64::MAX));
    loop {
        let event = tokio::select! {
            biased;
            _ = &mut removed => None,
            event = subscription.next_unacknowledged() => event,
        };
        let Some(event) = event else { return ForwardEnd::Final };

        // The publisher repeats the attempts of a queue group.
        let is_awaited = subscription.is_awaited();
        let outcome = if is_awaited && !subscription.state.is_member {
            attempt_with_retries(handle, message, event).await
        } else {
            attempt(handle, message, event, is_awaited).await
        };

        match outcome {
            ActorAttempt::Done => subscription.acknowledge(),
            ActorAttempt::Failed | ActorAttempt::Unconvertible => subscription.reject(),
            // The drop of the subscription gives its messages back.
            ActorAttempt::Stopped if subscription.state.is_member => return ForwardEnd::LeftGroup,
            ActorAttempt::Stopped => {
                handle.count_dead_letter();
                subscription.reject();
            }
        }
    }
}

async fn attempt_with_retries<M: ractor::Message>(
    handle: &Handle<M>,
    convert: &(impl Fn(Event) -> M + Sync),
    event: Event,
) -> ActorAttempt {
    for failures in 1..ATTEMPTS {
        let outcome = attempt(handle, convert, event.clone(), true).await;
        if outcome != ActorAttempt::Failed {
            return outcome;
        }
        tokio::time::sleep(exponential_delay(RETRY_INITIAL, RETRY_MAX, failures)).await;
    }
    attempt(handle, convert, event, true).await
}

/// Sends an event to an actor, and waits while the actor is full or restarting. With `is_awaited`, also waits for the handler.
async fn attempt<M: ractor::Message>(
    handle: &Handle<M>,
    convert: &(impl Fn(Event) -> M + Sync),
    event: Event,
    is_awaited: bool,
) -> ActorAttempt {
    // The closure is user code and may panic.
    let Ok(mut message) = catch_unwind(AssertUnwindSafe(|| convert(event))) else {
        tracing::error!("closure that creates an actor's message panicked");
        return ActorAttempt::Unconvertible;
    };

    loop {
        let sent = if is_awaited {
            handle.deliver(message).await
        } else {
            handle.send(message).await.map(|()| true)
        };
        message = match sent {
            Ok(true) => return ActorAttempt::Done,
            Ok(false) => return ActorAttempt::Failed,
            Err(SendError::Full { message, .. }) => {
                handle.wait_capacity().await;
                message
            }
            Err(error) => {
                if handle.ready().await.is_none() {
                    return ActorAttempt::Stopped;
                }
                error.into_message()
            }
        };
    }
}
