//! Limits that keep a member able to free space on its volume.
//!
//! Deleted data leaves the disk only with the next snapshot, which has to fit beside the current one and the log. So the
//! state may take only a part of the volume. When space gets short, the member makes that snapshot early, purges its whole
//! log, and shortens its files.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_platform_storage::media::{FileStorage, VolumeUsage};
use openraft::Raft;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::log::LogStore;
use super::machine::{ReplicatedState, StateMachineStore};
use super::timer;
use super::types::Types;

/// Space in bytes for the log and the history on a large volume. A small one gives them a third.
const LOG_LEN: u64 = 128 << 20;

/// Space in bytes that a snapshot or a write needs beside its data.
const OVERHEAD_LEN: u64 = 512 << 10;

/// Size of the entries in bytes after which the volume is measured again. They take at most half of [`OVERHEAD_LEN`] on disk.
const STEP_LEN: u64 = 64 << 10;

/// Minimum interval of measurements.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Time for which the task waits for entries or a snapshot, before it measures or requests again.
const IDLE_WAIT: Duration = Duration::from_secs(1);

/// Time limit of the steps of a compaction that depend on other members.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after the last reason for a compaction in which a volume does not count as full.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// Ability of a volume to take writes that free nothing, from the worst to the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VolumePressure {
    /// Only deletions free space.
    Full,
    /// The member is freeing space.
    Compacting,
    /// The volume has space for writes.
    Normal,
}

/// Limits that a volume sets for the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VolumeLimit {
    /// Ability to take writes.
    pub pressure: VolumePressure,
    /// Maximum size of the data, in bytes.
    pub len_max: u64,
}

impl Default for VolumeLimit {
    fn default() -> Self {
        Self { pressure: VolumePressure::Normal, len_max: u64::MAX }
    }
}

/// Result of a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct VolumeState {
    pub(super) limit: VolumeLimit,
    /// True if the attempt of a snapshot would only use up the ballast.
    pub(super) is_snapshot_too_large: bool,
    should_compact: bool,
    /// Free space that the next snapshot needs, in bytes.
    needed_len: u64,
}

/// Decides by the usage of a volume.
#[derive(Debug, Default)]
struct VolumePolicy {
    /// Space beyond that of one snapshot that the last compaction could not free, in bytes.
    residue_len: u64,
    /// Bytes that were written and deleted during a compaction that has just ended. The next one can free them.
    changed_during_compaction: Option<u64>,
    /// Last time at which a compaction was due.
    compaction_due_at: Option<Instant>,
}

impl VolumePolicy {
    /// Assesses a volume for the sizes of the current snapshot and of the next one.
    fn assess(&mut self, usage: VolumeUsage, current_len: u64, next_len: u64) -> VolumeState {
        // Chunks fill at least seven eighths of their pages.
        let on_disk = |len: u64| len + len / 7 + OVERHEAD_LEN;
        // The next snapshot first takes the free pages in its file, and needs only the rest from the volume.
        let reusable = usage.databases_len.saturating_sub(on_disk(current_len));
        let needed = on_disk(next_len).saturating_sub(reusable).max(OVERHEAD_LEN);

        // `capacity` is all that the files could take. `spare` is what the next snapshot and the reserve leave free.
        let capacity =
            usage.free_len.saturating_add(usage.files_len).saturating_sub(usage.reserved_len);
        let log_len = LOG_LEN.min(capacity / 3);
        let spare = usage.free_len.saturating_sub(needed + usage.reserved_len);

        // An estimate that is too high costs only one compaction, which then shows the residue.
        let excess = usage.files_len.saturating_sub(next_len - next_len / 8);
        self.residue_len = match self.changed_during_compaction.take() {
            Some(changed_len) => excess.saturating_sub(changed_len),
            None => self.residue_len.min(excess),
        };
        let is_worthwhile = excess - self.residue_len >= OVERHEAD_LEN.max(next_len / 16);

        let is_snapshot_too_large = usage.free_len < needed + usage.log_reserve_len();
        let should_compact = spare <= log_len / 2 && is_worthwhile && !is_snapshot_too_large;
        let pressure = match (spare, should_compact) {
            (0, true) => VolumePressure::Compacting,
            (0, false) => VolumePressure::Full,
            _ => VolumePressure::Normal,
        };
        let limit = VolumeLimit { pressure, len_max: (capacity - log_len) / 3 };
        VolumeState { limit, is_snapshot_too_large, should_compact, needed_len: needed }
    }

    /// Keeps a compaction from looking like a full volume. Its files take more space for a moment, and a client would take
    /// that refusal as final.
    fn settle(&mut self, now: Instant, mut state: VolumeState) -> VolumeState {
        if state.should_compact {
            self.compaction_due_at = Some(now);
        }

        let may_be_compacting = self.compaction_due_at.is_some_and(|at| now < at + SETTLING_TIME);
        if may_be_compacting && state.limit.pressure == VolumePressure::Full {
            state.limit.pressure = VolumePressure::Compacting;
        }
        state
    }
}

/// Task that measures the volume of a member, and frees space on it.
pub(super) struct VolumeMonitor<R> {
    raft: Raft<Types>,
    log: LogStore,
    machine: StateMachineStore<R>,
    storage: Arc<dyn FileStorage>,
    state: watch::Sender<VolumeState>,
}

impl<R: ReplicatedState> VolumeMonitor<R> {
    /// Starts the task if the storage keeps a reserve, and returns its measurements.
    pub(super) fn spawn(
        tasks: &mut JoinSet<()>,
        raft: &Raft<Types>,
        log: &LogStore,
        machine: &StateMachineStore<R>,
        storage: Arc<dyn FileStorage>,
    ) -> watch::Receiver<VolumeState> {
        let (state, measured) = watch::channel(VolumeState::default());
        if storage.keeps_reserve() {
            let monitor = Self {
                raft: raft.clone(),
                log: log.clone(),
                machine: machine.clone(),
                storage,
                state,
            };
            tasks.spawn(monitor.run());
        }
        measured
    }

    async fn run(self) {
        let mut policy = VolumePolicy::default();
        self.measure(&mut policy).await;
        loop {
            while !self.state.borrow().should_compact {
                self.measure_later(&mut policy).await;
            }

            let appended_len = self.log.appended_len();
            let state_len = self.machine.state().len_hint();
            let compacted = tokio::select! {
                biased;
                compacted = self.compact() => compacted,
                never = async { loop { self.measure_later(&mut policy).await } } => never,
            };

            if compacted.is_some() {
                let changed_len = (self.log.appended_len() - appended_len)
                    + state_len.saturating_sub(self.machine.state().len_hint());
                policy.changed_during_compaction = Some(changed_len);
                self.measure(&mut policy).await;
            } else {
                self.measure_later(&mut policy).await;
            }
        }
    }

    async fn measure_later(&self, policy: &mut VolumePolicy) {
        let VolumeState { limit, should_compact, .. } = *self.state.borrow();
        // On a full volume, any entry may be the deletion for which writes wait.
        let step_len = if limit.pressure == VolumePressure::Normal { STEP_LEN } else { 1 };
        let applied_len = self.machine.applied_len();
        let next_len = applied_len.total() + step_len;

        tokio::time::sleep(INTERVAL_MIN).await;
        // Space that a compaction frees returns to the ballast before another program takes it.
        if !should_compact {
            drop(tokio::time::timeout(IDLE_WAIT, applied_len.reaches(next_len)).await);
        }
        self.measure(policy).await;
    }

    async fn measure(&self, policy: &mut VolumePolicy) -> Option<()> {
        let storage = Arc::clone(&self.storage);
        let usage = macula_core::threads::spawn_blocking(move || storage.usage()).await.ok()??;
        let next_len = self.machine.state().snapshot_len_hint();
        let current_len = self.machine.snapshots().current_len();
        let assessed = policy.assess(usage, current_len, next_len);
        self.state.send_replace(policy.settle(timer::now(), assessed));

        let storage = Arc::clone(&self.storage);
        let needed_len = self.state.borrow().needed_len;
        macula_core::threads::spawn_blocking(move || storage.reserve(needed_len)).await.ok()
    }

    /// Replaces the log by a snapshot, and returns all other space to the file system.
    async fn compact(&self) -> Option<()> {
        self.log.end_file();
        let last = self.log.last()?.index;
        let wait = self.raft.wait(Some(STEP_TIMEOUT));
        let covers = move |entry: Option<super::types::LogId>| {
            entry.is_some_and(|entry| entry.index >= last)
        };
        wait.metrics(|now| covers(now.last_applied), "apply").await.ok()?;

        // The request has no effect while an earlier snapshot is being made.
        let retry = self.raft.wait(Some(IDLE_WAIT));
        while !covers(self.machine.snapshots().last_included()) {
            self.raft.trigger().snapshot().await.ok()?;
            drop(retry.metrics(|now| covers(now.snapshot), "snapshot").await);
        }
        wait.metrics(|now| covers(now.snapshot), "snapshot").await.ok()?;

        self.raft.trigger().purge_log(last).await.ok()?;
        let snapshots = self.machine.snapshots().clone();
        self.machine.snapshots().spawn(move || snapshots.shrink()).await.ok()?.ok()?;
        wait.metrics(|now| covers(now.purged), "purge").await.ok()?;
        self.log.flushed().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::VolumePressure::{Compacting, Full, Normal};
    use super::*;

    /// Assesses a volume with a ballast of 32 MiB and a snapshot of 100 MiB. All sizes are in MiB.
    fn assess(policy: &mut VolumePolicy, free: u64, log: u64, state: u64) -> VolumeState {
        let (free_len, files_len) = ((32 + free) << 20, (110 + log) << 20);
        let usage =
            VolumeUsage { free_len, reserved_len: 32 << 20, databases_len: 110 << 20, files_len };
        policy.assess(usage, 100 << 20, state << 20)
    }

    #[test]
    fn volume_is_compacted_while_the_snapshot_fits_and_frees_space() {
        let decide = |free, log, state| {
            let state = assess(&mut VolumePolicy::default(), free, log, state);
            (state.limit.pressure, state.should_compact, state.is_snapshot_too_large)
        };
        assert_eq!(decide(1_000, 50, 100), (Normal, false, false));
        assert_eq!(decide(130, 50, 100), (Normal, true, false));
        assert_eq!(decide(100, 50, 100), (Compacting, true, false));
        assert_eq!(decide(130, 0, 120), (Full, false, false));
        assert_eq!(decide(0, 50, 100), (Full, false, true));
        assert_eq!(decide(0, 50, 10), (Compacting, true, false));
    }

    #[test]
    fn compaction_that_freed_nothing_is_repeated_only_after_a_change() {
        let mut policy =
            VolumePolicy { changed_during_compaction: Some(0), ..VolumePolicy::default() };
        assert!(!assess(&mut policy, 100, 50, 100).should_compact);
        assert!(assess(&mut policy, 100, 50, 80).should_compact);
    }

    #[test]
    fn volume_counts_as_full_only_some_time_after_a_compaction() {
        let began = timer::now();
        let mut policy = VolumePolicy::default();
        let mut pressure = |elapsed, free| {
            let assessed = assess(&mut policy, free, 50, 100);
            policy.settle(began + elapsed, assessed).limit.pressure
        };

        assert_eq!(pressure(Duration::ZERO, 0), Full);
        assert_eq!(pressure(Duration::ZERO, 130), Normal);
        assert_eq!(pressure(SETTLING_TIME / 2, 0), Compacting);
        assert_eq!(pressure(SETTLING_TIME, 0), Full);
    }

    #[test]
    fn limit_follows_the_volume_and_not_the_own_files() {
        for (free, log) in [(918, 0), (800, 118)] {
            assert_eq!(
                assess(&mut VolumePolicy::default(), free, log, 100).limit.len_max,
                300 << 20
            );
        }
    }
}
