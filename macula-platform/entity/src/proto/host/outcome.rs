//! End of a job: its changes go into the entity's next commit, and its reply waits for that commit.

use std::collections::BTreeMap;
use std::time::Instant;

use macula_core::wire;

use super::ShardHost;
use super::activation::{Activation, ActorPhase, Background, HeldReply, JobSource, WaitingCall};
use super::messages::{ActivationId, ActorEvent, Output};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::job::JobOutcome;
use crate::limits::{RECORD_LEN_MAX, REMINDERS_MAX, millis};
use crate::record::{ReminderEntry, advance_reminder, reminder_len};
use crate::store::rows;
use crate::wire::Response;

impl ShardHost {
    pub(super) fn on_actor_event(&mut self, now: Instant, id: &ActivationId, event: ActorEvent) {
        let address = &id.address;
        if self.current(id).is_none() {
            return;
        }
        self.change(now, address, |host, activation| match event {
            ActorEvent::Started => activation.actor = ActorPhase::Running,
            ActorEvent::StartFailed(reason) => {
                host.set_problem(now, address, format!("its actor does not start: {reason}"));
            }
            ActorEvent::Finished(number, result) => {
                if let Some((_, source)) =
                    activation.running.take_if(|(running, _)| *running == number)
                {
                    host.finish_job(
                        now,
                        address,
                        activation,
                        source,
                        result.map(|outcome| *outcome),
                    );
                }
            }
            ActorEvent::Exited(reason) => {
                activation.actor = ActorPhase::Awaited;
                if let Some((_, source)) = activation.running.take() {
                    let error =
                        Error::Failed(format!("the actor of {address} has ended: {reason}"));
                    host.set_problem(now, address, error.to_string());
                    host.finish_job(now, address, activation, source, Err(error));
                }
            }
            // The next job asks for a new actor.
            ActorEvent::Gone => {
                activation.actor = ActorPhase::NotRequested;
                host.outputs.push_back(Output::StopActor(activation.number));
            }
        });
    }

    fn finish_job(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        source: JobSource,
        result: Result<JobOutcome, Error>,
    ) {
        let wall_ms = self.wall_ms(now);
        activation.last_used = now;
        let result =
            result.and_then(|outcome| self.apply(address, activation, &source, outcome, wall_ms));
        match (source, result) {
            (JobSource::Call(call), result) => {
                if let Err(error @ Error::Undecodable(_)) = &result {
                    self.set_problem(now, address, error.to_string());
                }
                self.finish_call(address, activation, call, result, wall_ms);
            }
            (JobSource::Background(work), Err(error)) => {
                self.fail_background(now, address, activation, work, &error.to_string());
            }
            (JobSource::Background(_), Ok(_)) => {}
        }
    }

    pub(super) fn fail_background(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        work: Background,
        reason: &str,
    ) {
        let what = match (&work, activation.inbox.queue.front()) {
            (Background::Reminder(name), _) => format!("the reminder {name:?}"),
            (Background::Message, first) => {
                format!("the message {:?}", first.map_or("", |(key, _)| key))
            }
        };
        self.set_problem(now, address, format!("{what} is repeated until it succeeds: {reason}"));
        activation.record_failure(work, now);
    }

    fn finish_call(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        call: WaitingCall,
        result: Result<AppliedJob, Error>,
        wall_ms: u64,
    ) {
        let (attempt, options) = (&call.attempt, self.options(address.kind()));
        let mut is_stored =
            result.as_ref().map_or(attempt.is_retry, |applied| applied.stores_reply);
        let has_rows = result.as_ref().is_ok_and(|applied| applied.has_rows);
        let mut outcome = result.map(|applied| applied.reply);
        if let Some(error) = outcome.as_ref().err().filter(|_| is_stored).map(ToString::to_string)
            && activation.record.len() + error.len() > RECORD_LEN_MAX
        {
            // Without the stored error, an earlier attempt may still succeed.
            (is_stored, outcome) = (false, Err(Error::Unknown(error)));
        }
        if is_stored {
            activation.record.store_outcome(attempt, &outcome, wall_ms);
            if let Ok(reply) = &outcome {
                activation.record.store_keyed_reply(
                    attempt,
                    reply,
                    wall_ms.saturating_add(millis(options.once_ttl)),
                );
            }
        }
        let has_written = has_rows || (is_stored && !options.is_volatile);
        activation.pending.has_record |= has_written;
        self.reply(
            address,
            activation,
            HeldReply { responder: call.responder, outcome, has_written },
        );
    }

    /// Responds once all changes that the call has seen are committed.
    pub(super) fn reply(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        reply: HeldReply,
    ) {
        let is_early =
            reply.has_written && planted!(self.bug, crate::bug::EntityDefect::RepliesBeforeCommit);
        match activation.last_changes().filter(|_| !is_early) {
            Some(changes) => changes.replies.push(reply),
            None => self.respond(address, reply.responder, Response::Done(reply.outcome)),
        }
    }

    /// Applies all of an outcome to the entity in memory, or nothing if it exceeds a limit.
    fn apply(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        source: &JobSource,
        outcome: JobOutcome,
        wall_ms: u64,
    ) -> Result<AppliedJob, Error> {
        let is_volatile = self.options(address.kind()).is_volatile;
        let reminders = changed_reminders(activation, source, &outcome, wall_ms);
        let expiry =
            outcome.actions.expiry.filter(|expiry| *expiry != activation.record.expires_ms);
        let has_rows = reminders.is_some()
            || expiry.is_some()
            || !outcome.actions.messages.is_empty()
            || (outcome.state.is_some() && !is_volatile);
        let mut reply_copies = 0;
        if let JobSource::Call(WaitingCall { attempt, .. }) = source
            && (has_rows || outcome.state.is_some() || attempt.once.is_some() || attempt.is_retry)
        {
            reply_copies = 1 + usize::from(attempt.once.is_some());
            activation.record.acknowledge(attempt);
        }
        if has_rows || reply_copies > 0 {
            activation.record.prune(wall_ms);
            let state = outcome
                .state
                .as_ref()
                .filter(|_| !is_volatile)
                .or(activation.record.state.as_ref());
            let own_len = state.map_or(0, |state| state.len()) + reply_copies * outcome.reply.len();
            let reminders = reminders.as_ref().unwrap_or(&activation.record.reminders);
            check_limits(address, own_len, reminders, activation.record.replies_len())?;
        }
        let messages = outcome.actions.messages.iter().map(|(_, message)| wire::encode(message));
        let messages = messages
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| Error::Invalid(error.to_string()))?;
        for ((to, _), message) in outcome.actions.messages.into_iter().zip(messages) {
            let key = rows::message(&to, activation.record.next_stamp(wall_ms), address);
            activation.pending.rows.push((key, Some(message)));
            activation.pending.receivers.push(to);
        }
        let state =
            if is_volatile { &mut activation.volatile_state } else { &mut activation.record.state };
        *state = outcome.state.or_else(|| state.take());
        activation.record.expires_ms = expiry.unwrap_or(activation.record.expires_ms);
        if let Some(reminders) = reminders {
            activation.record.reminders = reminders;
        }
        for (name, _) in outcome.actions.reminders {
            activation.failures.remove(&Background::Reminder(name));
        }
        activation.pending.has_record |= has_rows;
        self.settle(address, activation, source);
        for (topic, body) in outcome.actions.publications {
            match activation.last_changes() {
                Some(changes) => changes.publications.push((topic, body)),
                None => self.outputs.push_back(Output::Publish(topic, body)),
            }
        }
        Ok(AppliedJob { reply: outcome.reply, has_rows, stores_reply: reply_copies > 0 })
    }

    /// Removes the message that was handled, and the failures that are over.
    fn settle(&mut self, address: &EntityAddress, activation: &mut Activation, source: &JobSource) {
        if let JobSource::Background(work) = source {
            activation.failures.remove(work);
            let keeps = planted!(self.bug, crate::bug::EntityDefect::KeepsMessage);
            if let Some((key, _)) = activation
                .inbox
                .queue
                .pop_front_if(|_| *work == Background::Message)
                .filter(|_| !keeps)
            {
                activation.pending.rows.push((key, None));
                activation.pending.handled_messages = true;
            }
        }
        let reminders = &activation.record.reminders;
        activation.failures.retain(|work, _| match work {
            Background::Reminder(name) => reminders.contains_key(name),
            Background::Message => true,
        });
        if activation.failures.is_empty() {
            self.problems.remove(address);
        }
    }
}

#[derive(Debug)]
struct AppliedJob {
    reply: bytes::Bytes,
    /// True if the job has changed something that is stored.
    has_rows: bool,
    stores_reply: bool,
}

/// Returns the reminders after a job, if they differ from those before.
fn changed_reminders(
    activation: &Activation,
    source: &JobSource,
    outcome: &JobOutcome,
    wall_ms: u64,
) -> Option<BTreeMap<String, ReminderEntry>> {
    let fired = match source {
        JobSource::Background(Background::Reminder(name)) => Some(name),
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

fn check_limits(
    address: &EntityAddress,
    own_len: usize,
    reminders: &BTreeMap<String, ReminderEntry>,
    replies_len: usize,
) -> Result<(), Error> {
    if reminders.len() > REMINDERS_MAX {
        return Err(Error::Full(format!(
            "{address} would have more than {REMINDERS_MAX} reminders"
        )));
    }
    let len = own_len
        + reminders.iter().map(|(name, reminder)| reminder_len(name, reminder)).sum::<usize>();
    if len > RECORD_LEN_MAX {
        return Err(Error::Full(format!(
            "the state, reminders and reply of {address} would have {len} bytes, and at most {RECORD_LEN_MAX} are allowed"
        )));
    }
    if len + replies_len > RECORD_LEN_MAX {
        return Err(Error::Overloaded(format!(
            "{address} stores {replies_len} bytes of replies for retries, and has no capacity until some expire: \
             use smaller replies, or a shorter `once_ttl`"
        )));
    }
    Ok(())
}
