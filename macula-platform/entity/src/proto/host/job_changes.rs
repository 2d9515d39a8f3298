//! Changes of one job: checked against the limits of an entity, and then applied as a whole.

use std::collections::BTreeMap;

use super::activation::{Activation, JobSource};
use super::overflow::COMMIT_DATA_LEN_MAX;
use crate::address::EntityAddress;
use crate::error::Error;
use crate::job::TurnOutcome;
use crate::limits::{RECORD_LEN_MAX, REMINDERS_MAX};
use crate::record::failures::EntityWork;
use crate::record::{ReminderEntry, advance_reminder, data_len};
use crate::store::{rows, usage};

#[derive(Debug)]
pub(super) struct JobChanges {
    pub(super) outcome: TurnOutcome,
    /// Reminders after the job, if they differ from those before.
    reminders: Option<BTreeMap<String, ReminderEntry>>,
    is_volatile: bool,
    /// True if the job has changed something that is stored.
    pub(super) has_rows: bool,
    /// Length of the state and the reminders after the job.
    pub(super) data_len: usize,
    /// Upper bound of the length of the messages that the job sends, and of its rows.
    pub(super) messages_len: usize,
    /// Bytes by which the tenant's use of its quota changes, without the stored reply.
    pub(super) growth: i64,
    /// True if the job deletes an entity that has data.
    pub(super) is_deletion: bool,
}

impl JobChanges {
    pub(super) fn new(
        address: &EntityAddress,
        activation: &Activation,
        source: &JobSource,
        outcome: TurnOutcome,
        is_volatile: bool,
        wall_ms: u64,
    ) -> Result<Self, Error> {
        let (record, actions) = (&activation.record, &outcome.actions);
        actions.error.clone().map_or(Ok(()), Err)?;
        let reminders = changed_reminders(activation, source, &outcome, wall_ms);
        let state = outcome.state.as_ref().filter(|_| !is_volatile);
        let is_relabel = actions.labels.is_some() && outcome.state.is_none();
        let has_rows = reminders.is_some()
            || is_relabel
            || actions.expiry.is_some_and(|expiry| expiry != record.expires_ms)
            || !actions.messages.is_empty()
            || state.is_some();
        let labels = actions.labels.as_ref().unwrap_or(&record.labels);
        let data_len = data_len(
            state.or(record.state.as_ref()),
            reminders.as_ref().unwrap_or(&record.reminders),
            labels,
        );
        let sent = actions.messages.iter();
        let messages_len: usize =
            sent.map(|(to, it)| usage::of_message(address, to, it.len())).sum();

        let stored_len = usage::of_record(address.id(), record);
        let kept_len = if actions.expiry == Some(Some(0)) {
            0
        } else {
            let expires_ms = actions.expiry.unwrap_or(record.expires_ms);
            usage::of_data(address.id(), data_len, labels.len(), expires_ms)
        };
        let is_deletion = stored_len > 0 && kept_len == 0;

        let before = stored_len + handled_len(address, activation, source).unwrap_or(0);
        let after = kept_len + messages_len;
        let growth = i64::try_from(after.cast_signed() - before.cast_signed()).unwrap_or(0);
        // A tenant at its quota must not keep the labels of its kind incomplete.
        let growth = if is_relabel { 0 } else { growth };
        let growth = actions.rows.as_ref().map_or(growth, |own| own.growth);
        let messages_len =
            messages_len + actions.rows.as_ref().map_or(0, |own| own.rows.written().1);
        let changes = Self {
            outcome,
            reminders,
            is_volatile,
            has_rows,
            data_len,
            messages_len,
            growth,
            is_deletion,
        };
        changes.check(address, source).map(|()| changes)
    }

    fn check(&self, address: &EntityAddress, source: &JobSource) -> Result<(), Error> {
        let TurnOutcome { state, actions, .. } = &self.outcome;
        if let Some(call) = source.call().filter(|call| call.attempt.follower.is_some())
            && (self.has_rows || state.is_some() || !actions.publications.is_empty())
        {
            return Err(Error::Invalid(format!(
                "the request {} changes {address} or sends something: follow a request that only reads",
                call.attempt.message.name
            )));
        }
        let (len, reply_len) = (self.data_len, self.outcome.reply.len());
        let reply_len_max =
            COMMIT_DATA_LEN_MAX.saturating_sub(len + self.messages_len).min(RECORD_LEN_MAX);
        let has_key = source.call().is_some_and(|call| call.attempt.once.is_some());
        Err(Error::Full(if self.reminders.as_ref().is_some_and(|all| all.len() > REMINDERS_MAX) {
            format!("{address} would have more than {REMINDERS_MAX} reminders")
        } else if self.has_rows && len > RECORD_LEN_MAX {
            format!(
                "the state and reminders of {address} would have {len} bytes, and at most {RECORD_LEN_MAX} are allowed"
            )
        } else if has_key && reply_len > reply_len_max {
            format!(
                "the reply of {address} has {reply_len} bytes, and at most {reply_len_max} are allowed for a call with a key"
            )
        } else {
            return Ok(());
        }))
    }

    /// Changes the entity in memory, and returns the publications of the job.
    pub(super) fn apply(
        self,
        address: &EntityAddress,
        activation: &mut Activation,
        wall_ms: u64,
    ) -> Vec<(String, bytes::Bytes)> {
        let Activation { record, pending, volatile_state, .. } = activation;
        let TurnOutcome { state, actions, .. } = self.outcome;
        for (to, message) in actions.messages {
            let (stamp, value) = record.next_message(message, wall_ms);
            pending.rows.push((rows::message(&to, stamp, address), Some(value)));
            pending.receivers.push(to);
        }
        if let Some(own) = actions.rows {
            pending.adds_data |= own.growth > 0;
            own.rows.into_writes().for_each(|(key, value)| pending.set_row(key, value));
        }
        if let Some(labels) = actions.labels {
            let writes = record.set_labels(address, labels, &actions.suspect_labels);
            writes.into_iter().for_each(|(key, value)| pending.set_row(key, value));
        }
        let current = if self.is_volatile { volatile_state } else { &mut record.state };
        *current = state.or_else(|| current.take());
        record.expires_ms = actions.expiry.unwrap_or(record.expires_ms);
        if let Some(reminders) = self.reminders {
            (record.reminders, pending.has_reminders) = (reminders, true);
            record.prune_failures();
        }
        pending.has_record |= self.has_rows;
        pending.growth += self.growth;
        actions.publications
    }
}

/// Returns the bytes of the tenant's quota that the handled message frees.
fn handled_len(to: &EntityAddress, activation: &Activation, source: &JobSource) -> Option<usize> {
    let JobSource::Background(EntityWork::Message(key)) = source else { return None };
    let from = rows::parse_sender(key).filter(|from| from.tenant() == to.tenant())?;
    Some(usage::of_message(&from, to, activation.inbox.queue.front()?.message.as_ref().ok()?.len()))
}

/// Returns the reminders after a job, if they differ from those before.
fn changed_reminders(
    activation: &Activation,
    source: &JobSource,
    outcome: &TurnOutcome,
    wall_ms: u64,
) -> Option<BTreeMap<String, ReminderEntry>> {
    let fired = match source {
        JobSource::Background(EntityWork::Reminder { name, .. }) => Some(name),
        _ if outcome.actions.reminders.is_empty() => return None,
        _ => None,
    };
    let mut reminders = activation.record.reminders.clone();
    if let Some(name) = fired {
        advance_reminder(&mut reminders, name, wall_ms);
    }
    for (name, reminder) in &outcome.actions.reminders {
        match reminder {
            Some(reminder) => reminders.insert(name.clone(), reminder.clone()),
            None => reminders.remove(name),
        };
    }
    (reminders != activation.record.reminders).then_some(reminders)
}
