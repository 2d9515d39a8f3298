//! Candidacies of actors: each event is a message.

use macula_core::supervision::{Handle, SendError, WorkerHandle as _};
use tokio::task::AbortHandle;

use super::candidacy::{Candidacy, Event};
use super::client::Elections;
use super::config::Options;
use super::error::Error;

/// Candidacy whose events go to an actor. Resigns when dropped.
#[derive(Debug)]
pub struct ActorCampaign(AbortHandle);

impl Drop for ActorCampaign {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Elections {
    /// Campaigns as [`campaign`](Self::campaign) does, for an actor: each event is a message to it.
    ///
    /// An event is checked when it enters the mailbox. The actor checks the [`Leadership`](super::Leadership) when it
    /// handles the message, and so sees the current state. An actor that ends while it leads has
    /// stepped down. After a restart it receives its new election and no earlier events. A mailbox
    /// that survives restarts also delivers the earlier ones.
    ///
    /// # Errors
    ///
    /// As [`campaign`](Self::campaign).
    ///
    /// # Panics
    ///
    /// If called outside of a runtime.
    pub fn campaign_for<M: ractor::Message>(
        &self,
        name: &str,
        options: Options,
        actor: Handle<M>,
        message: impl Fn(Event) -> M + Send + Sync + 'static,
    ) -> Result<ActorCampaign, Error> {
        let candidacy = self.campaign(name, options)?;
        let forwarding = tokio::spawn(campaign_across_revivals(
            self.clone(),
            candidacy,
            options,
            actor,
            message,
        ));
        Ok(ActorCampaign(forwarding.abort_handle()))
    }
}

/// Campaigns until the actor is removed. An actor that stays down is no candidate until it is revived.
async fn campaign_across_revivals<M: ractor::Message>(
    elections: Elections,
    mut candidacy: Candidacy,
    options: Options,
    actor: Handle<M>,
    message: impl Fn(Event) -> M + Send + Sync,
) {
    let name = candidacy.name().to_owned();
    loop {
        forward(candidacy, &actor, &message).await;
        if actor.lifecycle().wait_revived(0).await.is_none() {
            return;
        }
        candidacy = match elections.campaign(&name, options) {
            Ok(candidacy) => candidacy,
            Err(error) => {
                return tracing::error!(election = name, %error, "a revived actor cannot campaign again");
            }
        };
    }
}

async fn forward<M: ractor::Message>(
    mut candidacy: Candidacy,
    actor: &Handle<M>,
    message: &(impl Fn(Event) -> M + Send + Sync),
) {
    while let Some(incarnation) = actor.ready().await {
        loop {
            let event = tokio::select! {
                biased;
                _ = actor.wait_exit(incarnation) => break,
                event = candidacy.next() => event,
            };
            let Some(event) = event else { return };

            let is_elected = matches!(event, Event::Elected(_));
            if !deliver(actor, incarnation, event, message).await {
                if is_elected {
                    // The actor did not receive the election, so it does not receive its end
                    // either.
                    candidacy.step_down();
                    candidacy.next().await;
                }
                if actor.incarnation() != incarnation || actor.actor_ref().is_none() {
                    break;
                }
            }
        }

        // The incarnation has ended while it led. The end of that leadership is taken here, so that the next
        // incarnation does not receive it.
        if candidacy.reported.is_some() {
            candidacy.step_down();
            candidacy.next().await;
        }
        // The next incarnation is awaited, not the one that has ended.
        if actor.wait_restarted(incarnation).await.is_none() {
            return;
        }
    }
}

/// Puts an event into the mailbox of one incarnation, once there is capacity. Returns false if the
/// incarnation has ended by then.
async fn deliver<M: ractor::Message>(
    actor: &Handle<M>,
    incarnation: u64,
    event: Event,
    message: &(impl Fn(Event) -> M + Send + Sync),
) -> bool {
    loop {
        let is_late = matches!(&event, Event::Elected(leadership) if !leadership.is_valid());
        if is_late || actor.incarnation() != incarnation {
            return false;
        }
        match actor.cast(message(event.clone())) {
            Ok(()) => return true,
            Err(SendError::Full { .. }) => actor.wait_capacity().await,
            Err(_) => return false,
        }
    }
}
