//! Comparison of the labels of a kind with its states, which fills in new labels and removes wrong ones.
//!
//! The check is a [`BackgroundScan`]. Its result counts until the next move of a shard of the kind, unless `deploys` carries it
//! over. The owner of the first shard checks, and the owners of the entities write.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use macula_core::backoff::exponential_delay;
use macula_core::supervision::background::endless;
use macula_core::supervision::{ChildSpec, Shutdown, Worker};
use macula_platform_store::kv::command::Revision;
use tokio::time::{sleep, timeout};

use super::deploys::{LabelledRecord, warn_of_stale_version};
use crate::address::EntityAddress;
use crate::background_scan::{
    AfterMove, BackgroundScan, DELAY_MIN, ShardOwners, owner_status, run_after_moves,
};
use crate::client::EntityClient;
use crate::error::Error;
use crate::kind::KindRuntime;
use crate::label_value::{EntityLabels, name_of};
use crate::placement::complete_labels;
use crate::placement::directory::TableView;
use crate::placement::table::{CompleteLabels, PlacementTable};
use crate::rows;
use crate::rows::record::{EntityRecord, encode};
use crate::runtime::EntityRuntime;
use crate::store::EntityStore;
use crate::store::scan::RowScan;
use crate::wire::{EntityMessage, LabelStatus, RELABEL_REQUEST};

/// Longest time between two attempts of a check.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// Number of failures in a row that a deploy or a takeover explains.
const QUIET_FAILURES_MAX: u32 = 4;

/// Maximum number of rows that are being corrected.
const CORRECTIONS_MAX: usize = 32;

/// Number of the checksums among which the keys of labels are divided.
const CHECKSUMS: u64 = 1 << 18;

const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
const RELABEL_TIMEOUT: Duration = Duration::from_secs(10);

/// Task of a host that checks the labels of a kind.
#[derive(Clone)]
pub(crate) struct LabelChecker {
    pub(crate) runtime: EntityRuntime,
    pub(crate) kind: String,
    pub(crate) hosted: Arc<KindRuntime>,
}

/// State of one check.
struct LabelPass<'a> {
    checker: &'a LabelChecker,
    store: Arc<dyn EntityStore>,
    /// XOR of the hashes of the rows that the states need, and of those that exist. Equal rows cancel out.
    checksums: Vec<AtomicU64>,
    /// True in the second round, which looks up the keys whose checksum is not zero. Without checksums, all are looked up.
    is_second: bool,
}

/// Returns true if a label is known to be right for all entities. Fails for a label that the hosts do not have.
pub(super) async fn is_label_checked(
    runtime: &EntityRuntime,
    table: &Arc<PlacementTable>,
    kind: &str,
    label: &str,
) -> Result<bool, Error> {
    let Some(owners) = ShardOwners::of(table, kind) else { return Ok(false) };
    if !owners.has_one_version {
        return Ok(false);
    }
    let Some(status) = owner_status(runtime, owners.scanner, kind, Vec::new()).await else {
        return Ok(false);
    };
    let LabelStatus { names, mut versions, checked } = status;
    if !names.contains(label) {
        return Err(Error::Invalid(format!("{kind:?} has no label {label:?}, only {names:?}")));
    }

    // A host that has just started owns no shard yet, but its program expects the rows of its own function.
    let hosted = runtime.0.kinds.read().get(kind).cloned();
    let own = hosted.and_then(|hosted| hosted.behavior.label_versions().remove(label));
    let stored = versions.remove(label);
    let is_other_function = own.zip(stored).is_some_and(|(own, stored)| own != stored);
    Ok(checked == owners.revision && !is_other_function)
}

impl BackgroundScan for &LabelChecker {
    const AFTER_MOVE: AfterMove = AfterMove::Abandon;
    const DELAY_MAX: Duration = DELAY_MAX;

    fn scanned_revision(&self) -> Revision {
        self.hosted.labels.lock().checked
    }

    fn accepts_owner(&self, status: &LabelStatus) -> bool {
        status.versions == self.hosted.behavior.label_versions()
    }

    fn note_failure(&self, failures: u32, error: &Error) {
        if failures <= QUIET_FAILURES_MAX {
            return;
        }
        let problem = format!("lists of {:?} by label stay partial: {error}", self.kind);
        if self.hosted.labels.lock().problem.replace(problem).is_none() {
            tracing::warn!(kind = self.kind, %error, "lists by label stay partial");
        }
    }

    fn note_waiting(&self) {
        self.hosted.labels.lock().problem = None;
    }

    async fn scan(&mut self, owners: &ShardOwners) -> Result<(), Error> {
        let mut failed_key = None;
        for attempt in 1..=u32::MAX {
            let Err(error) = self.check(&mut failed_key).await else { break };
            self.note_failure(attempt, &error);
            sleep(exponential_delay(2 * DELAY_MIN, DELAY_MAX, attempt)).await;
        }
        self.complete(owners).await;
        Ok(())
    }
}

impl LabelChecker {
    pub(crate) fn into_worker(self) -> Option<ChildSpec> {
        if self.hosted.behavior.label_names().is_empty() {
            return None;
        }
        let worker =
            Worker::task(format!("labels:{}", self.kind), move || endless(self.clone().run()));
        Some(worker.ok()?.shutdown(Shutdown::Brutal).into())
    }

    async fn run(self) -> Result<(), Error> {
        let mut scan = &self;
        tokio::select! {
            biased;
            () = Box::pin(self.withdraw_beside_outdated_host()) => Ok(()),
            result = Box::pin(run_after_moves(&self.runtime, &self.kind, &mut scan)) => result,
        }
    }

    /// Withdraws all labels whenever the kind has an outdated host, which would not withdraw its own changes.
    async fn withdraw_beside_outdated_host(&self) {
        let mut view = self.runtime.0.directory.subscribe();
        let is_due = |view: &TableView| {
            view.as_ref().is_ok_and(|table| {
                table.labels.contains_key(&*self.kind)
                    && table.kinds.get(&*self.kind).is_some_and(|kind| !kind.outdated.is_empty())
            })
        };
        while view.wait_for(is_due).await.is_ok() {
            // After a failure, the key is still in the table.
            drop(self.withdraw(&|_| true).await);
            sleep(DELAY_MIN).await;
        }
    }

    /// Withdraws the complete labels with the selected names, and returns them. Asks the voters only if the table has such a label.
    async fn withdraw(
        &self,
        is_selected: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Vec<String>, Error> {
        let table = self.runtime.0.directory.view()?;
        let complete = table.labels.get(&*self.kind);
        if !complete.is_some_and(|labels| labels.versions.keys().any(|name| is_selected(name))) {
            return Ok(Vec::new());
        }
        Box::pin(complete_labels::withdraw(&self.runtime.0.parts.kv, &self.kind, is_selected)).await
    }

    /// Records that all labels were complete under the owners in a table.
    async fn record(&self, table: &PlacementTable) -> Result<(), Error> {
        let Self { runtime, kind, hosted } = self;
        let (Some(checked), Some((_, store))) = (table.kinds.get(&**kind), &table.marker) else {
            return Ok(());
        };

        let labels = CompleteLabels {
            versions: hosted.behavior.label_versions(),
            store: *store,
            modified: 0,
        };
        let recorded = complete_labels::record(&runtime.0.parts.kv, kind, checked, &labels).await?;
        if let Some(revision) = recorded {
            let mut progress = hosted.labels.lock();
            progress.compared = revision;
            progress.changed.clear();
        }
        Ok(())
    }

    /// Records the result of a check that has succeeded.
    async fn complete(&self, owners: &ShardOwners) {
        let table = &*owners.table;
        self.hosted.labels.lock().problem = None;

        // The record comes first, so that a label that a search has found complete is also complete after a restart.
        let first = timeout(RECORD_TIMEOUT, self.record(table)).await;
        self.hosted.labels.lock().checked = owners.revision;
        if matches!(first, Ok(Ok(()))) {
            return;
        }
        for attempt in 1..=u32::MAX {
            sleep(exponential_delay(DELAY_MIN, DELAY_MAX, attempt)).await;
            if self.record(table).await.is_ok() {
                return;
            }
        }
    }

    /// Checks the kind. While the row that has failed the last check still fails, no other row is read.
    async fn check(&self, failed_key: &mut Option<String>) -> Result<(), Error> {
        let runtime = &self.runtime;
        let Some(store) = runtime.current_store().await? else { return Ok(()) };
        let single = LabelPass { checker: self, store, checksums: Vec::new(), is_second: true };
        if let Some(key) = failed_key
            && let Some(row) = single.store.get(key.clone()).await?
        {
            single.check_row(key, &row).await?;
        }

        // The first round only adds up the keys of labels. If a checksum is left, the second round looks up its keys.
        let checksums = (0..CHECKSUMS).map(|_| AtomicU64::new(0)).collect();
        let pass = LabelPass { checksums, is_second: false, ..single };
        let failure = pass.round().await?;
        let differs = pass.checksums.iter().any(|sum| sum.load(Ordering::Relaxed) != 0)
            && !planted!(*runtime.0.bug.lock(), crate::bug::EntityDefect::TrustsLabelRows);
        let second = LabelPass { is_second: true, ..pass };
        let second_failure = if differs { second.round().await? } else { None };

        let (key, error) = failure.or(second_failure).unzip();
        *failed_key = key;
        error.map_or(Ok(()), Err)
    }
}

impl LabelPass<'_> {
    /// Reads all states, and then all labels. Returns the key and the error of the first row that fails, which does not hold up the others.
    async fn round(&self) -> Result<Option<(String, Error)>, Error> {
        let mut failure = None;
        for prefix in [rows::states(&self.checker.kind), rows::labels(&self.checker.kind)] {
            let mut scan = RowScan::of_prefix(&*self.store, &prefix).paced();
            while let Some(page) = scan.next_page().await? {
                let checks = stream::iter(page.rows).map(|(key, row)| async move {
                    self.check_row(&key, &row).await.map_err(|error| (key, error))
                });
                let results: Vec<_> = checks.buffered(CORRECTIONS_MAX).collect().await;
                failure = failure.or_else(|| results.into_iter().find_map(Result::err));
            }
        }
        Ok(failure)
    }

    async fn check_row(&self, key: &str, row: &[u8]) -> Result<(), Error> {
        let LabelChecker { kind, hosted, .. } = self.checker;
        let rest = key.splitn(3, '/').nth(2).unwrap_or_default();
        // Only the key of a label has a tab. All other rows are records.
        if let Some((label, id)) = rest.split_once('\t') {
            return self.check_label(&EntityAddress::new(kind, id)?, label, row).await;
        }

        let found = LabelledRecord::decode(hosted, kind, key, row);
        if found.is_err() {
            self.checker.withdraw(&|_| true).await?;
        }
        let found = found?;

        let changed = found.changed_names();
        let LabelledRecord { address, derived, .. } = found;
        if !changed.is_empty() {
            for name in self.checker.withdraw(&|name| changed.contains(name)).await? {
                warn_of_stale_version(kind, &name);
            }
            self.relabel(&address, &derived.values).await?;
        }
        for label in &derived.values {
            let summary = derived.summaries.get(name_of(label)).cloned().unwrap_or_default();
            self.check_label(&address, label, &summary).await?;
        }
        Ok(())
    }

    async fn check_label(
        &self,
        address: &EntityAddress,
        label: &str,
        summary: &[u8],
    ) -> Result<(), Error> {
        let key = rows::label(address, label);
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one((&key, summary));
        let sum = self.checksums.get((hash % CHECKSUMS) as usize);
        if !self.is_second
            && let Some(sum) = sum
        {
            sum.fetch_xor(hash, Ordering::Relaxed);
        } else if sum.is_none_or(|sum| sum.load(Ordering::Relaxed) != 0) {
            // Most differences come from commits during the first round.
            let row = self.store.get(rows::state(address)).await?;
            let needed = EntityRecord::decode(address, row.as_deref())?.label_row(label);
            if needed != self.store.get(key).await? {
                // A commit between the two reads is no sign of a wrong label.
                if row == self.store.get(rows::state(address)).await? {
                    self.checker.withdraw(&|name| name == name_of(label)).await?;
                }
                self.relabel(address, &[label.to_owned()].into()).await?;
            }
        }
        Ok(())
    }

    /// Makes the owner derive the labels of an entity again, and write or delete the rows of the suspect ones.
    async fn relabel(&self, to: &EntityAddress, suspects: &EntityLabels) -> Result<Bytes, Error> {
        let message = EntityMessage { name: RELABEL_REQUEST.to_owned(), body: encode(suspects) };
        let client = EntityClient::new(&self.checker.runtime);
        Box::pin(client.call_idempotent(to.clone(), message, RELABEL_TIMEOUT)).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use macula_core::settings::secs;
    use tokio::time::sleep;

    use super::{LabelChecker, PlacementTable, ShardOwners, TableView};
    use crate::harness::{CALLER, ClusterSetup};
    use crate::tests::cluster::AccountCluster;

    const KIND: &str = "account";

    /// Returns a checker on the node without a host, so that an outage of that node moves no shard.
    async fn start() -> (AccountCluster, LabelChecker, ShardOwners) {
        let setup = ClusterSetup { has_one_voter: true, ..ClusterSetup::default() };
        let cluster = AccountCluster::start(1, setup).await;
        let host = &cluster.hosts[&11].runtime;
        let hosted = Arc::clone(&host.0.kinds.read()[KIND]);

        let owners_in = |view: &TableView| ShardOwners::of(view.as_ref().ok()?, KIND);
        let mut view = host.0.directory.subscribe();
        let placed = view.wait_for(|view| owners_in(view).is_some()).await.unwrap().clone();

        let checker =
            LabelChecker { runtime: cluster.caller.clone(), kind: KIND.to_owned(), hosted };
        (cluster, checker, owners_in(&placed).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn check_counts_without_the_voters_and_is_recorded_at_their_return() {
        let (cluster, checker, owners) = start().await;
        cluster.world.cut(CALLER);

        let outage = async {
            sleep(secs(30)).await;
            assert_eq!(checker.hosted.labels.lock().checked, owners.revision);
            assert_eq!(checker.hosted.labels.lock().compared, 0);
            cluster.mend();
        };
        tokio::join!(Box::pin(checker.complete(&owners)), outage);

        let table = cluster.caller.read_table().await.unwrap();
        assert_eq!(checker.hosted.labels.lock().compared, table.labels[KIND].modified);
    }

    #[tokio::test(start_paused = true)]
    async fn check_is_not_recorded_without_its_kind_or_after_a_move() {
        let (cluster, checker, owners) = start().await;
        let mut before_move = PlacementTable::clone(&owners.table);
        before_move.kinds.get_mut(KIND).unwrap().assignments.get_mut(&0).unwrap().created -= 1;

        for table in [PlacementTable::default(), before_move] {
            checker.record(&table).await.unwrap();
        }
        assert!(cluster.caller.read_table().await.unwrap().labels.is_empty());
        assert_eq!(checker.hosted.labels.lock().compared, 0);
    }
}
