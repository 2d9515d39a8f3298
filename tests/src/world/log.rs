//! Log of the events in a simulated world, in order and with virtual times.

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use macula_core::sim::trace::Trace;

use super::faults::Part;

/// Event in a world.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum LogEvent<S> {
    /// A new incarnation of the node starts.
    Started,
    /// The node's supervision tree is up.
    Up,
    /// The node crashes.
    Crashed,
    /// An actor of the node is killed.
    Killed(Part),
    /// The link to another node is cut, and its datagrams in flight are lost.
    Partitioned(usize),
    /// The link to another node holds back all datagrams.
    Held(usize),
    /// The link to another node works again, and delivers the held datagrams.
    Repaired(usize),
    /// The node's wall clock is set to this many milliseconds ahead, or behind if negative.
    ClockSet(i64),
    /// All faults have ended, everywhere.
    Calm,
    /// The mesh has healed, everywhere.
    Healed,
    /// Entry of the scenario.
    Observation(S),
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Entry<S> {
    /// Time since the start of the run, in milliseconds.
    pub at: Duration,
    /// Index of the node.
    pub node: usize,
    /// Incarnation of the node, from 1.
    pub incarnation: u64,
    /// Event.
    pub event: LogEvent<S>,
}

struct Inner<S> {
    entries: Vec<Entry<S>>,
    trace: Trace,
    /// Current instant, and its number of entries.
    instant_entries: (Duration, usize),
    /// Description of the node that spins, if one does.
    spins: Option<String>,
}

/// Maximum number of entries within one virtual millisecond.
const INSTANT_ENTRIES_MAX: usize = 20_000;

/// The log of a run. Clones are the same.
pub struct Log<S> {
    /// Virtual time in milliseconds, which the network sets before and after each step.
    now_ms: Arc<AtomicU64>,
    inner: Arc<Mutex<Inner<S>>>,
}

impl<S> Clone for Log<S> {
    fn clone(&self) -> Self {
        Self { now_ms: Arc::clone(&self.now_ms), inner: Arc::clone(&self.inner) }
    }
}

impl<S> Debug for Log<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log").field("entries", &self.inner.lock().entries.len()).finish()
    }
}

impl<S> Default for Log<S> {
    fn default() -> Self {
        let inner = Inner {
            entries: Vec::new(),
            trace: Trace::default(),
            instant_entries: (Duration::ZERO, 0),
            spins: None,
        };
        Self { now_ms: Arc::default(), inner: Arc::new(Mutex::new(inner)) }
    }
}

impl<S> Log<S> {
    /// Returns the virtual time since the beginning of the run.
    #[must_use]
    pub fn now(&self) -> Duration {
        Duration::from_millis(self.now_ms.load(Ordering::Relaxed))
    }

    /// Returns a hash of all entries with their order and times, and of all datagrams with their
    /// endpoints, times and lengths.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.inner.lock().trace.hash()
    }

    /// Passes all entries so far to a function.
    pub fn read<T>(&self, inspect: impl FnOnce(&[Entry<S>]) -> T) -> T {
        inspect(&self.inner.lock().entries)
    }

    pub(super) fn clock(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.now_ms)
    }

    /// Notes that a node does not let time go on.
    pub(super) fn spins(&self, node: usize, event: &str) {
        let at = self.now();
        let description = format!("node {node} spins in one virtual instant, at {at:?}: {event}");
        self.inner.lock().spins.get_or_insert(description);
    }

    /// Returns a description of the node that spins, if one does.
    pub(super) fn spinning(&self) -> Option<String> {
        self.inner.lock().spins.clone()
    }

    /// Adds details to the hash that are not shown in the log.
    pub(super) fn hash_details(&self, details: impl Hash + Debug) {
        let now = self.now();
        self.inner.lock().trace.event(now, "network", details);
    }
}

impl<S: Clone + Hash + Debug> Log<S> {
    pub(super) fn push(&self, node: usize, incarnation: u64, event: LogEvent<S>) {
        let entry = Entry { at: self.now(), node, incarnation, event };
        let mut inner = self.inner.lock();
        if inner.instant_entries.0 != entry.at {
            inner.instant_entries = (entry.at, 0);
        }
        inner.instant_entries.1 += 1;
        if inner.instant_entries.1 > INSTANT_ENTRIES_MAX {
            drop(inner);
            return self.spins(node, "it tells of too much at once");
        }
        inner.trace.event(entry.at, "entry", (entry.node, entry.incarnation, &entry.event));
        inner.entries.push(entry);
    }

    /// Returns the last entries as text.
    #[must_use]
    pub fn lines(&self, lines_max: usize) -> String {
        let line = |Entry { at, node, incarnation, event }: &Entry<S>| {
            format!("{:>8} ms  node {node}.{incarnation}  {event:?}\n", at.as_millis())
        };
        self.read(|entries| {
            entries.iter().skip(entries.len().saturating_sub(lines_max)).map(line).collect()
        })
    }
}

/// Returns the entries around the first difference of two logs.
#[must_use]
pub fn first_difference<E: PartialEq + Clone>(one: &[E], other: &[E]) -> Option<(Vec<E>, Vec<E>)> {
    let at = one.iter().zip(other).position(|(one, other)| one != other);
    let at = at.or_else(|| (one.len() != other.len()).then(|| one.len().min(other.len())))?;
    let around = |log: &[E]| log.iter().skip(at.saturating_sub(3)).take(8).cloned().collect();
    Some((around(one), around(other)))
}
