//! Invariants of calls and streams over relays.

use std::collections::{BTreeMap, BTreeSet};

use macula_tests::world::{Entry, LogEvent};

use super::storm::{Observation, response_to};

/// Progress of a stream.
#[derive(Debug, Default)]
struct Stream {
    arrived: u64,
    echoed: u64,
    is_over: bool,
}

/// The account of a run.
#[derive(Debug, Default)]
struct Account {
    open: BTreeSet<u64>,
    ended: BTreeSet<u64>,
    handled: BTreeSet<u64>,
    streams: BTreeMap<u64, Stream>,
}

/// Checks calls and streams.
///
/// Each call ends once, with its own response, and is handled at most once. If it was answered, it
/// was handled exactly once, and if the error says so, not at all. All items of a stream arrive and
/// come back once and in order, until it breaks. In a gentle storm, no stream breaks and no call
/// fails.
pub(crate) fn check(entries: &[Entry<Observation>], is_gentle: bool) -> Result<(), String> {
    let mut account = Account::default();
    for entry in entries {
        let LogEvent::Observation(seen) = &entry.event else { continue };
        let outcome = account.take(seen);
        outcome.map_err(|reason| format!("{reason}, at {:?} on node {}", entry.at, entry.node))?;
        if is_gentle
            && let Observation::Broke { reason, stream } = seen
            && account.streams.contains_key(stream)
        {
            return Err(format!("stream {stream:x} has broken: {reason}, at {:?}", entry.at));
        }
        if is_gentle && let Observation::Failed { reason, call, may_have_run: true } = seen {
            return Err(format!("call {call:x} has failed: {reason}, at {:?}", entry.at));
        }
    }
    Ok(())
}

impl Account {
    fn take(&mut self, seen: &Observation) -> Result<(), String> {
        let holds = match seen {
            Observation::Requested { call, .. } => self.open.insert(*call),
            Observation::Handled { call } => self.handled.insert(*call),
            Observation::Responded { call, answer } => {
                *answer == response_to(*call) && self.handled.contains(call) && self.end(*call)
            }
            Observation::Failed { call, may_have_run, .. } => {
                (*may_have_run || !self.handled.contains(call)) && self.end(*call)
            }
            Observation::Opened { stream, .. } => {
                self.streams.insert(*stream, Stream::default()).is_none()
            }
            Observation::Arrived { stream, item } => {
                let stream = self.streams.entry(*stream).or_default();
                stream.arrived += 1;
                stream.arrived - 1 == *item
            }
            Observation::Echoed { stream, item } => {
                let stream = self.streams.entry(*stream).or_default();
                stream.echoed += 1;
                stream.echoed - 1 == *item && stream.arrived > *item && !stream.is_over
            }
            Observation::Finished { stream } => {
                let stream = self.streams.entry(*stream).or_default();
                stream.arrived == stream.echoed && !std::mem::replace(&mut stream.is_over, true)
            }
            Observation::Broke { .. } | Observation::Linked { .. } => true,
        };
        if holds { Ok(()) } else { Err(format!("this cannot be: {seen:?}")) }
    }

    fn end(&mut self, call: u64) -> bool {
        self.open.contains(&call) && self.ended.insert(call)
    }
}
