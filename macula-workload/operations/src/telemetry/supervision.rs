//! The metrics of the supervision tree.

use std::collections::BTreeSet;

use macula_core::metrics::gauge_value;
use macula_core::metrics::tree::{ACTOR, BUSY, EventCounter, MAILBOX, MESSAGES, record_actors};
use macula_core::path::Path;
use macula_core::supervision::{Event, Observer, ObserverInternals as _, TreeNode};
use metrics::{Key, KeyName, Label};

use super::store::{MetricStore, OTHER_CHILDREN, STORE};

macula_core::metrics! {
    /// 1 if the node is ready, as in `/readyz`.
    pub(super) Gauge READY = "macula_node_ready";
}

/// Maximum number of actors that are labels of their own. Restarts of further ones are counted together.
const CHILDREN_MAX: usize = 256;

/// The tiers, as labels.
const TIERS: [&str; 3] = ["infrastructure", "platform", "workload"];

/// Counter of the events of a supervision tree.
#[derive(Debug, Default)]
pub(super) struct TreeEventCounter {
    events: EventCounter,
    children: ChildLabels,
}

impl TreeEventCounter {
    /// Counts an event. That of an entity has the path of its supervisor as `kind`, because no label names an entity.
    pub(super) fn count(&mut self, event: &Event, kind: Option<&str>) {
        let child = || kind.map_or_else(|| self.children.child(&event.path), str::to_owned);
        self.events.count(event, path_label, child);
    }
}

/// Restarted actors, as labels.
#[derive(Debug, Default)]
struct ChildLabels {
    children: BTreeSet<String>,
}

impl ChildLabels {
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
        record_actors(tier, tree.children.iter().find(|child| child.path.name() == tier));
    }
}

/// Appends the loads of a tree in the text format of Prometheus.
pub(crate) async fn render_loads(tree: &Observer, out: &mut String) {
    let all = tree.load_series().await;

    // A store for this one text has no series of actors that were removed.
    let store = MetricStore::new();
    for metric in macula_core::metrics::tree::METRICS {
        store.describe(&KeyName::from_const_str(metric.name), metric.help.trim().into());
    }
    for (actor, series) in all {
        let key =
            |name: &'static str| Key::from_parts(name, vec![Label::new(ACTOR, actor.clone())]);
        store.gauge(&key(MAILBOX)).set(gauge_value(series.mailbox_len));
        store.counter(&key(MESSAGES)).increment(series.messages);
        store.gauge(&key(BUSY)).set(series.busy_for.as_secs_f64());
    }
    store.render(out);
}

#[cfg(test)]
mod tests {
    use macula_core::path::Path;
    use macula_core::supervision::event::DeadLetterReason;
    use macula_core::supervision::{Event, TreeEventKind};
    use metrics::{Key, Label};
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::{CHILDREN_MAX, ChildLabels, STORE, TreeEventCounter, has_actor, path_label};
    use crate::tests::{assert_contains, in_own_process, node_with};
    use macula_core::metrics::tree::CHILD;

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
        let mut counter = ChildLabels::default();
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
            let mut counter = ChildLabels::default();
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
