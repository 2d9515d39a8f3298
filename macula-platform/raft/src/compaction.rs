//! Schedule of snapshots, which let the log drop its entries.
//!
//! A snapshot has the whole state. If a large one were made after a fixed number of small entries, the disk would
//! mostly write snapshots. So the log first has to grow by the size of the last snapshot, up to its own limit. A state
//! that has shrunk gets a snapshot too, which returns the space of the last one.

use std::time::Duration;

use openraft::Raft;
use tokio::sync::watch;

use super::config::Config;
use super::log::LogStore;
use super::machine::{ReplicatedState, StateMachineStore};
use super::pace::ENTRY_LEN;
use super::snapshots::has_shrunk;
use super::types::Types;
use super::volume::VolumeState;

/// Size in bytes up to which a snapshot is cheap, so that it is never postponed.
const CHEAP_LEN: u64 = 1 << 20;

/// Growth of the log in bytes after which a snapshot is made, if the last one was no larger.
const GROWTH_LEN: u64 = 16 << 20;

/// Minimum interval of checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum time for which a change of the member waits for a check.
const CHECK_DELAY_MAX: Duration = Duration::from_secs(1);

/// Minimum number of checks while the log grows from one snapshot to the next.
const CHECKS_PER_SNAPSHOT: u64 = 64;

/// Makes a snapshot whenever one is due, and limits the entries that remain after it, until the member has ended.
pub(super) async fn run<R: ReplicatedState>(
    raft: Raft<Types>,
    log: LogStore,
    machine: StateMachineStore<R>,
    volume: watch::Receiver<VolumeState>,
    config: Config,
) {
    let snapshots = machine.snapshots();
    let mut changes = raft.data_metrics();
    // Applied index, and size of all appended entries, when the last snapshot became due.
    let mut requested = 0;
    let mut appended_len = 0;
    // Largest size of the state since then.
    let mut peak_len = snapshots.current_len();
    let mut purged = 0;
    let step_len = check_step_len(&config);

    while changes.changed().await.is_ok() {
        let next_check_len = machine.applied_len().total() + step_len;
        let (index, snapshot_index) = {
            let now = changes.borrow_and_update();
            (
                now.last_applied.map_or(0, |last| last.index),
                now.snapshot.map_or(0, |last| last.index),
            )
        };

        // The current snapshot may also be one of the leader, or of an operator.
        let entries = index.saturating_sub(requested.max(snapshot_index));
        let len = log.appended_len();
        let state_len = machine.state().len_hint();
        peak_len = peak_len.max(state_len);
        if is_due(&config, entries, len - appended_len, snapshots.current_len())
            || (entries > 0 && has_shrunk(state_len, peak_len))
        {
            requested = index;
            appended_len = len;
            peak_len = state_len;
        }

        let fits = !volume.borrow().is_snapshot_too_large;
        // The request has no effect while another snapshot is being made.
        if snapshot_index < requested && fits && raft.trigger().snapshot().await.is_err() {
            return;
        }

        // Of the entries that the snapshot has, only those in the cache remain for members that are behind.
        let uncached = log.last_uncached().min(snapshot_index);
        if purged < uncached {
            purged = uncached;
            drop(raft.trigger().purge_log(uncached).await);
        }

        tokio::time::sleep(CHECK_INTERVAL).await;
        // The end of a snapshot is handled at once. Otherwise little can become due before the state has taken more entries.
        let is_snapshot_pending = snapshot_index < requested && fits;
        if !is_snapshot_pending {
            let has_grown = machine.applied_len().reaches(next_check_len);
            drop(tokio::time::timeout(CHECK_DELAY_MAX, has_grown).await);
        }
    }
}

/// Returns the size of the applied entries after which the next check is made, in bytes.
fn check_step_len(config: &Config) -> u64 {
    let shortest_entries_len = config.snapshot_entries.saturating_mul(ENTRY_LEN as u64);
    shortest_entries_len.min(config.snapshot_len).min(GROWTH_LEN) / CHECKS_PER_SNAPSHOT
}

/// Returns true if a snapshot is due after the log has grown by so many entries and bytes.
const fn is_due(config: &Config, entries: u64, len: u64, last_snapshot_len: u64) -> bool {
    let is_worthwhile = last_snapshot_len <= CHEAP_LEN || last_snapshot_len <= len;
    let has_grown = entries >= config.snapshot_entries || len >= GROWTH_LEN;
    len >= config.snapshot_len || (has_grown && is_worthwhile)
}

#[cfg(test)]
mod tests {
    use super::{CHEAP_LEN, Config, GROWTH_LEN, has_shrunk, is_due};

    #[test]
    fn large_snapshot_waits_until_log_has_its_size_or_the_maximum() {
        let config = Config { snapshot_entries: 10, snapshot_len: 64 << 20, ..Config::default() };
        assert!(!is_due(&config, 9, 900, 0));
        assert!(is_due(&config, 10, 1_000, CHEAP_LEN));
        assert!(!is_due(&config, 10_000, (8 << 20) - 1, 8 << 20));
        assert!(is_due(&config, 10_000, 8 << 20, 8 << 20));
        assert!(is_due(&config, 1, 64 << 20, 1 << 30));
        assert!(is_due(&config, 1, GROWTH_LEN, GROWTH_LEN));
        assert!(!is_due(&config, 1, GROWTH_LEN, GROWTH_LEN + 1));
    }

    #[test]
    fn state_has_shrunk_after_losing_a_third_and_some_megabytes() {
        assert!(has_shrunk(60 << 20, 90 << 20) && !has_shrunk(61 << 20, 90 << 20));
        assert!(!has_shrunk(0, 3 << 20));
    }
}
