//! Causes of failures that the subsystems of a node observe, and that its health check shows.
//!
//! Each condition has an end: its guard is dropped, a later result replaces it, or it is not reported again in time.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::clock::{Clock as _, TokioClock};

/// Maximum number of reported conditions of one kind. The oldest one is evicted.
const PER_KIND_MAX: usize = 8;

/// Maximum length of a reason, in bytes. Peers can influence it.
const REASON_LEN_MAX: usize = 1_024;

/// Time after which a report ends. By default, dials are repeated twice as often.
const REPORT_TTL: Duration = Duration::from_secs(75);

/// Kind of a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionKind {
    /// The name of a seed has no address.
    Unresolved,
    /// An address does not respond.
    Unreachable,
    /// A handshake ends because one side does not accept the other.
    Refused,
    /// Another process has the identity of this node.
    DuplicateIdentity,
    /// An access rule denies a request for the state of a voter.
    Denied,
    /// A subsystem runs, and cannot do a part of its work.
    Degraded {
        /// Name of the subsystem.
        subsystem: &'static str,
        /// Next step for the operator.
        remedy: &'static str,
    },
}

/// Cause of failures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCondition {
    /// Kind of the condition.
    pub kind: ConditionKind,
    /// Description for the operator.
    pub reason: String,
}

impl NodeCondition {
    fn new(kind: ConditionKind, mut reason: String) -> Self {
        reason.truncate(reason.floor_char_boundary(REASON_LEN_MAX));
        Self { kind, reason }
    }
}

/// Guard whose drop ends a condition.
#[derive(Debug)]
#[must_use = "the condition ends when the guard is dropped"]
pub struct ConditionGuard {
    _condition: Arc<NodeCondition>,
}

/// Current conditions of a node. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ConditionSet(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    held: Vec<Weak<NodeCondition>>,
    /// Reports, the latest one first.
    reports: VecDeque<ConditionReport>,
}

#[derive(Debug)]
struct ConditionReport {
    subject: String,
    condition: NodeCondition,
    until: Instant,
}

impl ConditionSet {
    /// Marks a subsystem as degraded until the guard is dropped.
    pub fn degrade(
        &self,
        subsystem: &'static str,
        reason: String,
        remedy: &'static str,
    ) -> ConditionGuard {
        let condition =
            Arc::new(NodeCondition::new(ConditionKind::Degraded { subsystem, remedy }, reason));

        let held = &mut self.0.lock().held;
        held.retain(|held| held.strong_count() > 0);
        held.push(Arc::downgrade(&condition));
        ConditionGuard { _condition: condition }
    }

    /// Reports the failure of an attempt that is repeated. Replaces the last report about the subject, such as an address.
    pub fn report(&self, subject: String, kind: ConditionKind, reason: String) {
        let reports = &mut self.0.lock().reports;
        reports.retain(|report| report.subject != subject);

        // The latest reports come first, so the oldest one of this kind gives way to the new one.
        let mut count = 0;
        reports.retain(|report| {
            if report.condition.kind != kind {
                return true;
            }
            count += 1;
            count < PER_KIND_MAX
        });

        reports.push_front(ConditionReport {
            subject,
            condition: NodeCondition::new(kind, reason),
            until: TokioClock.now() + REPORT_TTL,
        });
    }

    /// Ends the report about a subject, after a successful attempt.
    pub fn clear(&self, subject: &dyn std::fmt::Display) {
        let reports = &mut self.0.lock().reports;
        if !reports.is_empty() {
            let subject = subject.to_string();
            reports.retain(|report| report.subject != subject);
        }
    }

    /// Returns the current conditions, in the order of their reasons.
    #[must_use]
    pub fn current(&self, now: Instant) -> Vec<NodeCondition> {
        let mut state = self.0.lock();
        state.reports.retain(|report| now < report.until);
        let held = state.held.iter().filter_map(Weak::upgrade).map(Arc::unwrap_or_clone);
        let mut all: Vec<_> =
            held.chain(state.reports.iter().map(|report| report.condition.clone())).collect();
        drop(state);

        all.sort_by(|one, other| one.reason.cmp(&other.reason));
        all.dedup();
        all
    }
}

#[cfg(test)]
mod tests {
    use super::ConditionKind::{Refused, Unreachable};
    use super::{ConditionSet, PER_KIND_MAX, REPORT_TTL};
    use crate::clock::{Clock as _, TokioClock};

    fn reasons(conditions: &ConditionSet) -> Vec<String> {
        conditions.current(TokioClock.now()).into_iter().map(|condition| condition.reason).collect()
    }

    #[test]
    fn condition_ends_by_guard_later_result_or_time() {
        let conditions = ConditionSet::default();
        let guard = conditions.degrade("relay", "held".into(), "remedy");
        conditions.report("a".into(), Refused, "replaced".into());
        conditions.report("a".into(), Unreachable, "latest".into());
        conditions.report("b".into(), Refused, "cleared".into());
        conditions.clear(&"b");
        assert_eq!(reasons(&conditions), ["held", "latest"]);
        assert_eq!(conditions.current(TokioClock.now() + REPORT_TTL).len(), 1);
        drop(guard);
        assert_eq!(conditions.current(TokioClock.now()), []);
    }

    #[test]
    fn many_reports_evict_only_older_ones_of_their_kind() {
        let conditions = ConditionSet::default();
        conditions.report("seed".into(), Refused, "refused".into());
        for port in 10..100 {
            conditions.report(port.to_string(), Unreachable, port.to_string());
        }
        assert_eq!(reasons(&conditions)[PER_KIND_MAX - 1..], ["99", "refused"]);
    }
}
