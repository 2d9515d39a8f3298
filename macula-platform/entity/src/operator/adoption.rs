//! Operations on a store that several clusters can reach: its diagnosis, and its handover to this cluster.

use std::time::Duration;

use super::copy::{switch, while_paused};
use crate::error::Error;
use crate::placement::directory;
use crate::runtime::EntityRuntime;
use crate::store::ownership::{OwningCluster, check_earlier_use, check_owner};
use crate::store::selection::NEXT_SUFFIX;
use crate::store::{EntityStore, SharedEntityStore, StoreFinding};
use crate::wire::StoreMarker;

/// Time in which a host of the other cluster checks its store, and stops answering from memory.
const NOTICE_TIME: Duration = Duration::from_secs(10);

/// Time limit for reading the marks of the cluster in a diagnosis.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes this cluster the owner of its database, and fences all others. Returns the name of the cluster's store, which
/// stays the same if the cluster has chosen another one.
///
/// # Errors
///
/// [`Error::Conflict`] with the current owner, unless the adoption is forced. After [`Error::Unknown`], repeat the call.
pub async fn adopt_store(
    runtime: &EntityRuntime,
    name: &str,
    is_forced: bool,
) -> Result<String, Error> {
    let kv = runtime.0.parts.kv.for_new_user();
    let store = runtime.0.parts.stores.find(name)?;
    let shared = store
        .shared()
        .ok_or_else(|| Error::Invalid(format!("no other cluster can reach the store {name:?}")))?;
    // The entities may have moved on, and the adoption would then make the cluster return to old rows.
    if runtime.0.parts.stores.next_of(name).is_some() {
        return Err(Error::Conflict(
            "this node has two databases: name the one to adopt in entities.postgres_url_file, and remove \
             entities.postgres_next_url_file"
                .to_owned(),
        ));
    }
    store.id().await?;

    let local = OwningCluster::local(&kv).await?;
    let (table, _) = directory::read(&kv).await?;
    table.check_hosts("the adoption")?;
    let marker = table.marker;
    if !is_forced {
        let owner = match OwningCluster::read(&*store).await? {
            Some(owner) if owner.id == local.id => "belongs to this cluster already".to_owned(),
            Some(owner) => format!("belongs to the cluster {}", owner.id),
            None => "names no cluster, so stop all hosts that use it first".to_owned(),
        };
        return Err(Error::Conflict(format!(
            "the database {owner}. Nothing was changed: force the adoption (--force) to stop the entities of each other \
             cluster that uses it"
        )));
    }

    let chosen = marker.as_ref().map(|(_, revision)| *revision);
    let current = marker.map_or_else(|| name.to_owned(), |(marker, _)| marker.name);
    while_paused(&kv, chosen, async |began| {
        let adopted = async {
            // The new id also keeps hosts from starting whose release knows no owner of a database.
            shared.renew().await?;
            local.seize(&*store).await?;
            tokio::time::sleep(NOTICE_TIME).await;
            let marker = StoreMarker { name: name.to_owned(), id: shared.renew().await? };
            if current == name { switch(&kv, began, &marker).await } else { Ok(()) }
        };
        adopted.await.map_err(|error| {
            Error::Unknown(format!("the adoption has failed, so repeat it: {error}"))
        })
    })
    .await?;
    Ok(current)
}

/// Returns the problems of a store, and changes nothing.
///
/// # Errors
///
/// [`Error::Conflict`] if this node lacks the store.
pub async fn diagnose_store(
    runtime: &EntityRuntime,
    name: &str,
) -> Result<Vec<StoreFinding>, Error> {
    let stores = &runtime.0.parts.stores;
    let store = stores.find(name)?;
    let Some(next) = stores.next_of(name) else {
        return Ok(diagnose_used(runtime, name, &*store).await);
    };

    if has_entities(runtime, name, &*next).await {
        let mut findings = diagnose_used(runtime, name, &*next).await;
        findings.push(StoreFinding::new(
            false,
            "the entities are in the database of `entities.postgres_next_url_file`",
            "name that file in `entities.postgres_url_file` on all nodes, and remove the other key",
        ));
        return Ok(findings);
    }

    let mut findings = diagnose_used(runtime, name, &*store).await;
    if let Some(next) = next.shared() {
        for mut finding in next.diagnose().await {
            finding.found = format!("in the database `{name}{NEXT_SUFFIX}`: {}", finding.found);
            findings.push(finding);
        }
    }
    Ok(findings)
}

/// Returns true if the marker of the cluster is known to name this store.
async fn has_entities(runtime: &EntityRuntime, name: &str, store: &dyn EntityStore) -> bool {
    let Ok(Some(marker)) = marker_with_name(runtime, name).await else { return false };
    let Some(shared) = store.shared() else { return false };
    // Asking for the id would create the tables.
    shared.exists().await == Ok(true) && store.id().await == Ok(marker.id)
}

async fn marker_with_name(
    runtime: &EntityRuntime,
    name: &str,
) -> Result<Option<StoreMarker>, Error> {
    let kv = runtime.0.parts.kv.for_new_user().timeout(DIAGNOSIS_TIMEOUT);
    let marker = directory::read(&kv).await?.0.marker;
    Ok(marker.map(|(marker, _)| marker).filter(|marker| marker.name == name))
}

/// Returns the problems of a store in which the cluster should find its entities.
async fn diagnose_used(
    runtime: &EntityRuntime,
    name: &str,
    store: &dyn EntityStore,
) -> Vec<StoreFinding> {
    let Some(shared) = store.shared() else { return Vec::new() };
    let mut findings = shared.diagnose().await;
    if findings.iter().any(|finding| finding.is_error) {
        return findings;
    }

    match diagnose_owner(runtime, name, store, shared).await {
        Ok(()) => {}
        Err(Error::Conflict(found)) => {
            findings.push(StoreFinding::new(true, &found, "see `macula entity adopt --help`"));
        }
        Err(error) => {
            let found = format!("the cluster of the database is unknown: {error}");
            findings.push(StoreFinding::new(false, &found, "try again"));
        }
    }
    findings
}

async fn diagnose_owner(
    runtime: &EntityRuntime,
    name: &str,
    store: &dyn EntityStore,
    shared: &dyn SharedEntityStore,
) -> Result<(), Error> {
    let kv = runtime.0.parts.kv.for_new_user().timeout(DIAGNOSIS_TIMEOUT);
    let marker = marker_with_name(runtime, name).await?;

    let mut id = None;
    if shared.exists().await? {
        if marker.is_none() {
            check_earlier_use(store).await?;
        }
        check_owner(store, &kv).await?;
        id = Some(store.id().await?);
    }

    if marker.is_some_and(|marker| Some(marker.id) != id) {
        let reason = "the entities of this cluster are in another database: correct the URL";
        return Err(Error::Conflict(reason.to_owned()));
    }
    Ok(())
}
