//! The named timers of one incarnation.
//!
//! A timer that is due puts its message into the mailbox, and stays listed until the actor takes that message. So a
//! replacement or a cancellation also withdraws a message that is queued, and a timer has at most one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::clock::deadline_after;

/// Source of the messages of a timer.
pub(super) enum TimerMessages<M> {
    /// `None` once the message is in the mailbox.
    Once(Option<M>),
    Repeated {
        pause: Duration,
        make: Box<dyn FnMut() -> M + Send>,
    },
}

struct NamedTimer<M> {
    name: String,
    /// `None` from the time at which the timer is due until the end of its handler.
    due: Option<Instant>,
    messages: TimerMessages<M>,
}

pub(super) struct NamedTimers<M> {
    /// Timers by their numbers. No number is used twice.
    timers: BTreeMap<u64, NamedTimer<M>>,
    numbers: BTreeMap<String, u64>,
    schedule: BTreeSet<(Instant, u64)>,
    next_number: u64,
}

impl<M> NamedTimers<M> {
    pub(super) const fn new() -> Self {
        Self {
            timers: BTreeMap::new(),
            numbers: BTreeMap::new(),
            schedule: BTreeSet::new(),
            next_number: 0,
        }
    }

    /// Sets a timer, in place of an earlier one with its name.
    pub(super) fn set(&mut self, name: &str, due: Instant, messages: TimerMessages<M>) {
        self.cancel(name);

        let number = self.next_number;
        self.next_number += 1;
        self.timers.insert(number, NamedTimer { name: name.to_owned(), due: Some(due), messages });
        self.numbers.insert(name.to_owned(), number);
        self.schedule.insert((due, number));
    }

    pub(super) fn cancel(&mut self, name: &str) {
        if let Some(number) = self.numbers.remove(name)
            && let Some(NamedTimer { due: Some(due), .. }) = self.timers.remove(&number)
        {
            self.schedule.remove(&(due, number));
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.numbers.contains_key(name)
    }

    /// Returns false for a timer that was cancelled or replaced.
    pub(super) fn is_current(&self, number: u64) -> bool {
        self.timers.contains_key(&number)
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.schedule.first().map(|(due, _)| *due)
    }

    /// Returns the number and the message of a timer that is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(u64, M)> {
        self.next_due().filter(|due| *due <= now)?;
        let (_, number) = self.schedule.pop_first()?;

        let timer = self.timers.get_mut(&number)?;
        timer.due = None;
        let message = match &mut timer.messages {
            TimerMessages::Once(message) => message.take()?,
            TimerMessages::Repeated { make, .. } => make(),
        };
        Some((number, message))
    }

    /// Notes that the handler of a timer begins. A single timer is then over, and its name is free.
    pub(super) fn begin_handler(&mut self, number: u64) {
        if let Some(NamedTimer { name, messages: TimerMessages::Once(_), .. }) =
            self.timers.get(&number)
        {
            self.numbers.remove(name);
            self.timers.remove(&number);
        }
    }

    /// Notes that the handler of a timer has ended. The pause of a repeated timer begins.
    pub(super) fn end_handler(&mut self, number: u64, now: Instant) {
        if let Some(timer) = self.timers.get_mut(&number)
            && let TimerMessages::Repeated { pause, .. } = timer.messages
        {
            let due = deadline_after(now, pause);
            timer.due = Some(due);
            self.schedule.insert((due, number));
        }
    }
}
