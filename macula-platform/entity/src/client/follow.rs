//! Followers of entities. A task reads an entity with a request, and reads again when the owner sends a notice.
//!
//! Each read is linearizable and follows the last one, so no reply is older than an earlier one. No call stays open between
//! two reads, so followers take nothing from the budgets of calls, and delay no drain.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, sleep_until, timeout};

use super::batches::send_attempt;
use super::contact::contact_with;
use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::{FOLLOW_INTERVAL, FOLLOW_INTERVAL_MAX, millis};
use crate::placement::directory::owner_in;
use crate::rows::record::encode;
use crate::runtime::followed::{OwnerContact, ViewChannels, ViewKey, ViewRead};
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::wire::{
    CallAttempt, EntityCallId, EntityMessage, FOLLOW_REQUEST, IDEMPOTENT_SERIAL, Response,
};

/// Minimum time between the starts of two reads with one request.
const READ_INTERVAL: Duration = Duration::from_millis(2);

/// Time limit of a read, and of the wait for its permits.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Shortest time after which a read is repeated that no owner has handled.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);

/// Longest such time.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Sequence of the encoded replies to a request.
#[derive(derive_more::Debug)]
#[debug("EncodedFollower({})", key.0)]
pub struct EncodedFollower {
    runtime: EntityRuntime,
    key: ViewKey,
    reads: watch::Receiver<Option<ViewRead>>,
    /// Number of the first read that begins after the start of this follower.
    first: u64,
    last: Option<Bytes>,
}

/// Task that reads for a view.
struct ViewReader {
    runtime: EntityRuntime,
    attempt: CallAttempt,
    permits: Arc<Semaphore>,
    wanted: watch::Receiver<u64>,
    /// Number of the current read.
    number: u64,
    /// `None` without an owner.
    contact: Option<Arc<OwnerContact>>,
}

impl ViewReader {
    async fn run(mut self, reads: watch::Sender<Option<ViewRead>>) {
        let mut table = self.runtime.0.directory.subscribe();
        let mut failing_since = None;
        let to = self.attempt.to.clone();
        loop {
            self.number = *self.wanted.borrow_and_update();
            let began = TokioClock.now();
            let owner = owner_in(&table.borrow(), &to);

            self.set_contact(owner.as_ref().ok().map(|assignment| assignment.node));
            let mut lost = self.contact.as_ref().map(|contact| contact.lost.subscribe());
            let interval = self.interval();
            self.attempt.follow_s = u16::try_from(interval.as_secs()).ok();

            let has_moved = |table: &_| owner_in(table, &to) != owner;
            let result = tokio::select! {
                biased;
                // Boxed, so that an idle follower has no memory for it.
                result = Box::pin(self.read(owner.clone().map(|assignment| assignment.node))) => result,
                _ = table.wait_for(has_moved) => Err(no_reply(&to, "its shard moves")),
            };

            if result.as_ref().is_err_and(is_outage) {
                failing_since.get_or_insert(began);
            } else {
                failing_since = None;
            }
            let outage = failing_since.map(|since| TokioClock.now() - since);
            if outage.is_some_and(|outage| outage >= RETRY_DELAY_MAX) {
                self.runtime.0.directory.refresh();
            }
            // An error can end without a change of the entity, and so without a notice.
            let interval = if result.is_ok() { interval } else { FOLLOW_INTERVAL };
            reads.send_replace(Some(ViewRead { number: self.number, result, outage }));

            sleep_until((began + READ_INTERVAL).into()).await;
            let contact_lost = async { lost.as_mut()?.changed().await.ok() };
            let delay = outage.map(|outage| outage.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX));
            tokio::select! {
                biased;
                _ = self.wanted.changed(), if outage.is_none() => {}
                _ = table.wait_for(has_moved) => {}
                Some(()) = contact_lost => {}
                () = sleep(delay.unwrap_or(interval)) => {}
            }
        }
    }

    fn set_contact(&mut self, owner: Option<NodeId>) {
        if owner != self.contact.as_ref().map(|contact| contact.owner) {
            self.contact = owner.map(|owner| contact_with(&self.runtime, owner));
        }
    }

    /// Returns the time until the next read without a notice. The owner keeps a slot for this node a little longer.
    fn interval(&self) -> Duration {
        // The reply of a program may depend on the clock, which causes no notice.
        let to = &self.attempt.to;
        if self.contact.is_none() || !to.is_keeper() {
            return FOLLOW_INTERVAL;
        }

        // A keeper notifies of each change, so this read is rare. Followers that have begun together read at different times.
        FOLLOW_INTERVAL_MAX - Duration::from_secs(2 * u64::from(to.shard_number()))
    }

    /// Makes a single attempt, so that no read keeps the permit of one owner while it waits for another one.
    async fn read(&mut self, owner: Result<NodeId, Error>) -> Result<Bytes, Error> {
        let Self { runtime, attempt, permits, wanted, number, .. } = self;
        runtime.check_access(&attempt.to)?;
        attempt.check()?;
        let owner = owner?;

        let shared = runtime.0.followed.permits_of(owner);
        let both = async { (permits.acquire().await, shared.acquire().await) };
        let Ok(_permits) = timeout(READ_TIMEOUT, both).await else {
            return Err(no_reply(
                &attempt.to,
                "its owner is busy with other followers of this node",
            ));
        };

        // This read also serves all notices that have come during the wait.
        *number = *wanted.borrow_and_update();
        // The owner gives up earlier, so that it can say that the request has not run.
        let sent = CallAttempt { timeout_ms: millis(READ_TIMEOUT * 9 / 10), ..attempt.clone() };
        // A request without a response may have ended its host. The owner of a retry counts such crashes.
        attempt.is_retry = true;
        let response =
            Box::pin(send_attempt(runtime, owner, &sent, TokioClock.now() + READ_TIMEOUT));
        let response = timeout(READ_TIMEOUT, response).await;
        attempt.is_retry = match &response {
            Ok(Response::Done(_) | Response::Refused(_)) => false,
            Ok(Response::Retry { may_have_run: true, .. }) | Err(_) => true,
            Ok(_) => sent.is_retry,
        };

        let failure = |reason: &str| Err(no_reply(&sent.to, reason));
        match response {
            Ok(Response::Done(result)) => result,
            // Only a retry needs a write, and the next read is no retry.
            Ok(Response::Refused(Error::Full(reason))) => failure(&reason),
            Ok(Response::Refused(error)) => Err(error),
            Ok(Response::Retry { reason, .. }) => failure(&reason),
            Ok(_) => failure("its shard moves"),
            Err(_elapsed) => failure("its owner has not responded"),
        }
    }
}

fn no_reply(from: &EntityAddress, reason: &str) -> Error {
    Error::Unavailable(format!("no reply from {from}: {reason}"))
}

/// Returns true for an error that a takeover or a deploy can end.
const fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::Overloaded(_) | Error::Unsupported(_))
}

impl EncodedFollower {
    /// Begins to follow an entity with a request that only reads.
    pub fn new(runtime: &EntityRuntime, to: EntityAddress, message: &EntityMessage) -> Self {
        let key = (to, encode(message));
        let start_reader = |ViewChannels { wanted, reads, permits }| {
            let (to, body) = key.clone();
            let message = EntityMessage { name: FOLLOW_REQUEST.to_owned(), body };
            let id = EntityCallId { client: runtime.0.parts.client, serial: IDEMPOTENT_SERIAL };
            let attempt = CallAttempt::new(to, message, id);
            let reader = ViewReader {
                runtime: runtime.clone(),
                attempt,
                permits,
                wanted,
                number: 0,
                contact: None,
            };
            runtime.0.directory.spawn(reader.run(reads))
        };

        let (reads, first) = runtime.0.followed.add_follower(&key, start_reader);
        Self { runtime: runtime.clone(), key, reads, first, last: None }
    }

    /// Waits for a reply that differs from the last result.
    ///
    /// # Errors
    ///
    /// The [`Error`] of a read. That of an outage comes only after `timeout`.
    pub async fn next_reply(&mut self, timeout: Duration) -> Result<Bytes, Error> {
        while self.reads.changed().await.is_ok() {
            let read = self.reads.borrow_and_update().clone();
            let Some(ViewRead { number, result, outage }) = read else { continue };

            let is_short_outage = outage.is_some_and(|outage| outage < timeout);
            let is_unchanged = result.as_ref().is_ok_and(|reply| self.last.as_ref() == Some(reply));
            if number >= self.first && !is_short_outage && !is_unchanged {
                self.last = result.clone().ok();
                return result;
            }
        }
        Err(Error::Conflict("this node has stopped".to_owned()))
    }
}

impl Drop for EncodedFollower {
    fn drop(&mut self) {
        self.runtime.0.followed.remove_follower(&self.key);
    }
}
