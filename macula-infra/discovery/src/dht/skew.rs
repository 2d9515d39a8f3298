//! Warnings about wall clocks that are off by more than `dht.skew_max`.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::proto::mesh_clock::WrongClock;

/// Time for which a clock is wrong before it is logged. Most nodes correct their time meanwhile.
const LOG_DELAY: Duration = Duration::from_secs(5);

/// Interval in which at most [`LOGGED_MAX`] warnings are logged.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum number of warnings in that time. If this node's own clock is wrong, all others may differ.
const LOGGED_MAX: usize = 8;

/// Warning about one clock.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClockWarning {
    /// Owner of the clock, its error, and the effect.
    pub reason: String,
    /// Next step for the operator.
    pub remedy: String,
}

impl ClockWarning {
    /// Describes a wrong clock. `name` is the name of its owner, if that is a peer and has one.
    pub(super) fn new(clock: WrongClock, name: Option<&str>, skew_max: Duration) -> Self {
        let seconds = clock.ahead_ms.unsigned_abs().saturating_add(500) / 1_000;
        let side = if clock.ahead_ms > 0 { "ahead of" } else { "behind" };
        let limit = skew_max.as_secs();

        let Some(peer) = clock.peer else {
            return Self {
                reason: format!(
                    "the clock of this node is {seconds} s {side} that of most members (limit {limit} s): names and records use their time, but certificates, entities, jobs and replicated data do not"
                ),
                remedy: "set the clock of this node, for example with NTP".to_owned(),
            };
        };

        let node = name.map_or_else(|| peer.short(), |name| format!("{name} ({})", peer.short()));
        if clock.is_corrected {
            return Self {
                reason: format!(
                    "the clock of node {node} is {seconds} s {side} that of most members (limit {limit} s): that node uses their time for names and records"
                ),
                remedy: format!("set the clock of node {node}, for example with NTP"),
            };
        }
        Self {
            reason: format!(
                "the clock of node {node} is {seconds} s {side} this node's (limit {limit} s): the two nodes do not find each other's records, names and subscriptions"
            ),
            remedy: format!("check the clock of node {node}, and then that of this node"),
        }
    }
}

impl Display for ClockWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.reason, self.remedy)
    }
}

/// Choice of the wrong clocks to log: each once for as long as it is wrong.
#[derive(Debug, Default)]
pub(super) struct SkewLog {
    /// Time from which each clock is due, by its owner. `None` once it is logged.
    due_at: BTreeMap<Option<NodeId>, Option<Instant>>,
    /// Times of the warnings within [`LOG_INTERVAL`].
    logged_at: Vec<Instant>,
}

impl SkewLog {
    /// Takes all clocks that are wrong now, and returns those to log.
    pub(super) fn update(&mut self, now: Instant, mut clocks: Vec<WrongClock>) -> Vec<WrongClock> {
        self.due_at.retain(|peer, _| clocks.iter().any(|clock| clock.peer == *peer));
        self.logged_at.retain(|at| now < *at + LOG_INTERVAL);

        clocks.retain(|clock| {
            let due_at = self.due_at.entry(clock.peer).or_insert(Some(now + LOG_DELAY));
            let is_due = due_at.is_some_and(|at| at <= now) && self.logged_at.len() < LOGGED_MAX;
            if is_due {
                *due_at = None;
                self.logged_at.push(now);
            }
            is_due
        });
        clocks
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::identity::{Keypair, NodeId};

    use super::{ClockWarning, LOG_DELAY, LOG_INTERVAL, LOGGED_MAX, SkewLog, WrongClock};

    fn node(number: u8) -> NodeId {
        Keypair::from_seed([number; 32]).node_id()
    }

    fn ahead(number: u8) -> WrongClock {
        WrongClock { peer: Some(node(number)), ahead_ms: 600_000, is_corrected: false }
    }

    #[test]
    fn warning_names_the_clock_its_error_and_the_limit() {
        let begins = |clock, name, expected: &str| {
            let warning = ClockWarning::new(clock, name, Duration::from_mins(5)).to_string();
            assert!(warning.starts_with(expected), "{warning}");
        };
        let id = node(1).short();
        let behind = WrongClock { ahead_ms: -599_990, is_corrected: true, ..ahead(1) };
        begins(
            ahead(1),
            None,
            &format!("the clock of node {id} is 600 s ahead of this node's (limit 300 s)"),
        );
        begins(
            behind,
            Some("ada"),
            &format!("the clock of node ada ({id}) is 600 s behind that of most"),
        );
        begins(WrongClock { peer: None, ..behind }, None, "the clock of this node is 600 s behind");
    }

    #[test]
    fn log_has_each_lasting_clock_once_and_limits_their_number() {
        let (start, mut log) = (TokioClock.now(), SkewLog::default());
        let mut logged =
            |after, count| log.update(start + after, (0..count).map(ahead).collect()).len();
        assert_eq!(logged(Duration::ZERO, 20), 0);
        assert_eq!(logged(LOG_DELAY, 10), LOGGED_MAX);
        assert_eq!(logged(LOG_DELAY * 2, 10), 0);
        assert_eq!(logged(LOG_DELAY + LOG_INTERVAL, 10), 10 - LOGGED_MAX);
        assert_eq!(logged(LOG_INTERVAL * 3, 10), 0);
    }
}
