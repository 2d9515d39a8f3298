//! The metrics of the supervision tree.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_core::path::Path;
use macula_core::supervision::event::DeadLetterReason;
use macula_core::supervision::proto::LifecycleChange;
use macula_core::supervision::{ChildState, Event, TreeEventKind, TreeNode};

use super::store::{CHILD, OTHER_CHILDREN, STORE};

macula_core::metrics! {
    /// 1 if the node is ready, as in `/readyz`.
    pub(super) Gauge READY = "macula_node_ready";
    /// Actors, by tier and state.
    pub(super) Gauge ACTORS = "macula_supervision_actors";
    /// Starts of actors, by path in the tree.
    pub(super) Counter STARTS = "macula_supervision_starts_total";
    /// Restarts of failed actors, by path in the tree and by child.
    pub(super) Counter RESTARTS = "macula_supervision_restarts_total";
    /// Ends of actors, by path in the tree and reason.
    pub(super) Counter EXITS = "macula_supervision_exits_total";
    /// Crash reports of supervisors, by context.
    pub(super) Counter REPORTS = "macula_supervision_reports_total";
    /// Messages that no actor handled, by reason.
    pub(super) Counter DEAD_LETTERS = "macula_supervision_dead_letters_total";
    /// Time from the failure of an actor to its next start.
    pub(super) Histogram RECOVERY = "macula_supervision_recovery_seconds";
}

/// Maximum number of remembered actors that have failed and are not up again.
const FAILED_MAX: usize = 4_096;

/// Maximum number of actors that are labels of their own. Restarts of further ones are counted together.
const CHILDREN_MAX: usize = 256;

/// Time after which an actor that waits for its restart is taken for removed, in milliseconds.
const FAILED_TTL_MS: u64 = 24 * 3_600_000;

/// The states, as labels.
const STATES: [(ChildState, &str); 5] = [
    (ChildState::Down, "down"),
    (ChildState::Starting, "starting"),
    (ChildState::Running, "running"),
    (ChildState::Restarting, "restarting"),
    (ChildState::Stopping, "stopping"),
];

/// The tiers, as labels.
const TIERS: [&str; 3] = ["infrastructure", "platform", "workload"];

/// Counter of the events of a supervision tree.
#[derive(Debug, Default)]
pub(super) struct TreeEventCounter {
    /// Failed actors that wait for their restart, with the time of failure in milliseconds since the
    /// Unix epoch.
    failed: BTreeMap<Path, u64>,
    /// Restarted actors, as labels.
    children: BTreeSet<String>,
}

impl TreeEventCounter {
    /// Counts an event. That of an entity has the path of its supervisor as `kind`, because no label names an entity.
    pub(super) fn count(&mut self, event: &Event, kind: Option<&str>) {
        match &event.what {
            TreeEventKind::Life(change) => self.count_change(event, change, kind),
            TreeEventKind::Report(report) => {
                metrics::counter!(REPORTS, "context" => report.context.to_string()).increment(1);
            }
            TreeEventKind::DeadLetters { count, reason } => {
                let reason = match reason {
                    DeadLetterReason::Overflow => "overflow",
                    DeadLetterReason::Ended => "ended",
                };
                metrics::counter!(DEAD_LETTERS, "reason" => reason).increment(*count);
            }
        }
    }

    fn count_change(&mut self, event: &Event, change: &LifecycleChange, kind: Option<&str>) {
        let Event { at_ms, path, .. } = event;
        match change {
            LifecycleChange::Started => {
                metrics::counter!(STARTS, "path" => path_label(path)).increment(1);
                if let Some(failed_ms) = self.failed.remove(path) {
                    let took = Duration::from_millis(at_ms.saturating_sub(failed_ms));
                    metrics::histogram!(RECOVERY).record(took);
                }
            }
            LifecycleChange::Exited { reason } | LifecycleChange::StartFailed { reason } => {
                metrics::counter!(EXITS, "path" => path_label(path), "reason" => reason.kind())
                    .increment(1);
            }
            LifecycleChange::Stopped { reason } => {
                metrics::counter!(EXITS, "path" => path_label(path), "reason" => reason.kind())
                    .increment(1);
                self.failed.remove(path);
            }
            LifecycleChange::Restarting { .. } => {
                self.failed.retain(|_, failed_ms| at_ms.saturating_sub(*failed_ms) < FAILED_TTL_MS);
                if self.failed.len() < FAILED_MAX {
                    self.failed.entry(path.clone()).or_insert(*at_ms);
                }
                let child = kind.map_or_else(|| self.child(path), str::to_owned);
                metrics::counter!(RESTARTS, "path" => path_label(path), CHILD => child)
                    .increment(1);
            }
            _ => {}
        }
    }

    /// Returns the child label of an actor: its path, which ends before the first number. So actors that a program
    /// starts by number share the label of their supervisor.
    fn child(&mut self, path: &Path) -> String {
        let is_number =
            |part: &str| part.trim_start_matches('#').chars().all(|digit| digit.is_ascii_digit());
        let parts = path.as_str().split('/').take_while(|part| !is_number(part));
        let child = parts.collect::<Vec<_>>().join("/");
        if self.children.len() >= CHILDREN_MAX && !self.children.contains(&child) {
            // The series of actors that have ended no longer count against the limit.
            let recorded = STORE.children();
            match recorded.filter(|recorded| recorded.len() < CHILDREN_MAX) {
                Some(recorded) => self.children = recorded,
                None => return OTHER_CHILDREN.to_owned(),
            }
        }
        self.children.insert(child.clone());
        child
    }
}

/// Returns the path label of an actor, which has few distinct values. Children of dynamic
/// supervisors have the path of their supervisor, and actors of the workload tier that of the tier.
fn path_label(path: &Path) -> String {
    let text = path.as_str();
    if text.starts_with("workload") {
        return "workload".to_owned();
    }
    let parts = text.split('/').take_while(|part| !part.starts_with('#'));
    parts.collect::<Vec<_>>().join("/")
}

/// Returns true if a tree has an actor at a path.
fn has_actor(tree: &TreeNode, path: &str) -> bool {
    let found = path.split('/').try_fold(tree, |parent, name| {
        parent.children.iter().find(|child| child.path.name() == name)
    });
    found.is_some()
}

/// Records how many actors there are, and ends the series of those that no longer exist.
pub(super) fn record(tree: &TreeNode) {
    STORE.end_children(|path| has_actor(tree, path));
    for tier in TIERS {
        let mut counts = BTreeMap::new();
        let node = tree.children.iter().find(|child| child.path.name() == tier);
        node.into_iter().for_each(|node| count(node, &mut counts));
        for (state, label) in STATES {
            let actors = counts.get(&(state as u8)).copied().unwrap_or(0);
            metrics::gauge!(ACTORS, "tier" => tier, "state" => label).set(f64::from(actors));
        }
    }
}

fn count(node: &TreeNode, counts: &mut BTreeMap<u8, u32>) {
    *counts.entry(node.state as u8).or_default() += 1;
    node.children.iter().for_each(|child| count(child, counts));
}

#[cfg(test)]
mod tests {
    use macula_core::path::Path;
    use macula_core::supervision::event::DeadLetterReason;
    use macula_core::supervision::{Event, TreeEventKind};
    use metrics::{Key, Label};
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::{CHILD, CHILDREN_MAX, STORE, TreeEventCounter, has_actor, path_label};
    use crate::tests::{assert_contains, in_own_process, node_with};

    #[tokio::test(start_paused = true)]
    async fn actor_is_found_only_by_its_whole_path() {
        let tree = node_with("").await.snapshot().await;
        assert!(has_actor(&tree, "infrastructure/services/dht"));
        assert!(!has_actor(&tree, "infrastructure/dht") && !has_actor(&tree, "workload/room"));
    }

    #[test]
    fn path_label_has_few_values() {
        let label = |path: &str| path_label(&Path::parse(path).unwrap());
        assert_eq!(label("infrastructure/services/dht"), "infrastructure/services/dht");
        assert_eq!(label("infrastructure/peers/#17"), "infrastructure/peers");
        assert_eq!(label("workload/rooms/7"), "workload");
    }

    #[test]
    fn child_label_names_actor_and_has_limited_number_of_values() {
        let mut counter = TreeEventCounter::default();
        let mut label = |path: &str| counter.child(&Path::parse(path).unwrap());
        assert_eq!(label("workload/matchmaker"), "workload/matchmaker");
        for number in 0..2 * CHILDREN_MAX {
            assert_eq!(label(&format!("workload/rooms/{number}")), "workload/rooms");
            assert_eq!(label(&format!("infrastructure/peers/#{number}")), "infrastructure/peers");
            label(&format!("workload/rooms/room-{number}"));
        }
        assert_eq!(label("workload/rooms/room-1"), "workload/rooms/room-1");
        assert_eq!(label("workload/rooms/room-999"), "other");
    }

    #[test]
    fn child_label_is_free_again_after_series_have_ended() {
        in_own_process(&[], async || {
            let mut counter = TreeEventCounter::default();
            let mut label = |path: &str| counter.child(&Path::parse(path).unwrap());
            for number in 0..CHILDREN_MAX {
                label(&format!("workload/room-{number}"));
            }
            assert_eq!(label("workload/late"), "other");
            // Only one of the actors has a series.
            let labels = vec![Label::new(CHILD, "workload/room-7")];
            let key = Key::from_parts("macula_restarts_total", labels);
            drop(STORE.counter(&key));
            assert_eq!(label("workload/late"), "workload/late");
            assert_eq!(Vec::from_iter(counter.children), ["workload/late", "workload/room-7"]);
        });
    }

    #[test]
    fn dead_letters_are_counted_by_reason() {
        let recorder = PrometheusBuilder::new().build_recorder();
        for (count, reason) in [(3, DeadLetterReason::Overflow), (5, DeadLetterReason::Ended)] {
            let what = TreeEventKind::DeadLetters { count, reason };
            let event = Event { at_ms: 1, path: Path::root(), incarnation: 1, what };
            metrics::with_local_recorder(&recorder, || {
                TreeEventCounter::default().count(&event, None);
            });
        }
        let text = recorder.handle().render();
        assert_contains(&text, "dead_letters_total{reason=\"overflow\"} 3\n");
        assert_contains(&text, "dead_letters_total{reason=\"ended\"} 5\n");
    }
}
