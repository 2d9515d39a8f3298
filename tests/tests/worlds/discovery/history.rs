//! History of a run, with the results that lookups have to return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_tests::world::{Entry, LogEvent, Part};

use super::load::{KEYS, PROVIDED};
use super::observation::{End, Observation, Op, Operation, Value};

/// Node and incarnation.
pub(crate) type IncarnationId = (usize, u64);

/// An operation, from its beginning to its end.
#[derive(Debug, Clone)]
pub(crate) struct Invocation<'a> {
    pub(crate) op: Op,
    pub(crate) by: IncarnationId,
    pub(crate) operation: Operation,
    pub(crate) requested: Duration,
    pub(crate) ended: Option<(Duration, &'a End)>,
}

/// Stored value, as reported to its author.
#[derive(Debug, Clone)]
pub(crate) struct Put<'a> {
    pub(crate) op: Op,
    pub(crate) key: u8,
    pub(crate) sequence: u64,
    pub(crate) by: IncarnationId,
    pub(crate) requested: Duration,
    pub(crate) ended: Duration,
    pub(crate) kept: &'a [usize],
    pub(crate) is_reached: bool,
}

/// History of a run.
#[derive(Debug, Default)]
pub(crate) struct History<'a> {
    pub(crate) invocations: BTreeMap<Op, Invocation<'a>>,
    /// Time at which each incarnation of a node ended.
    pub(crate) crashed: BTreeMap<IncarnationId, Duration>,
    /// Killed actors, with their times.
    pub(crate) killed: Vec<(IncarnationId, Part, Duration)>,
    /// Actors that supervision has restarted, with their times.
    pub(crate) restarted: Vec<(IncarnationId, &'a str, Duration)>,
    pub(crate) healed: Option<Duration>,
    /// Node whose DHT has blamed a peer, and the time.
    pub(crate) blamed: Option<(IncarnationId, Duration)>,
    /// Latest incarnation of each node.
    incarnations: BTreeMap<usize, u64>,
    pub(crate) end: Duration,
}

impl<'a> History<'a> {
    pub(crate) fn of(entries: &'a [Entry<Observation>]) -> Self {
        let mut history = Self::default();
        for entry in entries {
            history.entry(entry);
        }
        history
    }

    fn entry(&mut self, Entry { at, node, incarnation, event }: &'a Entry<Observation>) {
        let by = (*node, *incarnation);
        self.end = *at;
        match event {
            LogEvent::Started => drop(self.incarnations.insert(*node, *incarnation)),
            LogEvent::Crashed => drop(self.crashed.insert(by, *at)),
            LogEvent::Killed(part) => self.killed.push((by, *part, *at)),
            LogEvent::Healed => self.healed = Some(*at),
            LogEvent::Observation(Observation::Requested { op, operation }) => {
                let invocation =
                    Invocation { op: *op, by, operation: *operation, requested: *at, ended: None };
                self.invocations.insert(*op, invocation);
            }
            LogEvent::Observation(Observation::Ended { op, end }) => {
                if let Some(invocation) = self.invocations.get_mut(op) {
                    invocation.ended = Some((*at, end));
                }
            }
            LogEvent::Observation(Observation::Restarted { part, .. }) => {
                self.restarted.push((by, part, *at));
            }
            LogEvent::Observation(Observation::Blamed { .. }) => {
                self.blamed.get_or_insert((by, *at));
            }
            LogEvent::Up
            | LogEvent::Partitioned(_)
            | LogEvent::Held(_)
            | LogEvent::Repaired(_)
            | LogEvent::Calm
            | LogEvent::ClockSet(_) => {}
        }
    }

    /// Returns the stored values, as reported to their authors.
    pub(crate) fn puts(&self) -> impl Iterator<Item = Put<'a>> {
        self.invocations.values().filter_map(|invocation| {
            let (
                Operation::Put { key, .. },
                Some((ended, End::Stored { sequence, kept, wanted, .. })),
            ) = (invocation.operation, invocation.ended)
            else {
                return None;
            };
            let Invocation { op, by, requested, .. } = *invocation;
            let is_reached = kept.len() >= *wanted;
            Some(Put { op, key, sequence: *sequence, by, requested, ended, kept, is_reached })
        })
    }

    /// Returns true if the node's DHT kept its records during a period.
    pub(crate) fn has_kept(&self, node: usize, since: Duration, until: Duration) -> bool {
        let within = |at: &Duration| (since..=until).contains(at);
        let crashed = self.crashed.iter().any(|((of, _), at)| *of == node && within(at));
        let killed = |((of, _), part, at): &(IncarnationId, Part, Duration)| {
            *of == node && *part == Part::Dht && within(at)
        };
        !crashed && !self.killed.iter().any(killed)
    }

    /// Returns the minimum sequence number that a lookup has to find. That of the newest value on
    /// enough nodes counts, if one of them has never lost it or its author still republishes it.
    pub(crate) fn floor(&self, key: u8) -> u64 {
        let is_safe = |put: &Put<'_>| {
            let lasts = |node: &usize| self.has_kept(*node, put.requested, self.end);
            !self.crashed.contains_key(&put.by) || put.kept.iter().any(lasts)
        };
        let puts = self.puts().filter(|put| put.key == key && put.is_reached);
        puts.filter(is_safe).map(|put| put.sequence).max().unwrap_or(0)
    }

    /// Returns the nodes that provide a key. Each has published that in its current incarnation,
    /// and has not withdrawn it since. The results of these operations do not matter, except for a
    /// withdrawal with an unknown result.
    fn providing(&self, key: u8) -> Providing {
        let (mut certain, mut possible) = (BTreeSet::new(), BTreeSet::new());
        let incarnation_id = |invocation: &&Invocation<'_>| {
            self.incarnations.get(&invocation.by.0) == Some(&invocation.by.1)
        };
        for invocation in self.invocations.values().filter(incarnation_id) {
            let node = invocation.by.0;
            match invocation.operation {
                Operation::Provide { key: of } if of == key => {
                    certain.insert(node);
                }
                Operation::Withdraw { key: of } if of == key => {
                    let did = certain.remove(&node);
                    if matches!(
                        invocation.ended,
                        Some((_, End::Failed { outcome_unknown: true, .. }))
                    ) {
                        possible.extend(did.then_some(node));
                        continue;
                    }
                }
                _ => continue,
            }
            possible.remove(&node);
        }
        Providing { certain, possible }
    }

    /// Returns true if no operation of the storm is under way, and each node has since looked up
    /// everything and found the expected results.
    pub(crate) fn is_settled(&self, since: Duration) -> bool {
        let open = self.invocations.values().filter(|invocation| invocation.ended.is_none());
        let mut open = open.filter(|invocation| !self.crashed.contains_key(&invocation.by));
        open.all(|invocation| invocation.requested >= since) && self.all_is_found(since)
    }

    /// Returns true if the last lookup of each node had the expected result.
    fn all_is_found(&self, since: Duration) -> bool {
        let mut last: BTreeMap<(usize, LookupTarget), (Duration, &Invocation<'_>)> =
            BTreeMap::new();
        let lookups = self.invocations.values().filter(|invocation| invocation.requested >= since);
        for invocation in lookups.filter(|invocation| invocation.ended.is_some()) {
            let Some(event) = LookupTarget::of(invocation.operation) else { continue };
            let newest =
                last.entry((invocation.by.0, event)).or_insert((invocation.requested, invocation));
            if newest.0 < invocation.requested {
                *newest = (invocation.requested, invocation);
            }
        }
        let nodes = self.incarnations.len();
        let all = nodes * (usize::from(KEYS) + usize::from(PROVIDED) + 1);
        last.len() == all && last.values().all(|(_, invocation)| self.fault(invocation).is_none())
    }

    /// Returns the error in the result of a lookup, if the mesh was whole at that time.
    pub(crate) fn fault(&self, invocation: &Invocation<'_>) -> Option<String> {
        let (_, end) = invocation.ended?;
        match (invocation.operation, end) {
            (_, End::Failed { reason, .. }) => Some(format!("it failed: {reason}")),
            (Operation::Get { key }, End::Got { value, .. }) => {
                let (found, floor) = (value.map_or(0, |value| value.sequence), self.floor(key));
                (found < floor).then(|| format!("{found} was found under {key}, and not {floor}"))
            }
            (Operation::Find { key }, End::Found { nodes }) => {
                let providing = self.providing(key);
                (!providing.may_be(nodes)).then(|| {
                    format!("{nodes:?} were found to provide {key}, and not {providing:?}")
                })
            }
            (Operation::Lookup, End::Nodes { nodes }) => {
                let others: Vec<usize> = self
                    .incarnations
                    .keys()
                    .copied()
                    .filter(|node| *node != invocation.by.0)
                    .collect();
                (*nodes != others).then(|| format!("{nodes:?} were found, and not {others:?}"))
            }
            _ => None,
        }
    }

    /// Returns the node of each put operation.
    pub(crate) fn authors(&self) -> BTreeMap<Op, usize> {
        let puts = self
            .invocations
            .values()
            .filter(|invocation| matches!(invocation.operation, Operation::Put { .. }));
        puts.map(|invocation| (invocation.op, invocation.by.0)).collect()
    }

    /// Returns the values that were read, with their operations.
    pub(crate) fn got(&self) -> impl Iterator<Item = (&Invocation<'a>, Value)> {
        self.invocations.values().filter_map(|invocation| match invocation.ended {
            Some((_, End::Got { value: Some(value), .. })) => Some((invocation, *value)),
            _ => None,
        })
    }

    /// The nodes.
    pub(crate) fn nodes(&self) -> BTreeSet<usize> {
        self.incarnations.keys().copied().collect()
    }
}

/// Providers of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Providing {
    certain: BTreeSet<usize>,
    /// Nodes whose withdrawal had an unknown result.
    possible: BTreeSet<usize>,
}

impl Providing {
    /// Returns true if the given nodes may be the complete set.
    fn may_be(&self, nodes: &[usize]) -> bool {
        let nodes: BTreeSet<usize> = nodes.iter().copied().collect();
        let unexpected = nodes.difference(&self.certain);
        nodes.is_superset(&self.certain)
            && unexpected.into_iter().all(|node| self.possible.contains(node))
    }
}

/// Subject of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LookupTarget {
    Value(u8),
    Providers(u8),
    Nodes,
}

impl LookupTarget {
    const fn of(operation: Operation) -> Option<Self> {
        match operation {
            Operation::Get { key } => Some(Self::Value(key)),
            Operation::Find { key } => Some(Self::Providers(key)),
            Operation::Lookup => Some(Self::Nodes),
            Operation::Put { .. } | Operation::Provide { .. } | Operation::Withdraw { .. } => None,
        }
    }
}
