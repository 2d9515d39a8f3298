//! Log of the number of shards on this node: one line for a join, although its shards move in many steps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time without a change after which a number is logged.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct ShardLog(BTreeMap<Arc<str>, ShardCount>);

#[derive(Debug)]
struct ShardCount {
    logged: usize,
    current: usize,
    since: Instant,
}

impl ShardLog {
    /// Notes the number in a periodic report.
    pub(super) fn observe(&mut self, now: Instant, kind: &Arc<str>, shards: usize) {
        let new = ShardCount { logged: 0, current: 0, since: now };
        let count = self.0.entry(Arc::clone(kind)).or_insert(new);
        if shards != count.current {
            count.current = shards;
            count.since = now;
        }
        if shards != count.logged && now >= count.since + SETTLE_DELAY {
            let before = std::mem::replace(&mut count.logged, shards);
            tracing::info!(%kind, shards, before, "the number of shards on this node has changed");
        }
    }
}
