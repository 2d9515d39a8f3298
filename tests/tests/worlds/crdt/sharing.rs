//! Scenario in which every node constantly adds to two sets and a counter, and reports its state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_tests::world::{Incarnation, Log, LogEvent, Scenario, View};
use macula_workload::Node;
use macula_workload::crdt::types::OrSet;
use macula_workload::crdt::{ConsistencyLevel, Crdts, Error, ReplicatedKey};

/// Duration of the faults.
pub(crate) const STORM: Duration = Duration::from_secs(8);

/// Timeout for a write to reach its consistency level.
const TIMEOUT: Duration = Duration::from_millis(1_500);

/// Bucket in memory; the next constant is the one that all nodes store on disk.
pub(crate) const MEMORY: &str = "memory";
pub(crate) const DISK: &str = "disk";

/// Number of nodes.
const NODES: usize = 3;

/// Planted bug, or a condition that limits the checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A client treats the acknowledgement of one node as that of a majority.
    TakesOneForAMajority,
    /// A durable bucket is kept in memory only.
    ForgetsTheDisk,
    /// No bug: more nodes crash than a majority can miss.
    HasNoMajorities,
    /// No bug: the files of a node are restored from a backup. What it wrote since is at another node, and
    /// what is on disk counts once two nodes have it.
    IsRestored,
}

/// Entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Observation {
    /// An element is about to be added, or a number to be counted.
    Requested { element: u64 },
    /// The write was acknowledged by a majority, or is on the node's disk.
    Acknowledged { bucket: &'static str, element: u64 },
    /// State of the node.
    Has(State),
    /// The node does not report its state.
    Silent { reason: String },
}

/// State of a node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct State {
    kept: BTreeMap<&'static str, BTreeSet<u64>>,
    sum: i128,
}

/// The scenario.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sharing {
    /// Number of nodes at the end.
    pub(crate) remain: usize,
    pub(crate) bug: Option<Bug>,
}

fn set(crdts: &Crdts, bucket: &str) -> ReplicatedKey<OrSet, u64> {
    crdts.or_set(&format!("{bucket}/kept"))
}

async fn state(node: &Node) -> Result<State, Error> {
    let mut state = State::default();
    for bucket in [MEMORY, DISK] {
        let elements = set(node.crdt(), bucket).elements().await?;
        state.kept.insert(bucket, elements.into_iter().collect());
    }
    state.sum = node.crdt().counter("memory/sum").value().await?;
    Ok(state)
}

impl Scenario for Sharing {
    type Observation = Observation;

    async fn run_node(&self, incarnation: Incarnation<Observation>) {
        for bucket in [MEMORY, DISK] {
            incarnation.spawn(write_always(incarnation.clone(), bucket, self.bug));
        }
        incarnation.spawn(report_always(incarnation.clone()));
    }

    fn healed(&self, view: &View<'_, Observation>) -> bool {
        let running = view.nodes().iter().flatten().count();
        let last = view.log().read(|entries| {
            let mut last = BTreeMap::new();
            for entry in entries {
                match &entry.event {
                    LogEvent::Observation(Observation::Has(state)) => {
                        last.insert(entry.node, state.clone());
                    }
                    LogEvent::Crashed => drop(last.remove(&entry.node)),
                    _ => {}
                }
            }
            last.into_values().collect::<Vec<_>>()
        });
        running == self.remain
            && last.len() == self.remain
            && last.windows(2).all(|pair| pair[0] == pair[1])
    }

    fn check(&self, log: &Log<Observation>) -> Result<(), String> {
        let without = [Bug::HasNoMajorities, Bug::ForgetsTheDisk, Bug::IsRestored];
        let expects_majorities = self.bug.is_none_or(|bug| !without.contains(&bug));
        log.read(|entries| {
            let (mut requested, mut acknowledged) = (BTreeSet::new(), Vec::new());
            let (mut last, mut is_over) = (BTreeMap::new(), false);
            for entry in entries {
                match &entry.event {
                    LogEvent::Healed => is_over = true,
                    LogEvent::Observation(Observation::Requested { element }) => drop(requested.insert(*element)),
                    LogEvent::Observation(Observation::Acknowledged { bucket, element }) => {
                        acknowledged.push((entry.node, *bucket, *element));
                    }
                    LogEvent::Observation(Observation::Has(state)) => drop(last.insert(entry.node, state)),
                    LogEvent::Crashed => drop(last.remove(&entry.node)),
                    _ => {}
                }
            }
            if !is_over || last.len() != self.remain {
                return Err(format!("{} nodes say what they have", last.len()));
            }
            for (node, bucket, element) in &acknowledged {
                // Data on the disk of a lost node is lost with it.
                let counts = match *bucket {
                    DISK => last.contains_key(node),
                    _ => expects_majorities,
                };
                for (at, state) in last.iter().filter(|_| counts) {
                    if !state.kept.get(bucket).is_some_and(|kept| kept.contains(element)) {
                        return Err(format!(
                            "{element:x} of {bucket}, acknowledged by node {node}, is lost at node {at}"
                        ));
                    }
                }
            }
            for (at, state) in &last {
                let strange = state.kept.values().flatten().find(|it| !requested.contains(it));
                if let Some(strange) = strange {
                    return Err(format!("node {at} has {strange:x}, which no node has added"));
                }
                let counted = acknowledged.iter().filter(|(_, bucket, _)| *bucket == MEMORY).count();
                let (least, most) = (i128::try_from(counted), i128::try_from(requested.len()));
                let is_right = state.sum >= least.unwrap_or(0) && state.sum <= most.unwrap_or(0);
                if expects_majorities && !is_right {
                    return Err(format!("the sum is {} at node {at}: {counted} is lost", state.sum));
                }
            }
            Ok(())
        })
    }
}

/// Adds unique elements during the storm. In memory, a write needs a majority of the three nodes,
/// once all know each other. On disk, the local node is enough.
async fn write_always(
    mut incarnation: Incarnation<Observation>,
    bucket: &'static str,
    bug: Option<Bug>,
) {
    let wide = |number: usize| u64::try_from(number).unwrap();
    let kind = u64::from(bucket == DISK);
    let node = incarnation.node.clone();
    let lies = bug == Some(Bug::TakesOneForAMajority);
    let level = match bug {
        Some(Bug::IsRestored) => ConsistencyLevel::N(2),
        _ if bucket == DISK || lies => ConsistencyLevel::Local,
        _ => ConsistencyLevel::Majority,
    };
    let set = set(node.crdt(), bucket).with_level(level).timeout(TIMEOUT);
    let sum = node.crdt().counter("memory/sum").with_level(level).timeout(TIMEOUT);
    for n in 0.. {
        tokio::time::sleep(Duration::from_millis(incarnation.rng.gen_range(150) + 1)).await;
        if incarnation.now() >= STORM {
            return;
        }
        let stats = node.crdt().stats(bucket).await;
        if bucket == MEMORY && stats.map_or(true, |stats| stats.members < NODES) {
            continue;
        }
        let element =
            (wide(incarnation.index) << 56) | (kind << 48) | (incarnation.number << 32) | n;
        incarnation.record(Observation::Requested { element });
        // The sum counts attempted writes, and nothing else.
        let counted = bucket == DISK || sum.increment(1).await.is_ok();
        if set.insert(&element).await.is_ok() && counted {
            incarnation.record(Observation::Acknowledged { bucket, element });
        }
    }
}

/// Reports the state of the node after the faults have ended, whenever it changes.
async fn report_always(incarnation: Incarnation<Observation>) {
    let mut reported = None;
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        if incarnation.now() < STORM {
            continue;
        }
        let seen = match state(&incarnation.node).await {
            Ok(state) => Observation::Has(state),
            Err(error) => Observation::Silent { reason: error.to_string() },
        };
        if reported.as_ref() != Some(&seen) {
            incarnation.record(seen.clone());
            reported = Some(seen);
        }
    }
}
