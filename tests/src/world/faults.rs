//! Faults of a simulated world, and their schedule from a seed.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_core::random::SeededRng;

/// Kinds of faults and their rates. A mean interval of `None` means never.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Faults {
    /// Probability that a datagram breaks its link, for itself and for all traffic under way in
    /// both directions. Loss thus comes in bursts.
    pub loss: f64,
    /// Maximum latency. Each datagram has its own, so datagrams are reordered.
    pub latency_max: Duration,
    /// Mean interval between partitions of two nodes.
    pub partition_interval: Option<Duration>,
    /// Maximum duration of that fault.
    pub partition_max: Duration,
    /// Mean interval between stalls of all traffic between two nodes.
    pub hold_interval: Option<Duration>,
    /// Maximum duration of that fault.
    pub hold_max: Duration,
    /// Mean interval between splits of the network into two parts that cannot reach each other.
    pub split_interval: Option<Duration>,
    /// Maximum duration of that fault.
    pub split_max: Duration,
    /// Mean interval between crashes of a node.
    pub crash_interval: Option<Duration>,
    /// Maximum time until a crashed node restarts.
    pub down_max: Duration,
    /// Mean interval between changes of a node's wall clock, whether the node runs or is down.
    pub clock_interval: Option<Duration>,
    /// Maximum offset of a changed clock, ahead or behind.
    pub clock_max: Duration,
}

impl Faults {
    /// Fast network without faults, and no crashes.
    pub const NONE: Self = Self {
        loss: 0.0,
        latency_max: Duration::from_millis(10),
        partition_interval: None,
        partition_max: Duration::ZERO,
        hold_interval: None,
        hold_max: Duration::ZERO,
        split_interval: None,
        split_max: Duration::ZERO,
        crash_interval: None,
        down_max: Duration::ZERO,
        clock_interval: None,
        clock_max: Duration::ZERO,
    };

    /// Frequent losses, partitions, stalls and crashes, without splits.
    pub const STORM: Self = Self {
        loss: 0.05,
        latency_max: Duration::from_millis(50),
        partition_interval: Some(Duration::from_secs(3)),
        partition_max: Duration::from_secs(3),
        hold_interval: Some(Duration::from_secs(4)),
        hold_max: Duration::from_secs(2),
        split_interval: None,
        split_max: Duration::ZERO,
        crash_interval: Some(Duration::from_secs(4)),
        down_max: Duration::from_secs(2),
        clock_interval: None,
        clock_max: Duration::ZERO,
    };
}

/// Actor or connection that can be killed alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Part {
    /// The actor of the membership.
    Membership,
    /// The actor of the DHT.
    Dht,
    /// The actor of pub/sub.
    PubSub,
    /// The actor that keeps relay reservations and grants them to others. If the node does neither,
    /// the kill is impossible and the run fails.
    Relay,
    /// The actor that replicates the CRDTs.
    Replicator,
    /// A connection, chosen round-robin.
    Connection,
}

/// Delay before another attempt after a kill that found no actor.
const KILL_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Next fault, or its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Part(usize, usize),
    Hold(usize, usize),
    Repair(usize, usize),
    Crash(usize),
    Start(usize),
    Kill(usize, Part),
    /// Sets the wall clock of a node to this many milliseconds ahead, or behind if negative.
    SetClock(usize, i64),
}

#[derive(Debug, Clone, Copy)]
enum Due {
    Part,
    Hold,
    Split,
    Crash,
    Clock,
    Change(Change),
}

/// Schedule of the faults, with the nodes and links that are down.
#[derive(Debug)]
pub(super) struct FaultSchedule {
    rng: SeededRng,
    faults: Faults,
    nodes: usize,
    /// Number of nodes that may crash.
    crashing: usize,
    down: Vec<bool>,
    broken: Vec<(usize, usize)>,
    queue: BTreeMap<(Duration, u64), Due>,
    numbers: u64,
    /// Number of actors that are still to be killed.
    kills: usize,
}

impl FaultSchedule {
    pub(super) fn new(mut rng: SeededRng, faults: Faults, nodes: usize) -> Self {
        let queue = BTreeMap::new();
        let (down, broken) = (vec![false; nodes], Vec::new());
        let rng = rng.split();
        let mut schedule =
            Self { rng, faults, nodes, crashing: nodes, down, broken, queue, numbers: 0, kills: 0 };
        schedule.schedule_next(Duration::ZERO, faults.partition_interval, Due::Part);
        schedule.schedule_next(Duration::ZERO, faults.hold_interval, Due::Hold);
        schedule.schedule_next(Duration::ZERO, faults.crash_interval, Due::Crash);
        schedule.schedule_next(Duration::ZERO, faults.split_interval, Due::Split);
        schedule.schedule_next(Duration::ZERO, faults.clock_interval, Due::Clock);
        schedule
    }

    /// Limits random crashes to the first `crashing` nodes. With 0, no node crashes.
    pub(super) fn crash_only(&mut self, crashing: usize) {
        self.crashing = crashing.min(self.nodes);
    }

    /// Partitions two nodes until the end of all faults. `a` is the lower index.
    pub(super) fn partition_permanently(&mut self, a: usize, b: usize) {
        self.broken.push((a, b));
    }

    /// Schedules a kill of each of these parts on each node, one after the other until `end`.
    pub(super) fn kill_each(&mut self, parts: &[Part], end: Duration) {
        let of = |node| parts.iter().map(move |part| (node, *part));
        let mut kills: Vec<(usize, Part)> = (0..self.nodes).flat_map(of).collect();
        self.kills = kills.len();
        let slots = u32::try_from(kills.len() + 1).unwrap_or(u32::MAX);
        for slot in 1..slots {
            let (node, part) = kills.swap_remove(self.pick(kills.len()));
            self.schedule(end / slots * slot, Due::Change(Change::Kill(node, part)));
        }
    }

    /// Schedules the crash of a node, without a restart.
    pub(super) fn crash_at(&mut self, node: usize, at: Duration) {
        self.schedule(at, Due::Change(Change::Crash(node)));
    }

    /// Schedules another attempt to kill an actor that did not exist.
    pub(super) fn retry_kill(&mut self, now: Duration, node: usize, part: Part) {
        self.kills += 1;
        self.schedule(now + KILL_RETRY_DELAY, Due::Change(Change::Kill(node, part)));
    }

    /// Returns true if actors are still to be killed.
    pub(super) const fn has_kills(&self) -> bool {
        self.kills > 0
    }

    /// Returns the next change that is due.
    pub(super) fn next(&mut self, now: Duration) -> Option<Change> {
        loop {
            let entry = self.queue.first_entry().filter(|entry| entry.key().0 <= now)?;
            let change = match entry.remove() {
                Due::Part => {
                    self.schedule_next(now, self.faults.partition_interval, Due::Part);
                    self.break_link(now, self.faults.partition_max, Change::Part)
                }
                Due::Hold => {
                    self.schedule_next(now, self.faults.hold_interval, Due::Hold);
                    self.break_link(now, self.faults.hold_max, Change::Hold)
                }
                Due::Split => {
                    self.schedule_next(now, self.faults.split_interval, Due::Split);
                    self.split(now);
                    None
                }
                Due::Crash => {
                    self.schedule_next(now, self.faults.crash_interval, Due::Crash);
                    self.crash(now)
                }
                Due::Clock => {
                    self.schedule_next(now, self.faults.clock_interval, Due::Clock);
                    let by = i64::try_from(self.up_to(self.faults.clock_max).as_millis());
                    let by = by.unwrap_or(i64::MAX);
                    let ahead_ms = if self.rng.gen_bool(0.5) { by } else { -by };
                    Some(Change::SetClock(self.pick(self.nodes), ahead_ms))
                }
                Due::Change(change) => {
                    self.ended(change);
                    Some(change)
                }
            };
            if change.is_some() {
                return change;
            }
        }
    }

    /// Ends all faults, and returns the changes that repair their effects.
    pub(super) fn clear(&mut self) -> Vec<Change> {
        self.queue.clear();
        let repairs =
            std::mem::take(&mut self.broken).into_iter().map(|(a, b)| Change::Repair(a, b));
        let down = std::mem::replace(&mut self.down, vec![false; self.nodes]);
        let starts = down.into_iter().enumerate().filter(|(_, down)| *down);
        // Clocks are corrected before the nodes start, because changes also apply to nodes that are
        // down.
        let clocks = (0..self.nodes).map(|node| Change::SetClock(node, 0));
        let clocks = clocks.filter(|_| self.faults.clock_interval.is_some());
        repairs.chain(clocks).chain(starts.map(|(node, _)| Change::Start(node))).collect()
    }

    fn break_link(
        &mut self,
        now: Duration,
        duration_max: Duration,
        how: impl Fn(usize, usize) -> Change,
    ) -> Option<Change> {
        let (one, other) = (self.pick(self.nodes), self.pick(self.nodes.checked_sub(1)?));
        let other = if other >= one { other + 1 } else { other };
        let pair = (one.min(other), one.max(other));
        if self.broken.contains(&pair) {
            return None;
        }
        self.broken.push(pair);
        let duration = self.up_to(duration_max);
        self.schedule(now + duration, Due::Change(Change::Repair(pair.0, pair.1)));
        Some(how(pair.0, pair.1))
    }

    /// Splits the nodes into two sides. All links between them are repaired at the same time.
    fn split(&mut self, now: Duration) {
        let sides: Vec<bool> = (0..self.nodes).map(|_| self.rng.gen_bool(0.5)).collect();
        let duration = self.up_to(self.faults.split_max);
        for (b, one) in sides.iter().enumerate() {
            for (a, other) in sides.iter().enumerate().take(b) {
                if one != other && !self.broken.contains(&(a, b)) {
                    self.broken.push((a, b));
                    self.schedule(now, Due::Change(Change::Part(a, b)));
                    self.schedule(now + duration, Due::Change(Change::Repair(a, b)));
                }
            }
        }
    }

    fn crash(&mut self, now: Duration) -> Option<Change> {
        if self.crashing == 0 {
            return None;
        }
        let node = self.pick(self.crashing);
        let down = self.down.get_mut(node).filter(|down| !**down)?;
        *down = true;
        let duration = self.up_to(self.faults.down_max);
        self.schedule(now + duration, Due::Change(Change::Start(node)));
        Some(Change::Crash(node))
    }

    fn ended(&mut self, change: Change) {
        match change {
            Change::Repair(a, b) => self.broken.retain(|pair| *pair != (a, b)),
            Change::Start(node) => {
                if let Some(down) = self.down.get_mut(node) {
                    *down = false;
                }
            }
            Change::Kill(..) => self.kills -= 1,
            Change::Part(..) | Change::Hold(..) | Change::Crash(_) | Change::SetClock(..) => {}
        }
    }

    fn schedule_next(&mut self, now: Duration, interval: Option<Duration>, due: Due) {
        if let Some(mean) = interval {
            let wait = self.up_to(mean * 2);
            self.schedule(now + wait, due);
        }
    }

    fn schedule(&mut self, at: Duration, due: Due) {
        self.numbers += 1;
        self.queue.insert((at, self.numbers), due);
    }

    fn pick(&mut self, of: usize) -> usize {
        let drawn = self.rng.gen_range(u64::try_from(of).unwrap_or(u64::MAX));
        usize::try_from(drawn).unwrap_or_default()
    }

    /// Returns a random duration from one millisecond to `max`.
    fn up_to(&mut self, max: Duration) -> Duration {
        let max_ms = u64::try_from(max.as_millis()).unwrap_or(u64::MAX);
        Duration::from_millis(self.rng.gen_range(max_ms) + 1)
    }
}
