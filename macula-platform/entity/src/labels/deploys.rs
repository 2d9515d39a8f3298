//! Labels that stay complete while shards move.
//!
//! The placement names the [`CompleteLabels`] of a kind. These rules keep the key true:
//!
//! - A check records its labels only if no shard has moved since it began.
//! - After it has got a shard, and before its first commit, a host withdraws each label that its program has changed. The table that
//!   names the new owner also has each earlier record.
//! - An outdated host withdraws nothing. So the key does not count beside such a host, and the other hosts delete it.
//! - A repair of a state without a host deletes the key, and the key does not count for another store.
//!
//! Functions cannot be compared. So a label has changed if its version has, which is that of the program unless the kind declares
//! one. A declared version can be wrong. So a host also compares a sample of the states, and the check still follows each move.
//! Both withdraw a label at its first wrong row, and warn.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::kind::KindRuntime;
use crate::label_value::{StateLabels, name_of};
use crate::placement::complete_labels::withdraw;
use crate::placement::table::{CompleteLabels, PlacementTable};
use crate::rows;
use crate::rows::record::EntityRecord;
use crate::runtime::EntityRuntime;
use crate::store::EntityStore;
use crate::store::scan::RowScan;
use crate::turn::labels_of;

/// Number of the entities with each label that join the sample, because few states may have that label.
const SAMPLED_PER_LABEL: usize = 8;

/// Stored record, with the labels that this program derives from its state.
pub(super) struct LabelledRecord {
    pub(super) address: EntityAddress,
    pub(super) record: EntityRecord,
    pub(super) derived: StateLabels,
}

impl LabelledRecord {
    pub(super) fn decode(
        hosted: &KindRuntime,
        kind: &str,
        key: &str,
        row: &[u8],
    ) -> Result<Self, Error> {
        let address = EntityAddress::new(kind, key.splitn(3, '/').nth(2).unwrap_or_default())?;
        let record = EntityRecord::decode(&address, Some(row))?;
        hosted.admit_state(&address, record.state.as_ref())?;
        let derived = labels_of(&*hosted.behavior, &address, record.state.clone())?;
        Ok(Self { address, record, derived })
    }

    /// Returns the names of the labels that the record has wrong.
    pub(super) fn changed_names(&self) -> BTreeSet<String> {
        let changed = self.record.changed_labels(&self.derived);
        changed.iter().map(|label| name_of(label).to_owned()).collect()
    }
}

/// Withdraws the labels that this program has changed, in the kinds of some fences. A host calls this before it takes them.
pub(crate) async fn withdraw_changed_labels(
    runtime: &EntityRuntime,
    store: &dyn EntityStore,
    fences: &[String],
) -> Result<(), EntityStoreError> {
    let kinds: BTreeSet<_> = fences.iter().filter_map(|fence| fence.split('/').next()).collect();
    for kind in kinds {
        let result = Box::pin(withdraw_changed_in(runtime, store, kind)).await;
        result.map_err(|error| EntityStoreError::Failed(error.to_string()))?;
    }
    Ok(())
}

/// Withdraws the labels of one kind that this program has changed.
pub(crate) async fn withdraw_changed_in(
    runtime: &EntityRuntime,
    store: &dyn EntityStore,
    kind: &str,
) -> Result<(), Error> {
    let table = runtime.0.directory.view()?;
    let hosted = runtime.0.kinds.read().get(kind).cloned();
    let (Some(hosted), Some(complete)) = (hosted, table.labels.get(kind)) else { return Ok(()) };

    let changed = compare(store, kind, &hosted, complete).await?;
    if changed.is_empty() {
        return Ok(());
    }

    let versions = hosted.behavior.label_versions();
    for name in withdraw(&runtime.0.parts.kv, kind, &|name| changed.contains(name)).await? {
        if versions.get(&name) == complete.versions.get(&name) {
            warn_of_stale_version(kind, &name);
        }
    }
    Ok(())
}

/// Warns of a label that was known to be complete in this program's version of it, and has rows that the program does not derive.
pub(super) fn warn_of_stale_version(kind: &str, label: &str) {
    tracing::warn!(
        kind,
        label,
        "label does not match its stored rows, so searches may have missed entities, and are partial until the next check: \
         change `label_version` and `entities.version`, if you set them, whenever you change the label's function"
    );
}

/// Returns true if an earlier check of a label still holds.
pub(super) async fn is_label_unchanged(
    runtime: &EntityRuntime,
    store: &dyn EntityStore,
    table: &PlacementTable,
    kind: &str,
    label: &str,
) -> Result<bool, Error> {
    let Some(complete) = table.labels.get(kind) else { return Ok(false) };
    let hosts = table.kinds.get(kind);
    let holds = complete.versions.contains_key(label)
        && table.marker.as_ref().is_some_and(|(_, chosen)| *chosen == complete.store)
        && hosts.is_none_or(|hosts| hosts.outdated.is_empty());
    if !holds {
        return Ok(false);
    }

    // A host that works has withdrawn its changes. The host on this node may have just started.
    let hosted = runtime.0.kinds.read().get(kind).cloned();
    match hosted {
        Some(hosted) => Ok(!compare(store, kind, &hosted, complete).await?.contains(label)),
        None => Ok(hosts.is_some_and(|hosts| hosts.staying().next().is_some())),
    }
}

/// Returns the names of the complete labels that this program has changed. Reads the store once for each revision of them.
async fn compare(
    store: &dyn EntityStore,
    kind: &str,
    hosted: &KindRuntime,
    complete: &CompleteLabels,
) -> Result<BTreeSet<String>, Error> {
    {
        let progress = hosted.labels.lock();
        if progress.compared == complete.modified {
            return Ok(progress.changed.clone());
        }
    }

    let mut same = hosted.behavior.label_versions();
    same.retain(|name, version| complete.versions.get(name) == Some(&*version));
    let mut same: BTreeSet<String> = same.into_keys().collect();
    let sample = read_sample(store, kind, &same).await?;
    for (key, row) in sample {
        match LabelledRecord::decode(hosted, kind, &key, &row) {
            Ok(found) => same = &same - &found.changed_names(),
            Err(_) => same.clear(),
        }
    }

    let mut progress = hosted.labels.lock();
    progress.compared = complete.modified;
    progress.changed =
        complete.versions.keys().filter(|name| !same.contains(*name)).cloned().collect();
    Ok(progress.changed.clone())
}

/// Returns the keys and rows of the first records of a kind, and of some records with each of these labels.
async fn read_sample(
    store: &dyn EntityStore,
    kind: &str,
    names: &BTreeSet<String>,
) -> Result<Vec<(String, Bytes)>, Error> {
    if names.is_empty() {
        return Ok(Vec::new());
    }

    let states = rows::states(kind);
    let mut page = RowScan::of_prefix(store, &states).available().first_page().await?;
    if !page.has_more {
        return Ok(page.rows);
    }

    for name in names {
        let prefix = format!("{}{name}/", rows::labels(kind));
        let scan = RowScan::of_prefix(store, &prefix).page_rows(SAMPLED_PER_LABEL).available();
        let labelled = scan.first_page().await?;
        for (label, _) in labelled.rows {
            let Some((_, id)) = label.split_once('\t') else { continue };
            let key = format!("{states}{id}");
            let row = store.get(key.clone()).await?;
            page.rows.extend(row.map(|row| (key, row)));
        }
    }
    Ok(page.rows)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::read_sample;
    use crate::harness::MemoryStore;
    use crate::limits::PAGE_ROWS;

    #[tokio::test(start_paused = true)]
    async fn sample_has_the_labelled_records_behind_its_first_page() {
        let store = MemoryStore::default();
        let first_page = (0..PAGE_ROWS).map(|id| format!("state/cart/{id}"));
        let others = [
            "state/cart/rare",
            "state/cart/unlabelled",
            "label/cart/open/damaged",
            "label/cart/open/tyes\tdeleted",
            "label/cart/open/tyes\trare",
        ];
        let keys = first_page.chain(others.map(str::to_owned));
        store.rows.lock().extend(keys.map(|key| (key, Bytes::new())));

        let sample = read_sample(&store, "cart", &["open".to_owned()].into()).await.unwrap();
        assert_eq!(sample[PAGE_ROWS..], [("state/cart/rare".to_owned(), Bytes::new())]);
    }
}
