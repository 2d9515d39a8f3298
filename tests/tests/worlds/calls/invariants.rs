//! Invariants of calls and monitors, for any faults.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_tests::world::{Entry, LogEvent};

use super::counting::{Observation, TIMEOUT, response_to};

/// Maximum delay of a call's end after its deadline.
const LATE_MAX: Duration = Duration::from_millis(5);

/// Maximum delay between the end of an incarnation and the notification of its monitors. A
/// connection is lost after two seconds of silence.
const NOTIFICATION_DELAY_MAX: Duration = Duration::from_secs(4);

type Verdict = Result<(), String>;

#[derive(Debug)]
struct Call {
    requested: Duration,
    caller: (usize, u64),
    handled: u64,
    ended: bool,
    not_run: bool,
}

#[derive(Debug)]
struct Watch {
    since: Duration,
    watcher: (usize, u64),
    of: usize,
    is_notified: bool,
}

#[derive(Debug, Default)]
struct State {
    calls: BTreeMap<u64, Call>,
    watches: BTreeMap<u64, Watch>,
    /// Time at which each incarnation of a node ended.
    crashed: BTreeMap<(usize, u64), Duration>,
    /// Node and time of each end of a counter.
    ends: Vec<(usize, Duration)>,
    /// Number of the counter's starts in the current incarnation of its node.
    begun: BTreeMap<usize, u64>,
    healed: Option<Duration>,
}

/// Checks all invariants.
pub(crate) fn check(entries: &[Entry<Observation>]) -> Verdict {
    let mut state = State::default();
    for entry in entries {
        state.entry(entry)?;
    }
    let end = entries.last().map_or(Duration::ZERO, |entry| entry.at);
    state.calls_ended(end)?;
    state.watchers_notified(end)
}

impl State {
    fn entry(&mut self, entry: &Entry<Observation>) -> Verdict {
        let Entry { at, node, incarnation, event } = entry;
        match event {
            LogEvent::Crashed => {
                self.crashed.insert((*node, *incarnation), *at);
                self.ends.push((*node, *at));
                self.begun.remove(node);
            }
            LogEvent::Healed => self.healed = Some(*at),
            LogEvent::Observation(seen) => self.seen((*node, *incarnation), *at, seen)?,
            LogEvent::Started
            | LogEvent::Up
            | LogEvent::Killed(_)
            | LogEvent::Partitioned(_)
            | LogEvent::Held(_)
            | LogEvent::Repaired(_)
            | LogEvent::Calm
            | LogEvent::ClockSet(_) => {}
        }
        Ok(())
    }

    fn seen(&mut self, incarnation: (usize, u64), at: Duration, seen: &Observation) -> Verdict {
        match seen {
            Observation::Requested { call, .. } => {
                let new = Call {
                    requested: at,
                    caller: incarnation,
                    handled: 0,
                    ended: false,
                    not_run: false,
                };
                self.calls.insert(*call, new);
            }
            Observation::Handled { call } => self.handled(*call)?,
            Observation::Responded { call, answer } => {
                let known = self.ended(*call, at)?;
                if *answer != response_to(*call) {
                    return Err(format!("{call:#x} got the answer {answer:#x} of another"));
                }
                if known.handled == 0 {
                    return Err(format!("{call:#x} was answered and never handled"));
                }
            }
            Observation::Failed { call, may_have_run, reason } => {
                self.failed(*call, at, *may_have_run, reason)?;
            }
            Observation::Begun => {
                // If one has begun before, that one has ended.
                let incarnations = self.begun.entry(incarnation.0).or_default();
                *incarnations += 1;
                if *incarnations > 1 {
                    self.ends.push((incarnation.0, at));
                }
            }
            Observation::Watched { watch, of } => {
                let watching =
                    Watch { since: at, watcher: incarnation, of: *of, is_notified: false };
                self.watches.insert(*watch, watching);
            }
            Observation::Down { watch, .. } => {
                let watching = self.watches.get_mut(watch).ok_or("it tells of no watch")?;
                if std::mem::replace(&mut watching.is_notified, true) {
                    return Err(format!("watch {watch:#x} was notified twice"));
                }
            }
            Observation::DownAgain { watch } => {
                return Err(format!("watch {watch:#x} was notified twice"));
            }
        }
        Ok(())
    }

    fn handled(&mut self, call: u64) -> Verdict {
        let known =
            self.calls.get_mut(&call).ok_or_else(|| format!("{call:#x} was never asked"))?;
        known.handled += 1;
        if known.handled > 1 {
            return Err(format!("{call:#x} was handled twice"));
        }
        if known.not_run {
            return Err(format!("{call:#x} failed as not handled, and was handled after that"));
        }
        Ok(())
    }

    /// A call ends: once, and not late.
    fn ended(&mut self, call: u64, at: Duration) -> Result<&mut Call, String> {
        let known =
            self.calls.get_mut(&call).ok_or_else(|| format!("{call:#x} was never asked"))?;
        if std::mem::replace(&mut known.ended, true) {
            return Err(format!("{call:#x} ended twice"));
        }
        let took = at - known.requested;
        if took > TIMEOUT + LATE_MAX {
            return Err(format!("{call:#x} ended after {took:?}"));
        }
        Ok(known)
    }

    fn failed(&mut self, call: u64, at: Duration, may_have_run: bool, reason: &str) -> Verdict {
        let healed = self.healed;
        let known = self.ended(call, at)?;
        known.not_run = !may_have_run;
        if known.not_run && known.handled > 0 {
            return Err(format!("{call:#x} was handled, and failed as not handled: {reason}"));
        }
        if healed.is_some_and(|healed| healed < known.requested) {
            return Err(format!("{call:#x} failed after the mesh had healed: {reason}"));
        }
        Ok(())
    }

    fn calls_ended(&self, end: Duration) -> Verdict {
        for (call, known) in &self.calls {
            let lived_until = self.crashed.get(&known.caller).copied().unwrap_or(end);
            if !known.ended && lived_until > known.requested + TIMEOUT + LATE_MAX {
                return Err(format!("{call:#x} never ended"));
            }
        }
        Ok(())
    }

    fn watchers_notified(&self, end: Duration) -> Verdict {
        for (watch, known) in self.watches.iter().filter(|(_, known)| !known.is_notified) {
            let lived_until = self.crashed.get(&known.watcher).copied().unwrap_or(end);
            let over = |(of, at): &&(usize, Duration)| *of == known.of && *at > known.since;
            let Some((_, over)) = self.ends.iter().find(over) else { continue };
            if lived_until > *over + NOTIFICATION_DELAY_MAX {
                return Err(format!("watch {watch:#x} was never notified of the end at {over:?}"));
            }
        }
        Ok(())
    }
}
