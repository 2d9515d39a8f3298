//! Output of the demo: text for people, JSON for programs.

use macula_terminal::output::{print_json, print_styled};
use macula_terminal::term::AnsiStyle;
use macula_workload::election::FencingToken;
use macula_workload::supervision::proto::{LifecycleChange, ReportContext};
use macula_workload::supervision::{Event, TreeEventKind, TreeNode};
use serde_json::{Value, json};

/// Row of one player in the final table.
pub(super) struct ScoreLine {
    pub(super) player: &'static str,
    pub(super) expected: u32,
    /// Points on each node that counts.
    pub(super) found: Vec<i64>,
}

impl ScoreLine {
    /// Returns true if all nodes have the expected points.
    pub(super) fn is_right(&self) -> bool {
        !self.found.is_empty() && self.found.iter().all(|found| *found == i64::from(self.expected))
    }
}

/// Final result of the demo.
pub(super) struct DemoResult {
    pub(super) healed: bool,
    pub(super) scores_right: bool,
    /// Fencing tokens of all matchmakers.
    pub(super) tokens: Vec<FencingToken>,
    pub(super) failures: usize,
    pub(super) kinds: Vec<String>,
    pub(super) restarts: u64,
}

impl DemoResult {
    pub(super) const fn is_good(&self) -> bool {
        self.healed && self.scores_right
    }
}

/// Printer of the demo's events.
#[derive(Debug, Clone, Copy)]
pub(super) struct Narrator {
    json: bool,
    style: AnsiStyle,
}

impl Narrator {
    pub(super) const fn new(json: bool, style: AnsiStyle) -> Self {
        Self { json, style }
    }

    fn emit(
        self,
        kind: &str,
        value: Value,
        text: impl FnOnce(AnsiStyle) -> String,
    ) -> anyhow::Result<()> {
        if self.json {
            let mut object = json!({ "type": kind });
            if let (Value::Object(object), Value::Object(value)) = (&mut object, value) {
                object.extend(value);
            }
            print_json(&object)
        } else {
            print_styled(&text(self.style))
        }
    }

    pub(super) fn chapter(self, title: &str) -> anyhow::Result<()> {
        self.emit("chapter", json!({ "title": title }), |style| format!("\n{}", style.bold(title)))
    }

    pub(super) fn tree(self, node: &str, tree: &TreeNode) -> anyhow::Result<()> {
        self.emit("tree", json!({ "node": node, "tree": tree }), |style| {
            format!("{}\n{}", style.yellow(&format!("node {node}")), style.tree(tree, false))
        })
    }

    /// Prints a fault that the demo is about to inject.
    pub(super) fn fault(self, round: u32, what: &str) -> anyhow::Result<()> {
        self.emit("fault", json!({ "round": round, "what": what }), |style| {
            format!("\n{} {what}", style.yellow(&format!("round {round:2}:")))
        })
    }

    /// Prints the node and the fencing token of the matchmaker.
    pub(super) fn matchmaker(self, node: &str, token: FencingToken) -> anyhow::Result<()> {
        self.emit("matchmaker", json!({ "node": node, "token": token }), |style| {
            let line = format!("the matchmaker runs on this node, with fencing token {token}");
            format!("{}  {}", style.dim(&format!("{node:>10}")), style.green(&line))
        })
    }

    /// Prints an event of a node's supervision tree. Some kinds, such as dead letters, are only in
    /// the JSON output.
    pub(super) fn event(self, node: &str, event: &Event) -> anyhow::Result<()> {
        if self.json {
            return self.emit("event", json!({ "node": node, "event": event }), |_| String::new());
        }

        let path = &event.path;
        let style = self.style;
        let line = match &event.what {
            TreeEventKind::Life(change) => match change {
                LifecycleChange::Hung { bound_ms } => {
                    style.red(&format!("hung       {path}: busy for {bound_ms} ms, and killed"))
                }
                LifecycleChange::Restarting { delay_ms: 0 } => {
                    format!("restarting {path}")
                }
                LifecycleChange::Restarting { delay_ms } => {
                    format!("restarting {path} after a back-off of {delay_ms} ms")
                }
                LifecycleChange::Started => {
                    style.green(&format!("started    {path} (incarnation {})", event.incarnation))
                }
                LifecycleChange::Stopped { reason } => {
                    style.dim(&format!("stopped    {path}: {reason}"))
                }
                _ => return Ok(()),
            },
            TreeEventKind::Report(report) if report.context == ReportContext::Meltdown => {
                style.red(&format!("meltdown   {}: {}", report.supervisor, report.reason))
            }
            TreeEventKind::Report(report) if report.context == ReportContext::ChildTerminated => {
                style.red(&format!("failed     {path}: {}", report.reason))
            }
            _ => return Ok(()),
        };
        print_styled(&format!("{}  {line}", style.dim(&format!("{node:>10}"))))
    }

    pub(super) fn lost(self, count: u64) -> anyhow::Result<()> {
        self.emit("lost_events", json!({ "count": count }), |_| {
            format!("          ({count} events were dropped)")
        })
    }

    pub(super) fn kill(self, node: &str) -> anyhow::Result<()> {
        self.emit("kill", json!({ "node": node }), |style| {
            format!("{}  {}", style.dim(&format!("{node:>10}")), style.red("this node is killed"))
        })
    }

    /// Reports a move of the match that is an entity.
    pub(super) fn duel(
        self,
        node: &str,
        moves: &[String],
        took: std::time::Duration,
    ) -> anyhow::Result<()> {
        self.emit("match", json!({ "node": node, "moves": moves }), |style| {
            let line = format!(
                "the match has the moves {} (after {} ms)",
                moves.join(" "),
                took.as_millis()
            );
            format!("{}  {}", style.dim(&format!("{node:>10}")), style.green(&line))
        })
    }

    pub(super) fn scores(self, lines: &[ScoreLine]) -> anyhow::Result<()> {
        let rows: Vec<Value> = lines
            .iter()
            .map(|line| {
                json!({ "player": line.player, "expected": line.expected, "found": line.found })
            })
            .collect();
        self.emit("scores", json!({ "scores": rows }), |style| {
            let mut text = format!("{:<8} {:>8}  {}", "player", "won", "on each node");
            for line in lines {
                let ScoreLine { player, expected, found } = line;
                let mark = if line.is_right() { style.green("ok") } else { style.red("WRONG") };
                let found: Vec<String> = found.iter().map(ToString::to_string).collect();
                let found = found.join(" ");
                text.push_str(&format!("\n{player:<8} {expected:>8}  {found:<12}  {mark}"));
            }
            text
        })
    }

    pub(super) fn verdict(self, verdict: &DemoResult) -> anyhow::Result<()> {
        let DemoResult { healed, scores_right, tokens, failures, kinds, restarts } = verdict;
        let value = json!({
            "healed": healed, "scores_right": scores_right, "failures": failures, "kinds": kinds,
            "restarts": restarts, "tokens": tokens, "ok": verdict.is_good(),
        });
        self.emit("verdict", value, |style| {
            let kinds = kinds.join(", ");
            let summary = format!(
                "\n{failures} failures of {} kinds ({kinds}), {restarts} restarts: ",
                verdict.kinds.len()
            );
            let outcome = match (healed, scores_right) {
                (true, true) => style.green("everything recovered and no score was lost"),
                (false, _) => style.red("NOT everything recovered"),
                (true, false) => style.red("a score is WRONG"),
            };
            summary + &outcome
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{DemoResult, Event, Narrator, TreeEventKind};
    use macula_core::path::Path;
    use macula_core::supervision::event::DeadLetterReason;
    use macula_terminal::output::capture::output_of;
    use macula_terminal::term::{AnsiStyle, Color};

    #[test]
    fn narrator_reports_lost_events_and_bad_results() {
        let narrator = Narrator::new(false, AnsiStyle::new(Color::Never));
        assert_eq!(
            output_of(false, || narrator.lost(3).unwrap()).trim(),
            "(3 events were dropped)"
        );
        for (healed, outcome) in [(false, "NOT everything recovered"), (true, "a score is WRONG")] {
            let (tokens, kinds) = (Vec::new(), Vec::new());
            let result = DemoResult {
                healed,
                scores_right: !healed,
                tokens,
                failures: 0,
                kinds,
                restarts: 0,
            };
            let printed = output_of(false, || narrator.verdict(&result).unwrap());
            assert!(!result.is_good() && printed.contains(outcome), "{printed}");
        }
    }

    #[test]
    fn narrator_prints_dead_letters_only_as_json() {
        let what = TreeEventKind::DeadLetters { count: 2, reason: DeadLetterReason::Ended };
        let event = Event { at_ms: 1, path: Path::root(), incarnation: 0, what };
        let printed = |json| {
            let narrator = Narrator::new(json, AnsiStyle::new(Color::Never));
            output_of(false, || narrator.event("rooms", &event).unwrap())
        };
        assert_eq!(printed(false), "");
        assert!(printed(true).contains("dead_letters"));
    }
}
