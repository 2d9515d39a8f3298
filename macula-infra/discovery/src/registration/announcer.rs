//! State machine that reconciles the directory with the names of this node.
//!
//! The latest change of a name counts, and failed operations are retried after a delay.
//!
//! # Invariants
//!
//! - Each name has at most one operation in progress. `busy` has these names, up to [`BUSY_MAX`].
//! - An operation sets `remote` to its result when it starts, and a failure makes that `Unsure`. So
//!   `remote` is confirmed only while the name is not busy.
//! - A name is in `queue` once if `is_queued` is true, and otherwise not at all.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::deadlines::TimerQueue;
use macula_core::machine::Machine;

/// Maximum number of concurrent directory operations.
const BUSY_MAX: usize = 8;

/// Delay before the first retry of a failed operation.
const RETRY_INITIAL: Duration = Duration::from_secs(1);

/// Maximum delay before a retry.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Maximum number of attempts to withdraw a name. The announcement expires anyway.
const WITHDRAWALS_MAX: u32 = 3;

/// Change of a name on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RegistrationChange {
    /// The name is now served.
    Served(Arc<str>),
    /// The name is no longer served.
    Ended(Arc<str>),
}

/// Input of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Input {
    /// A name has changed.
    Change(RegistrationChange),
    /// A directory operation has ended.
    Completed {
        /// Name.
        name: Arc<str>,
        /// True if the operation succeeded.
        reached: bool,
    },
}

/// Directory operation to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Output {
    /// Publish that this node serves the name.
    Announce(Arc<str>),
    /// Withdraw the name.
    Withdraw(Arc<str>),
}

/// Last known state of a name in the directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RemoteNameState {
    /// The directory does not list the name for this node.
    Nothing,
    /// The last operation may have failed.
    Unsure,
    /// The directory lists the name for this node.
    Served,
}

#[derive(Debug)]
struct NameSyncState {
    is_served: bool,
    remote: RemoteNameState,
    is_queued: bool,
    failures: u32,
}

/// Names of this node, and their state in the directory.
#[derive(Debug, Default)]
pub(crate) struct RegistrationSync {
    names: BTreeMap<Arc<str>, NameSyncState>,
    /// Names that may need a directory operation, first in, first out.
    queue: VecDeque<Arc<str>>,
    /// Names with a directory operation in progress.
    busy: BTreeSet<Arc<str>>,
    /// Number of changes so far.
    pub(super) changes: u64,
    retries: TimerQueue<Arc<str>>,
    out: VecDeque<Output>,
}

impl RegistrationSync {
    /// Creates the machine for the `served` names, after `changes` changes. Names in `listed` that
    /// are no longer served are withdrawn.
    pub(super) fn new(
        served: BTreeSet<Arc<str>>,
        listed: &BTreeSet<Arc<str>>,
        changes: u64,
    ) -> Self {
        let mut sync = Self { changes, ..Self::default() };
        for name in listed.difference(&served) {
            sync.change(Arc::clone(name), false, RemoteNameState::Unsure);
        }
        for name in served {
            sync.change(name, true, RemoteNameState::Nothing);
        }
        sync.start_operations();
        sync
    }

    /// Returns the number of names that are served, or not yet withdrawn.
    pub(super) fn len(&self) -> usize {
        self.names.len()
    }

    /// Returns true if a name is served, or not yet withdrawn.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.names.contains_key(name)
    }

    /// Returns the served names that are not published yet, in ascending order.
    pub(super) fn unannounced(&self) -> impl Iterator<Item = &Arc<str>> {
        let is_unannounced = |(name, entry): &(&Arc<str>, &NameSyncState)| {
            entry.is_served
                && (entry.remote != RemoteNameState::Served || self.busy.contains(*name))
        };
        self.names.iter().filter(is_unannounced).map(|(name, _)| name)
    }

    /// Handles a change of a name. A new name has this state in the directory.
    fn change(&mut self, name: Arc<str>, is_served: bool, remote: RemoteNameState) {
        let new = NameSyncState { is_served, remote, is_queued: false, failures: 0 };
        let entry = self.names.entry(Arc::clone(&name)).or_insert(new);
        if is_served && entry.remote == RemoteNameState::Served {
            // The name has a new owner, so the entry may be outdated.
            entry.remote = RemoteNameState::Unsure;
        }

        entry.is_served = is_served;
        entry.failures = 0;
        self.retries.clear(Arc::clone(&name));
        self.enqueue(name);
    }

    /// Queues a name for its next directory operation.
    fn enqueue(&mut self, name: Arc<str>) {
        if let Some(entry) = self.names.get_mut(&name)
            && !entry.is_queued
        {
            entry.is_queued = true;
            self.queue.push_back(name);
        }
    }

    fn completed(&mut self, now: Instant, name: Arc<str>, reached: bool) {
        let Some(entry) = self.names.get_mut(&name) else { return };
        let was_busy = self.busy.remove(&name);
        if !was_busy {
            return;
        }

        if reached {
            entry.failures = 0;
            return self.enqueue(name);
        }

        entry.remote = RemoteNameState::Unsure;
        entry.failures = entry.failures.saturating_add(1);
        let wait = exponential_delay(RETRY_INITIAL, RETRY_MAX, entry.failures);
        self.retries.set(name, now + wait);
    }

    /// Starts the necessary directory operations of queued names, up to the limit.
    fn start_operations(&mut self) {
        while self.busy.len() < BUSY_MAX {
            let Some(name) = self.queue.pop_front() else { return };
            let Some(entry) = self.names.get_mut(&name) else { continue };
            entry.is_queued = false;
            if self.busy.contains(&name) {
                // The name is queued again after its operation has ended.
                continue;
            }

            let output = match (entry.is_served, entry.remote) {
                (true, RemoteNameState::Served) => continue,
                (true, _) => {
                    entry.remote = RemoteNameState::Served;
                    Output::Announce(Arc::clone(&name))
                }
                (false, RemoteNameState::Served | RemoteNameState::Unsure)
                    if entry.failures < WITHDRAWALS_MAX =>
                {
                    entry.remote = RemoteNameState::Nothing;
                    Output::Withdraw(Arc::clone(&name))
                }
                (false, _) => {
                    self.names.remove(&name);
                    continue;
                }
            };
            self.busy.insert(name);
            self.out.push_back(output);
        }
    }
}

impl Machine for RegistrationSync {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Change(change) => {
                self.changes += 1;
                let is_served = matches!(change, RegistrationChange::Served(_));
                let (RegistrationChange::Served(name) | RegistrationChange::Ended(name)) = change;
                self.change(name, is_served, RemoteNameState::Nothing);
            }
            Input::Completed { name, reached } => self.completed(now, name, reached),
        }
        self.start_operations();
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(name) = self.retries.due(now) {
            self.enqueue(name);
        }
        self.start_operations();
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.retries.next().map(|(at, _)| (at, "retry"))
    }
}

#[cfg(test)]
mod tests;
