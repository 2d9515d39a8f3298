//! Interface between the runtime and the handlers of a kind. A turn is one run of a handler: for a call, a message or a reminder.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::network::BoxedFuture;
use macula_core::supervision::Backoff;
use tokio::sync::oneshot;

use crate::address::{EntityAddress, check_name};
use crate::error::Error;
use crate::key::LabelValue;
use crate::label_value::{EntityLabels, StateLabels};
use crate::limits::{MESSAGES_MAX, REQUEST_LEN_MAX, RETRY_BACKOFF, WIDE_MESSAGES_MAX, millis};
use crate::projection::Projection;
use crate::rows::own::{OwnRows, RowActions};
use crate::rows::record::ReminderEntry;
use crate::rows::{parse_sender, parse_stamp};
use crate::wire::EntityMessage;

/// Handlers of a kind.
pub trait EntityBehavior: Debug + Send + Sync {
    /// Returns the handlers for one start of an entity's actor.
    fn instantiate(&self) -> Box<dyn EntityInstance>;

    /// Checks whether the handlers can decode a stored state.
    ///
    /// # Errors
    ///
    /// [`Error::Undecodable`].
    fn check_state(&self, _address: &EntityAddress, _state: Bytes) -> Result<(), Error> {
        Ok(())
    }

    /// Returns bytes that are equal for all encodings of a request; `None` if the handlers cannot decode it.
    fn normal_form(&self, _request: &EntityMessage) -> Option<Vec<u8>> {
        None
    }

    /// Returns the delays between the attempts of a message or a reminder that fails.
    fn backoff(&self) -> Backoff {
        RETRY_BACKOFF
    }

    /// Returns the names of the kind's labels.
    fn label_names(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// Returns the labels of a state, each with its name.
    ///
    /// # Errors
    ///
    /// [`Error::Undecodable`].
    fn labels(&self, _of: &EntityAddress, _state: &[u8]) -> Result<Vec<(&str, LabelValue)>, Error> {
        Ok(Vec::new())
    }

    /// Returns the labels of a state with their summaries. By default, these are the [`labels`](Self::labels) alone.
    ///
    /// # Errors
    ///
    /// [`Error::Undecodable`], or [`Error::Invalid`] for a summary that cannot be encoded.
    fn state_labels(&self, of: &EntityAddress, state: &[u8]) -> Result<StateLabels, Error> {
        let mut labels = StateLabels::default();
        for (name, value) in self.labels(of, state)? {
            labels.insert(name, &value);
        }
        Ok(labels)
    }

    /// Returns the version of each label, by its name. Two programs with different versions of a label derive different rows.
    fn label_versions(&self) -> BTreeMap<String, String> {
        self.label_names().into_iter().map(|name| (name, String::new())).collect()
    }

    /// Returns the projections of the kind, at most [`PROJECTIONS_MAX`](crate::limits::PROJECTIONS_MAX) with a handler.
    #[doc(hidden)]
    fn projections(&self) -> Vec<Projection> {
        Vec::new()
    }
}

/// Returns the labels of a state in their stored form. An entity without a state has none.
pub(crate) fn labels_of(
    behavior: &dyn EntityBehavior,
    address: &EntityAddress,
    state: Option<Bytes>,
) -> Result<StateLabels, Error> {
    unchecked_labels(behavior, address, state)?
        .checked()
        .map_err(|error| Error::Invalid(format!("{address}: {error}")))
}

/// As [`labels_of`], without the check of their limits.
pub(crate) fn unchecked_labels(
    behavior: &dyn EntityBehavior,
    address: &EntityAddress,
    state: Option<Bytes>,
) -> Result<StateLabels, Error> {
    let Some(state) = state else { return Ok(StateLabels::default()) };
    catch_unwind(AssertUnwindSafe(|| behavior.state_labels(address, &state)))
        .map_err(|_panic| Error::Failed(format!("a label of {address} has panicked")))?
}

/// Handlers of one entity, which may cache its decoded state.
pub trait EntityInstance: Send {
    /// Handles a request. After an error, the next turn has the same state again.
    fn handle(&mut self, turn: EntityTurn) -> BoxedFuture<'_, Result<TurnOutcome, Error>>;
}

/// Request, with the state to which it applies.
#[derive(Debug, Clone)]
pub struct EntityTurn {
    /// The entity.
    pub address: EntityAddress,
    /// The request.
    pub message: EntityMessage,
    /// The encoded state; `None` if the entity has none.
    pub state: Option<Bytes>,
    /// Number of this attempt of a message or a reminder, from 1. A call has 1.
    pub attempt: u32,
    /// Means to wait until the state is committed.
    pub barrier: CommitBarrier,
    /// The encoded user of a call, if it has one.
    pub user: Option<Arc<str>>,
    /// For a batch of a client's outbox, the reply that is stored under its key.
    #[doc(hidden)]
    pub earlier_receipt: Option<Bytes>,
    /// The rows of a keeper, or of an entity with collections.
    #[doc(hidden)]
    pub rows: Option<Arc<OwnRows>>,
    /// Number of further collections that can get rows. Others keep their entries in the state.
    pub(crate) free_collections: usize,
    /// True if a host up to release 0.4.0 has created or stored the state.
    #[doc(hidden)]
    pub has_earlier_state: bool,
    /// The origin of a message, if its kind batches messages.
    #[doc(hidden)]
    pub origin: Option<Box<InboxOrigin>>,
    /// Messages that directly follow this one, and have its name: the keys of their rows, and their bodies.
    pub(crate) further: Vec<(String, Bytes)>,
    pub(crate) number: u64,
    pub(crate) chain: Vec<EntityAddress>,
    pub(crate) deadline: Option<Instant>,
}

impl EntityTurn {
    /// Returns the origins and bodies of the next messages with the same name, which a keeper may handle in this turn too.
    #[doc(hidden)]
    pub fn further_messages(&self) -> impl Iterator<Item = (InboxOrigin, &Bytes)> {
        self.further.iter().map_while(|(key, body)| Some((InboxOrigin::of_key(key)?, body)))
    }

    /// Returns true for a call, and false for a message or a reminder.
    #[must_use]
    pub const fn is_call(&self) -> bool {
        self.deadline.is_some()
    }
}

/// Identity of a message between entities.
#[derive(Debug, Clone)]
pub struct InboxOrigin {
    /// The entity that has sent the message.
    pub sender: EntityAddress,
    /// Number that grows with each message of the sender.
    pub stamp: u64,
}

impl InboxOrigin {
    pub(crate) fn of_key(key: &str) -> Option<Self> {
        Some(Self { sender: parse_sender(key)?, stamp: parse_stamp(key)? })
    }
}

tokio::task_local! {
    /// Turn whose handler runs in this task.
    pub(crate) static CALLER: CallingTurn;
}

#[derive(Debug)]
pub(crate) struct CallingTurn {
    pub(crate) address: EntityAddress,
    /// Entities that wait for this turn.
    pub(crate) callers: Vec<EntityAddress>,
    pub(crate) deadline: Option<Instant>,
}

impl CallingTurn {
    /// Returns the entities that wait for the calls of this handler. The last one is its own.
    pub(crate) fn chain(&self) -> Vec<EntityAddress> {
        self.callers.iter().chain([&self.address]).cloned().collect()
    }
}

/// Means of a handler to wait for the commit of all earlier requests of its entity.
#[derive(derive_more::Debug, Clone, Default)]
#[debug("CommitBarrier")]
pub struct CommitBarrier(pub(crate) Option<Arc<dyn Fn(oneshot::Sender<()>) + Send + Sync>>);

impl CommitBarrier {
    /// Waits until the state with which the handler began is committed.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if that commit has failed, or the node has lost the entity.
    pub async fn wait(&self) -> Result<(), Error> {
        let Some(ask_host) = &self.0 else { return Ok(()) };
        let (sender, committed) = oneshot::channel();
        ask_host(sender);
        committed.await.map_err(|_dropped| {
            Error::Unavailable("the state of the entity may not be committed".to_owned())
        })
    }
}

/// Result of a handler that has succeeded.
#[derive(Debug, Clone, Default)]
pub struct TurnOutcome {
    /// The encoded reply.
    pub reply: Bytes,
    /// The encoded state, if it has changed.
    pub state: Option<Bytes>,
    /// Everything else that belongs to the commit.
    pub actions: TurnActions,
}

impl TurnOutcome {
    /// Returns the outcome of a handler that could not start, or read its rows. Its request is handled again.
    pub(crate) fn interrupted(reason: String) -> Self {
        let actions = TurnActions { interruption: Some(reason), ..TurnActions::default() };
        Self { actions, ..Self::default() }
    }
}

/// Change that a turn makes to the expiry of its entity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ExpiryChange {
    #[default]
    Unchanged,
    Never,
    /// The entity is deleted at this time, in milliseconds since the Unix epoch, once its earlier work is done.
    At(u64),
    /// The turn deletes the entity, which waits for no work.
    Now,
}

impl ExpiryChange {
    /// Returns the time in the record after the turn.
    pub(crate) const fn time_after(self, expires_ms: Option<u64>) -> Option<u64> {
        match self {
            Self::Unchanged => expires_ms,
            Self::At(at_ms) => Some(at_ms),
            Self::Never | Self::Now => None,
        }
    }
}

/// Reminders, messages and expiry that a handler asks for. Times are durations since the Unix epoch.
#[derive(Debug, Clone, Default)]
pub struct TurnActions {
    /// Reminders to set, or to remove.
    pub(crate) reminders: Vec<(String, Option<ReminderEntry>)>,
    pub(crate) expiry: ExpiryChange,
    /// True if the request deletes its entity finally.
    pub(crate) deletes: bool,
    pub(crate) messages: Vec<(EntityAddress, EntityMessage)>,
    /// Receivers of those messages that bring a keeper an item of this entity.
    pub(crate) keepers: BTreeSet<EntityAddress>,
    pub(crate) publications: Vec<(String, Bytes)>,
    /// Labels after the request, if they were derived again.
    pub(crate) labels: Option<StateLabels>,
    /// Labels whose rows are written even if the record has no change for them.
    pub(crate) suspect_labels: EntityLabels,
    #[doc(hidden)]
    pub rows: Option<Box<RowActions>>,
    /// Error of an action that could not return it. The request fails with it.
    #[doc(hidden)]
    pub error: Option<Error>,
    /// True if the reply to a batch of a client's outbox has to be stored, even if nothing else has changed.
    #[doc(hidden)]
    pub has_new_receipt: bool,
    /// True if the turn may send as many messages as a wide commit takes.
    pub(crate) is_wide: bool,
    /// Reason why the turn does not count.
    pub(crate) interruption: Option<String>,
}

impl TurnActions {
    /// Returns the empty actions of a keeper's turn, which may be [wide](RowActions::is_wide).
    #[doc(hidden)]
    #[must_use]
    pub fn of_keeper(is_wide: bool) -> Self {
        Self { is_wide, ..Self::default() }
    }

    /// Returns true if the request deletes its entity finally.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_deletion(&self) -> bool {
        self.deletes
    }

    /// Returns true if a further request can add its actions to these: the entity still exists, and half of the messages are left.
    #[doc(hidden)]
    #[must_use]
    pub fn takes_further_request(&self) -> bool {
        let ends_entity = self.deletes || self.expiry == ExpiryChange::Now;
        let sent_len: usize = self.messages.iter().map(|(_, message)| message.body.len()).sum();
        !ends_entity && self.messages.len() < MESSAGES_MAX / 2 && sent_len < REQUEST_LEN_MAX / 2
    }

    /// Sets a reminder, which repeats if it has a period.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for an invalid name, a request that is too long, or a period of zero.
    pub fn remind(
        &mut self,
        name: &str,
        due: Duration,
        period: Option<Duration>,
        message: EntityMessage,
    ) -> Result<(), Error> {
        let reminder = new_reminder(name, due, period, message)?;
        self.reminders.push((name.to_owned(), Some(reminder)));
        Ok(())
    }

    /// Sets a reminder that fires once after a delay. A wall clock that is set back does not lengthen the delay.
    ///
    /// # Errors
    ///
    /// As [`remind`](Self::remind).
    pub fn remind_after(
        &mut self,
        name: &str,
        delay: Duration,
        message: EntityMessage,
    ) -> Result<(), Error> {
        let now = TokioClock.since_epoch();
        let mut reminder = new_reminder(name, now.saturating_add(delay), None, message)?;
        reminder.set_ms = Some(millis(now));
        self.reminders.push((name.to_owned(), Some(reminder)));
        Ok(())
    }

    /// Removes a reminder.
    pub fn forget(&mut self, name: &str) {
        self.reminders.push((name.to_owned(), None));
    }

    /// Sets or removes the time at which the entity is deleted.
    pub fn expire(&mut self, at: Option<Duration>) {
        self.expiry = at.map_or(ExpiryChange::Never, |at| ExpiryChange::At(millis(at)));
    }

    /// Deletes the state and the reminders with the commit of this turn, in place of an earlier expiry.
    pub const fn expire_now(&mut self) {
        self.expiry = ExpiryChange::Now;
    }

    /// Deletes the entity finally. Of the other changes of the request, only what it sends to others takes effect.
    pub const fn delete(&mut self) {
        self.deletes = true;
    }

    /// Sends a message to an entity.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the messages of this request are too many or too long.
    pub fn tell(&mut self, to: EntityAddress, message: EntityMessage) -> Result<(), Error> {
        message.check()?;
        let bodies = self.messages.iter().map(|(_, message)| message.body.len());
        let len = bodies.sum::<usize>() + message.body.len();
        let count_max = if self.is_wide { WIDE_MESSAGES_MAX } else { MESSAGES_MAX };
        if self.messages.len() == count_max || len > REQUEST_LEN_MAX {
            return Err(Error::Invalid(format!(
                "a request may send {count_max} messages and jobs with {REQUEST_LEN_MAX} bytes in total: send the rest from a reminder"
            )));
        }
        self.messages.push((to, message));
        Ok(())
    }

    /// Publishes a message on a topic after the commit.
    pub fn publish(&mut self, topic: &str, body: Bytes) {
        self.publications.push((topic.to_owned(), body));
    }
}

/// Validates a reminder for a fixed time.
fn new_reminder(
    name: &str,
    due: Duration,
    period: Option<Duration>,
    message: EntityMessage,
) -> Result<ReminderEntry, Error> {
    check_name("the name of a reminder", name)?;
    message.check()?;
    if period == Some(Duration::ZERO) {
        return Err(Error::Invalid(format!("the period of the reminder {name:?} is zero")));
    }

    Ok(ReminderEntry {
        due_ms: millis(due),
        period_ms: period.map(millis),
        message,
        set_ms: None,
        shift_ms: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Kind whose state is the value of its only label.
    #[derive(Debug)]
    struct Tickets;

    impl EntityBehavior for Tickets {
        fn instantiate(&self) -> Box<dyn EntityInstance> {
            unreachable!("labels need no handlers")
        }

        fn labels(
            &self,
            _of: &EntityAddress,
            state: &[u8],
        ) -> Result<Vec<(&str, LabelValue)>, Error> {
            Ok(vec![("status", LabelValue::from(str::from_utf8(state).unwrap()))])
        }
    }

    #[test]
    fn state_labels_are_the_labels_without_summaries_by_default() {
        let address = EntityAddress::new("ticket", "a").unwrap();
        let labels = Tickets.state_labels(&address, b"open").unwrap();
        assert_eq!(labels.values, BTreeSet::from(["status/topen".to_owned()]));
        assert!(labels.summaries.is_empty());
    }
}
