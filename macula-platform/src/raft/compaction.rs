//! Schedule of snapshots, which let the log drop its entries.
//!
//! A snapshot has the whole state. If a large one were made after a fixed number of small entries, the disk would
//! mostly write snapshots. So the log first has to grow by the size of the last snapshot, up to its own limit.

use openraft::Raft;
use tokio::sync::watch;

use super::config::Config;
use super::log::LogStore;
use super::snapshots::Snapshots;
use super::types::Types;

/// Size in bytes up to which a snapshot is cheap, so that it is never postponed.
const CHEAP_LEN: u64 = 1 << 20;

/// Makes a snapshot whenever one is due, until the member has ended.
pub(super) async fn run(
    raft: Raft<Types>,
    log: LogStore,
    snapshots: Snapshots,
    mut applied: watch::Receiver<u64>,
    config: Config,
) {
    let (mut made_index, mut made_len) = (0, 0);
    while applied.changed().await.is_ok() {
        let (index, len) = (*applied.borrow_and_update(), log.appended_len());
        // The current snapshot may also be one of the leader, or of an operator.
        made_index = snapshots.kept().map_or(0, |last| last.index).max(made_index);
        if is_due(&config, index.saturating_sub(made_index), len - made_len, snapshots.kept_len()) {
            (made_index, made_len) = (index, len);
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
    }
}

/// Returns true if a snapshot is due after the log has grown by so many entries and bytes.
const fn is_due(config: &Config, entries: u64, len: u64, last_snapshot_len: u64) -> bool {
    let is_worthwhile = last_snapshot_len <= CHEAP_LEN || last_snapshot_len <= len;
    len >= config.snapshot_len || (entries >= config.snapshot_entries && is_worthwhile)
}

#[cfg(test)]
mod tests {
    use super::{CHEAP_LEN, Config, is_due};

    #[test]
    fn large_snapshot_waits_until_log_has_its_size_or_the_maximum() {
        let config = Config { snapshot_entries: 10, snapshot_len: 64 << 20, ..Config::default() };
        assert!(!is_due(&config, 9, 900, 0));
        assert!(is_due(&config, 10, 1_000, CHEAP_LEN));
        assert!(!is_due(&config, 10_000, (8 << 20) - 1, 8 << 20));
        assert!(is_due(&config, 10_000, 8 << 20, 8 << 20));
        assert!(is_due(&config, 1, 64 << 20, 1 << 30));
    }
}
