//! History of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_infra::pubsub::DeliveryReport;
use macula_tests::world::{Entry, LogEvent, Part};

use super::load::{TOPICS, Topology};
use super::observation::{DeliveryReports, End, Observation, Op};

/// Node and incarnation.
pub(crate) type IncarnationId = (usize, u64);

/// Message received by a subscriber.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Got {
    pub(crate) by: IncarnationId,
    pub(crate) op: Op,
    pub(crate) topic: usize,
    pub(crate) sequence: u64,
    pub(crate) priority: u8,
    pub(crate) at: Duration,
}

/// Published message, with the result.
#[derive(Debug, Clone)]
pub(crate) struct Sent<'a> {
    pub(crate) topic: usize,
    pub(crate) at: Duration,
    pub(crate) end: Option<&'a End>,
}

/// History of a run.
#[derive(Debug, Default)]
pub(crate) struct History<'a> {
    pub(crate) topology: Topology,
    pub(crate) sent: BTreeMap<Op, Sent<'a>>,
    pub(crate) got: Vec<Got>,
    pub(crate) crashed: BTreeMap<IncarnationId, Duration>,
    pub(crate) killed: Vec<(IncarnationId, Part, Duration)>,
    /// Latest incarnation of each node.
    pub(crate) incarnations: BTreeMap<usize, u64>,
    /// Last delivery report of each incarnation, with its time.
    pub(crate) settled: BTreeMap<IncarnationId, (Duration, &'a DeliveryReports)>,
    /// Deliveries that should have ended and have not.
    pub(crate) stuck: Vec<(IncarnationId, Duration, &'a DeliveryReport)>,
}

impl<'a> History<'a> {
    pub(crate) fn of(entries: &'a [Entry<Observation>], topology: Topology) -> Self {
        let mut history = Self { topology, ..Self::default() };
        for entry in entries {
            history.entry(entry);
        }
        history
    }

    fn entry(&mut self, Entry { at, node, incarnation, event }: &'a Entry<Observation>) {
        let by = (*node, *incarnation);
        match event {
            LogEvent::Started => drop(self.incarnations.insert(*node, *incarnation)),
            LogEvent::Crashed => drop(self.crashed.insert(by, *at)),
            LogEvent::Killed(part) => self.killed.push((by, *part, *at)),
            LogEvent::Observation(Observation::Requested { op, topic }) => {
                self.sent.insert(*op, Sent { topic: *topic, at: *at, end: None });
            }
            LogEvent::Observation(Observation::Ended { op, end }) => {
                if let Some(sent) = self.sent.get_mut(op) {
                    sent.end = Some(end);
                }
            }
            LogEvent::Observation(Observation::Got { op, topic, sequence, priority }) => {
                let (op, topic, sequence, priority) = (*op, *topic, *sequence, *priority);
                self.got.push(Got { by, op, topic, sequence, priority, at: *at });
            }
            LogEvent::Observation(Observation::Settled(reports)) => {
                self.settled.insert(by, (*at, reports));
            }
            LogEvent::Observation(Observation::Stuck(report)) => {
                self.stuck.push((by, *at, report));
            }
            LogEvent::Observation(Observation::Missed { .. } | Observation::Relayed { .. })
            | LogEvent::Up
            | LogEvent::Partitioned(_)
            | LogEvent::Held(_)
            | LogEvent::Repaired(_)
            | LogEvent::Calm
            | LogEvent::ClockSet(_)
            | LogEvent::Healed => {}
        }
    }

    /// Returns true if the incarnation is the last of its node and has not crashed.
    pub(crate) fn is_alive(&self, incarnation_id: IncarnationId) -> bool {
        !self.crashed.contains_key(&incarnation_id)
            && self.incarnations.get(&incarnation_id.0) == Some(&incarnation_id.1)
    }

    /// Returns true if each node has since reported the end of all deliveries. Each subscriber must
    /// also have received a message published since then, for each topic and from each node. If a
    /// delivery never ends, there is nothing to wait for.
    pub(crate) fn is_settled(&self, since: Duration) -> bool {
        if !self.stuck.is_empty() {
            return true;
        }
        let takes_part = |node: &usize| self.topology.takes_part(*node);
        let has_settled = |(node, incarnation): (&usize, &u64)| {
            self.settled.get(&(*node, *incarnation)).is_some_and(|(at, _)| *at > since)
        };
        let fresh = |got: &&Got| {
            self.is_alive(got.by) && self.sent.get(&got.op).is_some_and(|sent| sent.at >= since)
        };
        let way = |got: &Got| (self.topology.subscriber(got.by.0), got.op.by().0, got.topic);
        let ways: BTreeSet<(usize, usize, usize)> =
            self.got.iter().filter(fresh).map(way).collect();
        let nodes = || self.incarnations.keys().copied().filter(takes_part);
        let all = nodes().flat_map(|to| {
            let topics = (0..TOPICS.len()).filter(move |topic| self.topology.wants(to, *topic));
            topics.flat_map(move |topic| {
                nodes().map(move |from| (self.topology.subscriber(to), from, topic))
            })
        });
        let mut incarnations = self.incarnations.iter().filter(|(node, _)| takes_part(node));
        incarnations.all(has_settled) && all.into_iter().all(|way| ways.contains(&way))
    }
}
