//! Comparison of the labels of a kind with its states, which fills in new labels and removes wrong ones.
//!
//! A host without the labels leaves no trace of the states that it has changed, but it needs a claim to change any. So a check
//! holds until the next claim to a shard of the kind, unless `deploys` carries it over. The owner of the first shard checks, and the
//! owners of the entities write.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::supervision::background::endless;
use macula_core::supervision::{ChildSpec, Shutdown, Worker};
use macula_core::wire;
use macula_platform_store::kv::command::Revision;
use tokio::time::{sleep, timeout};

use super::deploys::{LabelledRecord, warn_of_stale_version};
use crate::address::EntityAddress;
use crate::client::EntityClient;
use crate::error::Error;
use crate::kind::KindRuntime;
use crate::label_value::{EntityLabels, name_of};
use crate::limits::{PAGE_ROWS, SHARDS};
use crate::placement::complete_labels;
use crate::placement::directory::TableView;
use crate::placement::table::{CompleteLabels, KindTable, PlacementTable};
use crate::rows::record::{EntityRecord, encode};
use crate::runtime::EntityRuntime;
use crate::store::EntityStore;
use crate::wire::{EntityMessage, LabelStatus, RELABEL_REQUEST, Request, Response};
use crate::{rows, service};

/// Shortest time without a move before a check. Each failure doubles the time.
const DELAY_MIN: Duration = Duration::from_millis(250);

/// Longest such time.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// Number of failures in a row that a deploy or a takeover explains.
const QUIET_FAILURES_MAX: u32 = 4;

/// Minimum time between two pages. A check also pauses for as long as the last page took.
const PAGE_PAUSE: Duration = Duration::from_millis(10);

/// Maximum number of rows that are being corrected.
const CORRECTIONS_MAX: usize = 32;

/// Number of the checksums among which the keys of labels are divided.
const CHECKSUMS: u64 = 1 << 18;

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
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

/// Returns the node that checks a kind and the revision of the last claim, if hosts of one version own all shards.
fn settled(kind: &KindTable) -> Option<(NodeId, Revision)> {
    let version = |node| kind.hosts.get(&node).map(|host| &host.offer.version);
    let first = kind.claims.get(&0)?.node;
    let equal = kind.claims.values().filter(|claim| version(claim.node) == version(first));
    let last = kind.claims.values().map(|claim| claim.created).max()?;
    (equal.count() == usize::from(SHARDS)).then_some((first, last))
}

/// Returns true if a label is known to be right for all entities. Fails for a label that the hosts do not have.
pub(super) async fn is_label_checked(
    runtime: &EntityRuntime,
    table: &PlacementTable,
    kind: &str,
    label: &str,
) -> Result<bool, Error> {
    let Some((node, last)) = table.kinds.get(kind).and_then(settled) else { return Ok(false) };
    let Some(status) = label_status(runtime, node, kind, Vec::new()).await else {
        return Ok(false);
    };
    let LabelStatus { names, mut versions, checked } = status;
    if !names.contains(label) {
        return Err(Error::Invalid(format!("{kind:?} has no label {label:?}, only {names:?}")));
    }

    // A host that has just started owns no shard yet, but its program expects the rows of its own function.
    let hosted = runtime.0.kinds.read().get(kind).cloned();
    let own = hosted.and_then(|hosted| hosted.behavior.label_versions().remove(label));
    let owners = versions.remove(label);
    let is_other_function = own.zip(owners).is_some_and(|(own, owners)| own != owners);
    Ok(checked == last && !is_other_function)
}

/// Returns true if a node has these shards, and has fenced their earlier owners.
pub(crate) async fn owns_shards(
    runtime: &EntityRuntime,
    node: NodeId,
    kind: &str,
    shards: Vec<u8>,
) -> bool {
    label_status(runtime, node, kind, shards).await.is_some()
}

async fn label_status(
    runtime: &EntityRuntime,
    node: NodeId,
    kind: &str,
    shards: Vec<u8>,
) -> Option<LabelStatus> {
    let request = Request::Labels(kind.to_owned(), shards);
    match service::request(runtime, node, request, STATUS_TIMEOUT).await {
        Response::Done(Ok(status)) => wire::decode(&status).ok(),
        _ => None,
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
        tokio::select! {
            biased;
            () = Box::pin(self.withdraw_beside_outdated_host()) => Ok(()),
            result = Box::pin(self.check_after_moves()) => result,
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

    /// Records that all labels were complete under the claims of a table.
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

    /// Checks the kind up to the claim with the revision `last`, and records the result.
    async fn complete(&self, table: &PlacementTable, last: Revision) {
        self.repeat(table).await;
        self.hosted.labels.lock().problem = None;

        // The record comes first, so that a label that a search has found complete is also complete after a restart.
        let first = timeout(RECORD_TIMEOUT, self.record(table)).await;
        self.hosted.labels.lock().checked = last;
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

    async fn check_after_moves(&self) -> Result<(), Error> {
        let mut view = self.runtime.0.directory.subscribe();
        let progress = &self.hosted.labels;
        // Gives the revision of the last claim, if this node is the one that checks.
        let last_claim = |view: &TableView| {
            let (node, last) = settled(view.as_ref().ok()?.kinds.get(&*self.kind)?)?;
            (node == self.runtime.0.parts.node).then_some(last)
        };
        let due =
            |view: &TableView| last_claim(view).filter(|last| *last != progress.lock().checked);
        loop {
            progress.lock().problem = None;
            let table = view.wait_for(|view| due(view).is_some()).await.map(|view| view.clone());
            let Ok(table) = table else { return Ok(()) };
            let last = due(&table);
            let table = table?;
            tokio::select! {
                biased;
                _ = view.wait_for(|view| last_claim(view) != last) => {}
                () = Box::pin(self.complete(&table, last.unwrap_or(0))) => {}
            }
        }
    }

    /// Repeats the check until it succeeds.
    async fn repeat(&self, table: &PlacementTable) {
        let mut failed_key = None;
        for attempt in 1..=u32::MAX {
            sleep(exponential_delay(DELAY_MIN, DELAY_MAX, attempt)).await;
            let Err(error) = self.check(table, &mut failed_key).await else { return };
            let problem = format!("lists of {:?} by label stay partial: {error}", self.kind);
            if attempt > QUIET_FAILURES_MAX
                && self.hosted.labels.lock().problem.replace(problem).is_none()
            {
                tracing::warn!(kind = self.kind, %error, "lists by label stay partial");
            }
        }
    }

    /// Checks the kind. While the row that has failed the last check still fails, no other row is read.
    async fn check(
        &self,
        table: &PlacementTable,
        failed_key: &mut Option<String>,
    ) -> Result<(), Error> {
        let Self { runtime, kind, hosted } = self;

        // An owner responds only once it has fenced the earlier ones. From then on, each commit has these labels.
        let claims = table.kinds.get(&**kind).map(|kind| kind.claims.clone()).unwrap_or_default();
        for node in claims.values().map(|claim| claim.node).collect::<BTreeSet<_>>() {
            let shards =
                claims.iter().filter(|(_, claim)| claim.node == node).map(|(number, _)| *number);
            let status = label_status(runtime, node, kind, shards.collect()).await;
            if status.is_none_or(|status| status.versions != hosted.behavior.label_versions()) {
                let reason = format!("the host {} has other labels, or is not ready", node.short());
                return Err(Error::Unavailable(reason));
            }
        }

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
            let mut next = Some(prefix.clone());
            while let Some(from) = next {
                let began = TokioClock.now();
                let page = self.store.range(from, rows::end_of(&prefix), PAGE_ROWS).await?;
                next = page.next_key();
                let checks = stream::iter(page.rows).map(|(key, row)| async move {
                    self.check_row(&key, &row).await.map_err(|error| (key, error))
                });
                let results: Vec<_> = checks.buffered(CORRECTIONS_MAX).collect().await;
                failure = failure.or_else(|| results.into_iter().find_map(Result::err));
                sleep(PAGE_PAUSE.max(TokioClock.now() - began)).await;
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
