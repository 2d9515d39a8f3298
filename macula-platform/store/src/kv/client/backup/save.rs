//! Reads all keys as they are at one revision, while clients write.
//!
//! Pages are read at different revisions. A watch runs from the revision of the first page to that of the last one, or
//! further. The last event of a key replaces what a page had, and a key without an event has not changed. So the result
//! is the state at the watch's revision. The watch catches up after each page, so that it stays within the history.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use macula_platform_raft::timer;

use super::file::{Backup, KeyGroup};
use crate::kv::client::Kv;
use crate::kv::client::error::{Error, WatchError};
use crate::kv::client::watch::{Watch, WatchInternals as _};
use crate::kv::command::{Event, KeyValue, LeaseId, Revision};
use crate::kv::limits::{LEASE_TTL_MS, PAGE_LEN_MAX, PAGE_MAX, RESTORING};
use crate::kv::reserved_keys::is_data;
use crate::kv::validate::size;
use crate::kv::wire::{Consistency, LeaseQuery};

/// Delay before a voter is asked again that is behind the last page.
const CATCH_UP_DELAY: Duration = Duration::from_millis(10);

type KeysAtRevision = BTreeMap<Bytes, KeyValue>;

pub(in crate::kv::client) fn save(kv: &Kv) -> BoxFuture<'_, Result<Backup, Error>> {
    // Boxed, so that programs do not compile it again.
    Box::pin(async move {
        let (revision, mut keys) = read_all(kv).await?;
        if keys.contains_key(RESTORING.as_bytes()) {
            return Err(Error::Restoring);
        }
        keys.retain(|key, _| is_data(key));

        let ttls = lease_ttls(kv, &keys).await?;
        let saved_at = TokioClock.since_epoch();
        let encode = move || Backup::encode(revision, saved_at, group_by_lease(keys, &ttls));
        macula_core::threads::spawn_blocking(encode).await.map_err(Error::encode)?
    })
}

async fn read_all(kv: &Kv) -> Result<(Revision, KeysAtRevision), Error> {
    let mut watch = kv.watch(Bytes::new(), None).await?;
    let mut pages = kv.prefix(Bytes::new());
    let mut keys = KeysAtRevision::new();
    while let Some(page) = pages.next().await? {
        keys.extend(page.items);
        catch_up(kv, &mut watch, page.revision, &mut keys).await?;
    }
    Ok((watch.revision(), keys))
}

/// Applies all events up to a revision, and maybe later ones.
async fn catch_up(
    kv: &Kv,
    watch: &mut Watch,
    revision: Revision,
    keys: &mut KeysAtRevision,
) -> Result<(), Error> {
    let mut until = kv.until();
    while watch.revision() < revision {
        let before = watch.revision();
        for Event { key, item, .. } in watch.request(false).await.map_err(read_error)? {
            match item {
                Some(item) => drop(keys.insert(key, item)),
                None => drop(keys.remove(&key)),
            }
        }

        // The time limit applies only while the watch makes no progress.
        if watch.revision() > before {
            until = kv.until();
        } else if timer::now() < until {
            tokio::time::sleep(CATCH_UP_DELAY).await;
        } else {
            return Err(Error::NotDone(format!("the voters have not reached revision {revision}")));
        }
    }
    Ok(())
}

fn read_error(error: WatchError) -> Error {
    match error {
        WatchError::NoAnswer(reason) => Error::NotDone(reason),
        WatchError::Refused(rejection) => Error::Refused(rejection),
        WatchError::ClusterReplaced { used, found, .. } => {
            Error::ClusterReplaced { used, found, may_be_done: false }
        }
        WatchError::Gap { .. } | WatchError::Ahead { .. } => Error::NotDone(
            "the store has changed faster than the backup could follow; try again".to_owned(),
        ),
    }
}

/// Returns the TTLs of the keys' leases in milliseconds, unless they have ended meanwhile.
async fn lease_ttls(kv: &Kv, keys: &KeysAtRevision) -> Result<BTreeMap<LeaseId, u64>, Error> {
    let mut ttls = BTreeMap::new();
    let level = Consistency::Linearizable;
    let mut next = keys.values().filter_map(|item| item.lease).min();
    while let Some(from) = next {
        let query = LeaseQuery { from, max: size(PAGE_MAX), with_keys: false, level };
        let (leases, has_more) = kv.listed_leases(query).await?;
        next = match leases.last() {
            Some(last) if has_more => Some(last.id.saturating_add(1)),
            _ => None,
        };
        ttls.extend(leases.iter().map(|lease| (lease.id, lease.ttl_ms)));
    }
    Ok(ttls)
}

/// Groups keys by their leases. These groups come last, so that their TTLs begin as late as possible in a restore.
fn group_by_lease(keys: KeysAtRevision, ttls: &BTreeMap<LeaseId, u64>) -> Vec<KeyGroup> {
    let mut groups = Vec::new();
    let mut leased = BTreeMap::<LeaseId, KeyGroup>::new();
    let mut group = KeyGroup::default();
    let mut len = 0;
    for (key, KeyValue { value, lease, .. }) in keys {
        if let Some(lease) = lease {
            // A lease that has ended since the revision ends as soon as possible after a restore.
            let ttl_ms = Some(*ttls.get(&lease).unwrap_or(LEASE_TTL_MS.start()));
            let new = || KeyGroup { ttl_ms, items: Vec::new() };
            leased.entry(lease).or_insert_with(new).items.push((key, value));
            continue;
        }

        len += key.len() + value.len();
        group.items.push((key, value));
        if len >= PAGE_LEN_MAX || group.items.len() >= PAGE_MAX {
            groups.push(std::mem::take(&mut group));
            len = 0;
        }
    }

    if !group.items.is_empty() {
        groups.push(group);
    }
    groups.extend(leased.into_values());
    groups
}

#[cfg(test)]
mod tests {
    use macula_platform_raft::types::MemberId;
    use macula_platform_storage::harness::node;

    use super::{Error, WatchError, read_error};

    #[test]
    fn backup_error_names_both_clusters_after_replacement() {
        let [used, found] = [1, 2].map(|number| MemberId::new(node(number), 1));
        let error = read_error(WatchError::ClusterReplaced { after: 7, used, found });
        assert_eq!(error, Error::ClusterReplaced { used, found, may_be_done: false });
    }
}
