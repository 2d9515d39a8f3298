//! Invariants of the honest nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_tests::world::{Entry, LogEvent};

use super::amounts::{self, Amounts};
use super::{HONEST, Observation, Work};

/// Minimum share of the work that succeeds, in percent.
const SUCCESS_MIN: usize = 95;

/// Maximum time until a message or an event arrives.
const ARRIVAL_DELAY_MAX: Duration = Duration::from_secs(3);

/// Minimum number of operations of each kind in a period.
const WORK_MIN: usize = 5;

/// Maximum number of errors in a report.
const ERRORS_MAX: usize = 5;

/// Time in which the test double behaves, or misbehaves in one way.
struct Period {
    name: String,
    from: Duration,
    to: Duration,
}

impl Period {
    fn contains(&self, at: Duration) -> bool {
        (self.from..self.to).contains(&at)
    }
}

fn seen(
    entries: &[Entry<Observation>],
) -> impl DoubleEndedIterator<Item = (&Entry<Observation>, &Observation)> {
    entries.iter().filter_map(|entry| match &entry.event {
        LogEvent::Observation(seen) => Some((entry, seen)),
        _ => None,
    })
}

/// Returns the usual period, that of each misbehaviour, and the one after them.
fn periods(entries: &[Entry<Observation>]) -> Vec<Period> {
    let mut periods: Vec<Period> = Vec::new();
    for entry in entries {
        let name = match &entry.event {
            LogEvent::Observation(Observation::Ready) => "usual".to_owned(),
            LogEvent::Observation(Observation::Begins(misbehaviour)) => {
                format!("{misbehaviour:?}")
            }
            LogEvent::Observation(Observation::Stops) => "recovery".to_owned(),
            LogEvent::Healed => "afterwards".to_owned(),
            _ => continue,
        };
        if let Some(last) = periods.last_mut() {
            last.to = entry.at;
            if last.name == name {
                last.from = entry.at;
                last.to = Duration::MAX;
                continue;
            }
        }
        periods.push(Period { name, from: entry.at, to: Duration::MAX });
    }
    periods
}

/// Returns the greatest amounts that the honest nodes held in a period.
fn greatest(entries: &[Entry<Observation>], period: &Period) -> Amounts {
    let mut all = Amounts::new();
    for (entry, seen) in seen(entries) {
        if let Observation::Holds(held) = seen
            && period.contains(entry.at)
        {
            amounts::merge(&mut all, held);
        }
    }
    all
}

/// Returns true if the test double has stopped, and all honest nodes hold as little as before.
pub(super) fn is_as_before(entries: &[Entry<Observation>]) -> bool {
    let Some(stopped_at) = entries
        .iter()
        .rev()
        .take_while(|entry| !matches!(entry.event, LogEvent::Observation(Observation::Begins(_))))
        .find(|entry| entry.event == LogEvent::Observation(Observation::Stops))
        .map(|entry| entry.at)
    else {
        return false;
    };
    let Some(usual) = periods(entries).into_iter().find(|period| period.name == "usual") else {
        return false;
    };
    let mut last = BTreeMap::new();
    for (entry, seen) in seen(entries).rev().take_while(|(entry, _)| entry.at > stopped_at) {
        if let Observation::Holds(held) = seen {
            last.entry(entry.node).or_insert(held);
        }
    }
    let before = greatest(entries, &usual);
    last.len() == HONEST && last.values().all(|held| amounts::differences(held, &before).is_empty())
}

/// Counts of one kind of work.
#[derive(Default)]
struct Tally {
    all: usize,
    good: usize,
    errors: Vec<String>,
}

impl Tally {
    fn add(&mut self, failure: Option<String>) {
        self.all += 1;
        self.good += usize::from(failure.is_none());
        self.errors.extend(failure.filter(|_| self.errors.len() < ERRORS_MAX));
    }

    fn verdict(&self, kind: Work, period: &Period) -> Option<String> {
        let Self { all, good, errors } = self;
        let is_good = *all >= WORK_MIN && good * 100 >= all * SUCCESS_MIN;
        (!is_good)
            .then(|| format!("{}: {good} of {all} succeed: {kind:?}, {errors:?}", period.name))
    }
}

/// Returns what became of the work that began in a period.
fn tallies(entries: &[Entry<Observation>], period: &Period) -> BTreeMap<Work, Tally> {
    let mut arrived = BTreeSet::new();
    let mut tallies = BTreeMap::<Work, Tally>::new();
    let mut sent = Vec::new();
    for (entry, seen) in seen(entries) {
        match seen {
            Observation::Ended { kind, began, error } if period.contains(*began) => {
                tallies.entry(*kind).or_default().add(error.clone());
            }
            Observation::Sent { kind, number } if period.contains(entry.at) => {
                sent.push((*kind, *number, entry.at + ARRIVAL_DELAY_MAX));
            }
            Observation::Arrived { kind, number } => {
                arrived.insert((*kind, *number, entry.node, entry.at));
            }
            _ => {}
        }
    }
    let end = entries.last().map_or(Duration::ZERO, |entry| entry.at);
    for (kind, number, until) in sent.into_iter().filter(|(_, _, until)| *until <= end) {
        for node in 0..HONEST {
            let range = (kind, number, node, Duration::ZERO)..=(kind, number, node, until);
            let is_late = arrived.range(range).next().is_none();
            let failure = is_late.then(|| format!("{number:x} has not arrived at node {node}"));
            tallies.entry(kind).or_default().add(failure);
        }
    }
    tallies
}

/// Checks all invariants.
pub(super) fn check(entries: &[Entry<Observation>]) -> Result<(), String> {
    let periods = periods(entries);
    let usual = periods.iter().find(|period| period.name == "usual").ok_or("no usual period")?;
    let before = greatest(entries, usual);
    let mut violations = Vec::new();
    for period in periods.iter().filter(|period| period.name != "recovery") {
        let of_period = |excess: String| format!("{}: {excess}", period.name);
        let held = greatest(entries, period);
        violations.extend(amounts::excesses(&held, &before).into_iter().map(of_period));
        if period.name != "afterwards" {
            let tallies = tallies(entries, period);
            violations
                .extend(tallies.iter().filter_map(|(kind, tally)| tally.verdict(*kind, period)));
        }
    }
    for (_, seen) in seen(entries) {
        if let Observation::Granted(misbehaviour, event) = seen {
            violations.push(format!("{misbehaviour:?}: the member got {event}"));
        }
    }
    violations.dedup();
    if violations.is_empty() { Ok(()) } else { Err(violations.join("\n")) }
}
