//! Colour on a terminal, plain text in a pipe; and the tree as text.

use clap::ValueEnum;
use macula_workload::supervision::policy::ChildKind;
use macula_workload::supervision::{ActorLoad, ChildState, TreeNode};
use std::cmp::Reverse;

use crate::loads::{LoadTable, format_busy, format_mailbox, format_rate};
use crate::output::is_terminal;

/// Maximum number of children that a folded supervisor shows. Failing, loaded and restarted ones are preferred.
const CHILDREN_SHOWN_MAX: usize = 20;

/// Use of colour in the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Color {
    /// On a terminal, unless `NO_COLOR` is set.
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// Styling of text: with ANSI codes or none.
#[derive(Debug, Clone, Copy)]
pub struct AnsiStyle {
    colored: bool,
}

impl AnsiStyle {
    /// Returns the style for standard output.
    pub fn new(color: Color) -> Self {
        let colored = match color {
            Color::Always => true,
            Color::Never => false,
            Color::Auto => is_terminal() && std::env::var_os("NO_COLOR").is_none(),
        };
        Self { colored }
    }

    fn wrap(self, code: &str, text: &str) -> String {
        if self.colored { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }

    /// Returns a text in red.
    pub fn red(self, text: &str) -> String {
        self.wrap("31", text)
    }

    /// Returns a text in green.
    pub fn green(self, text: &str) -> String {
        self.wrap("32", text)
    }

    /// Returns a text in yellow.
    pub fn yellow(self, text: &str) -> String {
        self.wrap("33", text)
    }

    /// Returns a text in bold.
    pub fn bold(self, text: &str) -> String {
        self.wrap("1", text)
    }

    /// Returns a text with less intensity.
    pub fn dim(self, text: &str) -> String {
        self.wrap("2", text)
    }

    /// Returns a tree with one line for each actor. Large supervisors are folded, unless `shows_all` is true.
    pub fn tree(self, root: &TreeNode, shows_all: bool) -> String {
        self.tree_with_loads(root, &LoadTable::default(), shows_all)
    }

    /// Returns a [tree](Self::tree) with the loads of its actors.
    pub fn tree_with_loads(self, root: &TreeNode, loads: &LoadTable, shows_all: bool) -> String {
        let children_max = if shows_all { usize::MAX } else { CHILDREN_SHOWN_MAX };
        self.subtree(root, loads, None, children_max).join("\n")
    }

    fn subtree(
        self,
        node: &TreeNode,
        loads: &LoadTable,
        purpose: Option<&str>,
        children_max: usize,
    ) -> Vec<String> {
        let name = match node.kind {
            ChildKind::Supervisor => self.bold(node.path.name()),
            ChildKind::Worker => node.path.name().to_owned(),
        };
        let purpose = purpose.map(|purpose| self.dim(&format!(": {purpose}"))).unwrap_or_default();
        let load = loads.by_path().get(node.path.as_str());
        let load = load.map(|load| format!(", {}", self.describe_load(load))).unwrap_or_default();
        let mut lines = vec![format!("{name} {}{load}{purpose}", self.describe(node))];

        // Select the failing children, then those with most unfinished messages, then the most restarted ones,
        // and show them in their own order.
        let mut children: Vec<_> = node.children.iter().enumerate().collect();
        children.sort_by_cached_key(|(_, child)| {
            (
                child.is_healthy(),
                Reverse(unfinished_within(child, loads)),
                Reverse(restarts_within(child)),
            )
        });
        let folded = children.split_off(children_max.min(children.len()));
        children.sort_by_key(|(index, _)| *index);

        let subtree = |(_, child): (_, &TreeNode)| {
            self.subtree(child, loads, purpose_in_election(node, child), children_max)
        };
        let mut blocks: Vec<_> = children.into_iter().map(subtree).collect();
        if !folded.is_empty() {
            let failing = folded.iter().filter(|(_, child)| !child.is_healthy()).count();
            let summary =
                format!("{} more, {failing} of them failing: --all shows them", folded.len());
            blocks.push(vec![self.dim(&summary)]);
        }

        let count = blocks.len();
        for (index, block) in (1..).zip(blocks) {
            let (first, rest) =
                if index == count { ("└─ ", "   ") } else { ("├─ ", "│  ") };
            let prefixes = std::iter::once(first).chain(std::iter::repeat(rest));
            lines.extend(prefixes.zip(block).map(|(prefix, line)| format!("{prefix}{line}")));
        }
        lines
    }

    fn describe_load(self, load: &ActorLoad) -> String {
        let busy = format_busy(load).map(|time| format!(", busy {time}")).unwrap_or_default();
        let text = format!("mailbox {}, {} msg/s{busy}", format_mailbox(load), format_rate(load));
        if load.mailbox_len > 0 { self.yellow(&text) } else { self.dim(&text) }
    }

    fn describe(self, node: &TreeNode) -> String {
        let state = match node.state {
            ChildState::Running => self.green("running"),
            ChildState::Starting => self.yellow("starting"),
            ChildState::Restarting => self.yellow("restarting"),
            ChildState::Stopping => self.yellow("stopping"),
            ChildState::Down => self.red("down"),
        };

        let mut parts = vec![state];
        match (node.kind, node.strategy) {
            (ChildKind::Supervisor, Some(strategy)) => {
                parts.push(self.dim(&snake_case(&format!("{strategy:?}"))));
            }
            (ChildKind::Supervisor, None) if node.dynamic => parts.push(self.dim("dynamic")),
            _ => {}
        }
        if node.restarts > 0 {
            parts.push(self.yellow(&format!("restarted {}x", node.restarts)));
        }
        if let Some(reason) = &node.last_exit {
            parts.push(self.dim(&format!("last: {}", reason.kind())));
        }
        parts.join(", ")
    }
}

/// Returns the purpose of a child that each elected task has. Configurations name these children by their paths, so
/// they keep their names.
fn purpose_in_election(parent: &TreeNode, child: &TreeNode) -> Option<&'static str> {
    let siblings = || parent.children.iter().map(|child| child.path.name());
    match child.path.name() {
        "keeper" if siblings().eq(["keeper", "reigns"]) => Some("takes part in the election"),
        "reigns" if siblings().eq(["keeper", "reigns"]) => {
            Some("runs the task while this node leads")
        }
        "reign" if parent.path.name() == "reigns" => Some("the current leadership"),
        _ => None,
    }
}

/// Converts `OneForAll` to `one_for_all`, as OTP spells it.
fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for character in name.chars() {
        if character.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.extend(character.to_lowercase());
    }
    snake
}

/// Returns the restarts of an actor and of all actors below it.
fn restarts_within(node: &TreeNode) -> u64 {
    node.children.iter().map(restarts_within).fold(node.restarts, u64::saturating_add)
}

/// Returns the messages that wait or are in a handler, of an actor and of all actors below it.
fn unfinished_within(node: &TreeNode, loads: &LoadTable) -> usize {
    let load = loads.by_path().get(node.path.as_str());
    let own =
        load.map_or(0, |load| load.mailbox_len.saturating_add(usize::from(load.busy_ms.is_some())));
    node.children
        .iter()
        .map(|child| unfinished_within(child, loads))
        .fold(own, usize::saturating_add)
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_workload::supervision::TreeNode;
    use serde_json::{Value, json};

    use super::{AnsiStyle, Color, LoadTable};

    fn node(path: &str, children: &[Value]) -> Value {
        json!({
            "path": path, "kind": "supervisor", "state": "running", "restart": "permanent",
            "dynamic": false, "incarnation": 1, "restarts": 0, "children": children,
        })
    }

    #[test]
    fn folded_tree_keeps_child_with_waiting_messages() {
        let mut children: Vec<_> =
            (0..30).map(|number| node(&format!("a/{number}"), &[])).collect();
        children[29]["load"] = json!({
            "mailbox_len": 7, "mailbox_capacity": 16, "messages": 1, "messages_per_s": 0.0, "busy_ms": 2_500,
        });
        let response = node("a", &children);
        let mut loads = LoadTable::default();
        loads.update(&response, TokioClock.now());
        let tree: TreeNode = serde_json::from_value(response).unwrap();
        let text = AnsiStyle::new(Color::Never).tree_with_loads(&tree, &loads, false);
        assert!(text.contains("─ 29 running, mailbox 7/16, 0 msg/s, busy 2s\n"), "{text}");
    }

    #[test]
    fn tree_explains_children_of_elected_task() {
        let reigns = node("workload/a/reigns", &[node("workload/a/reigns/reign", &[])]);
        let task = node("workload/a", &[node("workload/a/keeper", &[]), reigns]);
        let tree: TreeNode = serde_json::from_value(task).unwrap();
        let expected = "\
a running
├─ keeper running: takes part in the election
└─ reigns running: runs the task while this node leads
   └─ reign running: the current leadership";
        assert_eq!(AnsiStyle::new(Color::Never).tree(&tree, false), expected);
    }

    #[test]
    fn tree_folds_large_supervisor_and_keeps_its_failing_children() {
        let mut children: Vec<_> =
            (0..1_000).map(|number| node(&format!("a/{number}"), &[])).collect();
        children[700]["state"] = "down".into();
        let tree: TreeNode = serde_json::from_value(node("a", &children)).unwrap();
        let style = AnsiStyle::new(Color::Never);
        let end = "├─ 18 running\n├─ 700 down\n└─ 980 more, 0 of them failing: --all shows them";
        assert!(style.tree(&tree, false).ends_with(end), "{}", style.tree(&tree, false));
        assert_eq!(style.tree(&tree, true).lines().count(), 1_001);
    }

    #[test]
    fn folded_tree_keeps_child_with_most_restarts_below_it() {
        let child = |number| {
            let mut worker = node(&format!("a/{number}/w"), &[]);
            worker["restarts"] = if number == 29 { 500 } else { 1 }.into();
            node(&format!("a/{number}"), &[worker])
        };
        let children: Vec<_> = (0..30).map(child).collect();
        let tree: TreeNode = serde_json::from_value(node("a", &children)).unwrap();
        let text = AnsiStyle::new(Color::Never).tree(&tree, false);
        assert!(text.contains("─ 29 ") && !text.contains("─ 28 "), "{text}");
    }
}
