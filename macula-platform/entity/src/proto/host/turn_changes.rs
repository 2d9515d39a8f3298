//! Changes of one turn: checked against the limits of an entity, and then applied as a whole.

use std::collections::BTreeMap;

use super::activation::{Activation, TurnSource};
use super::overflow::COMMIT_DATA_LEN_MAX;
use crate::address::{EntityAddress, SYSTEM_KIND};
use crate::error::Error;
use crate::limits::{MESSAGES_MAX, RECORD_LEN_MAX, REMINDERS_MAX, REQUEST_LEN_MAX};
use crate::rows::own::{RowActions, RowWrite};
use crate::rows::record::failures::EntityWork;
use crate::rows::record::inventory::JournalPhase;
use crate::rows::record::{ReminderEntry, advance_reminder, data_len};
use crate::rows::usage::{self, signed};
use crate::rows::{self, journal};
use crate::turn::TurnOutcome;

pub(super) type TurnResult = Result<TurnChanges, Error>;

#[derive(Debug)]
pub(super) struct TurnChanges {
    pub(super) outcome: Box<TurnOutcome>,
    /// Reminders after the turn, if they differ from those before.
    reminders: Option<BTreeMap<String, ReminderEntry>>,
    is_volatile: bool,
    is_repair: bool,
    /// Rows of the journal that are in no commit yet; `None` if the turn needs no journal.
    journal: Option<Vec<RowWrite>>,
    /// True if the turn has changed something that is stored.
    pub(super) has_rows: bool,
    /// Length of the state and the reminders after the turn.
    pub(super) data_len: usize,
    /// Length of the ids of keepers after the turn, as far as it counts against the limit of the record.
    pub(super) keepers_len: usize,
    /// Upper bound of the length of the messages that the turn sends, and of its rows.
    pub(super) messages_len: usize,
    /// Bytes by which the tenant's use of its quota changes, without the stored reply.
    pub(super) growth: i64,
    /// True if the turn deletes an entity that has data.
    pub(super) is_deletion: bool,
}

impl TurnChanges {
    pub(super) fn new(
        address: &EntityAddress,
        activation: &Activation,
        source: &TurnSource,
        mut outcome: Box<TurnOutcome>,
        is_volatile: bool,
        wall_ms: u64,
    ) -> Result<Self, Error> {
        let journal = take_journal(address, activation, &mut outcome);
        let record = activation.record();
        let actions = &outcome.actions;
        if let Some(error) = &actions.error {
            return Err(error.clone());
        }

        let reminders = changed_reminders(activation, source, &outcome, wall_ms);
        let state = if is_volatile { None } else { outcome.state.as_ref() };
        let is_relabel = actions.labels.is_some() && outcome.state.is_none();
        let has_rows = reminders.is_some()
            || is_relabel
            || actions.expiry.is_some_and(|expiry| expiry != record.expires_ms)
            || !actions.messages.is_empty()
            || state.is_some();

        let labels = actions.labels.as_ref().map_or(&record.labels, |new| &new.values);
        let data_len = data_len(
            state.or(record.state.as_ref()),
            reminders.as_ref().unwrap_or(&record.reminders),
            labels,
        ) + record.summaries_len(actions.labels.as_ref());
        let sent = actions.messages.iter();
        let sent_len: usize =
            sent.map(|(to, message)| usage::of_message(address, to, message.len())).sum();
        let own_rows_len = actions.rows.as_ref().map_or(0, |own| writes_len(address, own));

        let stored_len = usage::of_record(address.id(), record);
        // A turn deletes its entity by an expiry at the time zero.
        let kept_len = if actions.expiry == Some(Some(0)) {
            0
        } else {
            let expires_ms = actions.expiry.unwrap_or(record.expires_ms);
            usage::of_data(address.id(), data_len, labels.len(), expires_ms)
        };
        let is_deletion = stored_len > 0 && kept_len == 0;

        // Only the handler knows what its rows have replaced.
        let rows_growth = actions.rows.as_ref().map_or(0, |own| own.growth);
        let growth = if activation.class.has_own_rows() {
            rows_growth
        } else if is_relabel {
            // A tenant at its quota must not keep the labels of its kind incomplete.
            0
        } else {
            let before = stored_len + handled_len(address, activation, source).unwrap_or(0);
            let growth = signed(kept_len + sent_len) - signed(before) + rows_growth;
            // No quota refuses the last messages of an entity. A tenant at its quota gets no new entities, so they are bounded.
            if actions.deletes && is_deletion { growth.min(0) } else { growth }
        };

        let keepers_len = record.keepers_excess_len(actions.keepers.iter().map(EntityAddress::id));

        let changes = Self {
            outcome,
            reminders,
            is_volatile,
            is_repair: source.call().is_some_and(|call| call.attempt.is_repair()),
            journal,
            has_rows,
            data_len,
            keepers_len,
            messages_len: sent_len + own_rows_len,
            growth,
            is_deletion,
        };
        changes.check(address, source)?;
        Ok(changes)
    }

    fn check(&self, address: &EntityAddress, source: &TurnSource) -> Result<(), Error> {
        let TurnOutcome { state, actions, .. } = &*self.outcome;
        let has_effects = self.has_rows || state.is_some() || !actions.publications.is_empty();
        if let Some(call) = source.call()
            && call.attempt.follower.is_some()
            && has_effects
        {
            return Err(Error::Invalid(format!(
                "the request {} changes {address} or sends something: follow a request that only reads",
                call.attempt.message.name
            )));
        }

        if self.reminders.as_ref().is_some_and(|all| all.len() > REMINDERS_MAX) {
            return Err(Error::Full(format!(
                "{address} would have more than {REMINDERS_MAX} reminders"
            )));
        }

        let len = self.data_len;
        if self.has_rows && len > RECORD_LEN_MAX {
            return Err(Error::Full(format!(
                "the state and reminders of {address} would have {len} bytes, and at most {RECORD_LEN_MAX} are allowed: {}",
                super::large_states::advice(state.as_deref())
            )));
        }

        let len = len + self.keepers_len;
        if self.has_rows && len > RECORD_LEN_MAX && !actions.deletes {
            return Err(Error::Full(format!(
                "{address} would have {len} bytes with the names of its receivers in {SYSTEM_KIND}, and at most {RECORD_LEN_MAX} \
                 are allowed: remove data, or spread the work over more entities"
            )));
        }

        // A reply with a key is never discarded, so it has to fit into a row, and into the commit of its turn.
        let has_key = source.call().is_some_and(|call| call.attempt.once.is_some());
        let reply_len = self.outcome.reply.len();
        let reply_len_max =
            COMMIT_DATA_LEN_MAX.saturating_sub(len + self.messages_len).min(RECORD_LEN_MAX);
        if has_key && reply_len > reply_len_max {
            return Err(Error::Full(format!(
                "the reply of {address} has {reply_len} bytes, and at most {reply_len_max} are allowed for a call with a key"
            )));
        }
        Ok(())
    }

    /// Adds rows of the journal to the next commit. Returns true if that commit can also take the turn itself.
    pub(super) fn write_journal(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
    ) -> bool {
        let Some(journal) = &mut self.journal else { return true };
        while activation.pending.has_spare_row()
            && let Some((key, value)) = journal.pop()
        {
            if activation.record().rows.journal.is_none() {
                activation.record_mut().rows.journal = Some(JournalPhase::Incomplete);
            }
            activation.pending.set_row(rows::own_rows(address) + &key, value);
            activation.pending.frees_rows |= self.growth < 0;
            activation.pending.adds_data |= self.growth > 0;
        }
        journal.is_empty() && activation.pending.has_capacity()
    }

    /// Changes the entity in memory, and returns the publications of the turn.
    pub(super) fn apply(
        self,
        address: &EntityAddress,
        activation: &mut Activation,
        wall_ms: u64,
    ) -> Vec<(String, bytes::Bytes)> {
        let TurnOutcome { state, actions, .. } = *self.outcome;
        for keeper in &actions.keepers {
            activation.record_mut().note_keeper(keeper.id());
        }
        for (to, message) in actions.messages {
            let (stamp, value) = activation.record_mut().next_message(message, wall_ms);
            activation.pending.rows.push((rows::message(&to, stamp, address), Some(value)));
            activation.pending.receivers.push(to);
        }

        if let Some(own) = actions.rows {
            activation.pending.adds_data |= own.needs_space;
            activation.pending.freed_len += own.freed_len;
            // The turn's own message is removed by now, and nothing else changes the inbox during the turn of a message.
            activation.remove_first_messages(own.further_handled);
            activation.pending.is_wide |= own.is_wide && self.has_rows;
            activation.pending.set_rows(&rows::own_rows(address), own.writes);
            if !own.created.is_empty() || !own.garbage.is_empty() {
                let inventory = &mut activation.record_mut().rows;
                inventory.collections.extend(own.created);
                inventory.garbage.extend(own.garbage);
            }
        }
        if self.journal.is_some() {
            activation.record_mut().rows.journal = Some(JournalPhase::Valid);
        }
        if !activation.record().rows.is_empty() && self.growth < 0 {
            activation.pending.frees_rows = true;
        }
        activation.pending.adds_data |= self.growth > 0;

        if let Some(labels) = actions.labels {
            let mut writes = Vec::new();
            activation.change_record(|record| {
                writes = record.set_labels(address, labels, &actions.suspect_labels);
                // Each new state comes with labels, also a volatile one, which causes no commit.
                self.has_rows
            });
            for (key, value) in writes {
                activation.pending.set_row(key, value);
            }
        }

        match state {
            Some(state) if self.is_volatile => activation.volatile_state = Some(state),
            Some(state) if self.is_repair => activation.record_mut().set_repaired_state(state),
            Some(state) => activation.record_mut().set_state(Some(state)),
            None => {}
        }
        if let Some(expires_ms) = actions.expiry
            && expires_ms != activation.record().expires_ms
        {
            activation.record_mut().expires_ms = expires_ms;
        }
        if let Some(reminders) = self.reminders {
            activation.change_reminders(|record| {
                record.reminders = reminders;
                record.prune_failures();
                true
            });
        }

        // The host has reserved these bytes of the quota, and settles them when the commit or the activation ends.
        activation.pending.growth += self.growth;
        actions.publications
    }
}

/// Returns the outcome that the caller of a turn gets.
pub(super) fn reply_of(result: &TurnResult) -> Result<bytes::Bytes, Error> {
    result.as_ref().map(|changes| changes.outcome.reply.clone()).map_err(Clone::clone)
}

/// Moves the writes of a turn into a journal if they exceed the part of a commit that they share with its messages.
fn take_journal(
    address: &EntityAddress,
    activation: &Activation,
    outcome: &mut TurnOutcome,
) -> Option<Vec<RowWrite>> {
    if activation.class.has_own_rows() {
        return None;
    }
    let own = outcome.actions.rows.as_mut()?;
    let count = own.writes.len() + outcome.actions.messages.len();
    if count <= MESSAGES_MAX && writes_len(address, own) <= REQUEST_LEN_MAX {
        return None;
    }
    Some(journal::pack(std::mem::take(&mut own.writes)))
}

fn writes_len(address: &EntityAddress, own: &RowActions) -> usize {
    let keys_len: usize = own.writes.keys().map(String::len).sum();
    let values_len: usize = own.writes.values().flatten().map(bytes::Bytes::len).sum();
    own.writes.len() * usage::of_own_row(address, "") + keys_len + values_len
}

/// Returns the bytes of the tenant's quota that the handled message frees.
fn handled_len(to: &EntityAddress, activation: &Activation, source: &TurnSource) -> Option<usize> {
    let TurnSource::Background(EntityWork::Message(key)) = source else { return None };
    let from = rows::parse_sender(key).filter(|from| from.tenant() == to.tenant())?;
    let message = activation.inbox.first()?.message.as_ref().ok()?;
    Some(usage::of_message(&from, to, message.len()))
}

/// Returns the reminders after a turn, if they differ from those before.
fn changed_reminders(
    activation: &Activation,
    source: &TurnSource,
    outcome: &TurnOutcome,
    wall_ms: u64,
) -> Option<BTreeMap<String, ReminderEntry>> {
    let fired = match source {
        TurnSource::Background(EntityWork::Reminder { name, .. }) => Some(name),
        _ if outcome.actions.reminders.is_empty() => return None,
        _ => None,
    };

    let mut reminders = activation.record().reminders.clone();
    if let Some(name) = fired {
        advance_reminder(&mut reminders, name, wall_ms);
    }
    for (name, reminder) in &outcome.actions.reminders {
        match reminder {
            Some(reminder) => reminders.insert(name.clone(), reminder.clone()),
            None => reminders.remove(name),
        };
    }
    (reminders != activation.record().reminders).then_some(reminders)
}
