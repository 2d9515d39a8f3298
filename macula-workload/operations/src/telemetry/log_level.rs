//! Parts of the log that belong to any subscriber: the filter that operators set, and the name of the node.

use std::sync::OnceLock;

type SetLogFilter = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

static CHANGE: OnceLock<SetLogFilter> = OnceLock::new();

/// The name of the node of this process.
pub(super) static NODE: OnceLock<String> = OnceLock::new();

/// Lets operators change what this process logs: `change` gets the new filter, and returns what is wrong with it.
/// Only the first call has an effect. `start_log` and `log_layer` do this for their log.
pub fn on_log_level(change: impl Fn(&str) -> Result<(), String> + Send + Sync + 'static) {
    drop(CHANGE.set(Box::new(change)));
}

/// Changes the filter of the log. Returns `None` if the program does not let operators do that.
pub(crate) fn set_log_level(filter: &str) -> Option<Result<(), String>> {
    CHANGE.get().map(|change| change(filter))
}

/// Sets the name of the node in log lines of JSON. Only the first call has an effect. `Node::open`
/// does this too.
pub fn name_log(node: &str) {
    drop(NODE.set(node.to_owned()));
}
