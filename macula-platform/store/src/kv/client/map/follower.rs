//! Keeps a live map up to date: reads all entries, and then watches them from that revision on.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::backoff::exponential_delay;
use macula_platform_raft::timer;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::MapClient;
use super::view::{MapView, ReadEntry, SharedView};
use crate::kv::client::error::{Error, WatchError};
use crate::kv::client::watch::{Watch, WatchInternals as _};
use crate::kv::command::{Event, KeyValue, Revision};

/// Delay after the first failed request.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum delay after a failed request.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Delay before a voter is asked again that is behind the last page.
const CATCH_UP_DELAY: Duration = Duration::from_millis(10);

/// Maximum number of reads in a row that are outdated before they are complete.
const READS_MAX: usize = 10;

/// Task that keeps a live map up to date.
pub(super) struct MapFollower<T> {
    pub(super) client: Arc<MapClient>,
    pub(super) view: SharedView<T>,
}

impl<T> Drop for MapFollower<T> {
    fn drop(&mut self) {
        // Only a panic of the decoder, or the end of the runtime, ends the task while the map has users.
        let reason = "the task that updates the live map has ended";
        self.end(Error::NotDone(reason.to_owned()));
    }
}

impl<T> MapFollower<T> {
    /// Notifies the users of the map that it is not updated any more.
    fn end(&self, reason: Error) {
        self.view.send_if_modified(|view| {
            let is_first = view.ended.is_none();
            view.ended.get_or_insert(reason);
            is_first
        });
    }
}

/// Reads all entries as [`read_all`] does, and waits while the cluster has no majority. So programs can start before
/// most voters do.
///
/// # Errors
///
/// [`Error::Forbidden`] and [`Error::Refused`].
pub(super) async fn read_first<T: Serialize + DeserializeOwned + Send + Sync>(
    client: &MapClient,
) -> Result<(MapView<T>, Watch), Error> {
    let mut failures = 0;
    loop {
        match read_all(client).await {
            Err(error) if !is_final(&error) => {
                if failures == 0 {
                    tracing::warn!(prefix = %client.prefix, %error, "waiting for the entries of a live map");
                }
                failures += 1;
                tokio::time::sleep(exponential_delay(RETRY_DELAY, RETRY_DELAY_MAX, failures)).await;
            }
            result => return result,
        }
    }
}

/// Returns true if further requests would fail too.
const fn is_final(error: &Error) -> bool {
    matches!(error, Error::Forbidden(_) | Error::Refused(_))
}

/// Reads all entries. Returns them as they are at one revision, and a watch that continues from there.
///
/// # Errors
///
/// [`Error`].
pub(super) async fn read_all<T: Serialize + DeserializeOwned + Send + Sync>(
    client: &MapClient,
) -> Result<(MapView<T>, Watch), Error> {
    for _ in 0..READS_MAX {
        let mut view = MapView::default();
        let mut apply = |key: &Bytes, revision, item: Option<&KeyValue>| {
            view.apply(read(client, key, revision, item));
        };
        if let Some(watch) = read_once(client, &mut apply).await? {
            view.advance_to(watch.revision());
            return Ok((view, watch));
        }
    }
    Err(Error::NotDone("events are deleted faster than the map can be read".to_owned()))
}

/// Passes all keys to `apply`, and then the events up to the revision of the last page. Returns `None` if all has to be
/// read again.
///
/// The function has no type parameter, so that it is compiled once for all maps.
async fn read_once(
    client: &MapClient,
    apply: &mut (dyn FnMut(&Bytes, Revision, Option<&KeyValue>) + Send),
) -> Result<Option<Watch>, Error> {
    let mut pages = client.kv.prefix(client.prefix_key());
    let mut first = None;
    let mut last = 0;
    while let Some(page) = pages.next().await.transpose() {
        let page = match page {
            // The pages so far are those of the earlier cluster.
            Err(Error::ClusterReplaced { .. }) => return Ok(None),
            page => page?,
        };
        first.get_or_insert(page.revision);
        last = page.revision.max(last);
        page.items.iter().for_each(|(key, item)| apply(key, item.modified, Some(item)));
    }
    let Some(first) = first else { return Ok(None) };

    // Later pages may have changes that earlier ones do not have yet.
    let mut watch = Watch::after_read(&client.kv, client.prefix_key(), first);
    let until = client.kv.until();
    while watch.revision() < last {
        let before = watch.revision();
        let events = match watch.request(false).await {
            Ok(events) => events,
            Err(WatchError::NoAnswer(reason)) => return Err(Error::NotDone(reason)),
            Err(WatchError::Refused(refusal)) => return Err(Error::Refused(refusal)),
            // Events that are needed were deleted meanwhile, so all is read again.
            Err(_) => return Ok(None),
        };
        events.iter().for_each(|event| apply(&event.key, event.revision, event.item.as_ref()));

        if watch.revision() == before {
            if timer::now() >= until {
                return Err(Error::NotDone(format!("the voters have not reached revision {last}")));
            }
            tokio::time::sleep(CATCH_UP_DELAY).await;
        }
    }
    Ok(Some(watch))
}

fn read<T: Serialize + DeserializeOwned>(
    client: &MapClient,
    key: &Bytes,
    revision: Revision,
    item: Option<&KeyValue>,
) -> ReadEntry<T> {
    let read = ReadEntry::new(&client.prefix, key, revision, item);
    if let Some(Err(error)) = &read.record {
        tracing::warn!(
            prefix = %client.prefix, key = %read.key, %error,
            "skipped an entry of a live map: its value is not of the map's type"
        );
    }
    read
}

impl<T: Serialize + DeserializeOwned + Send + Sync> MapFollower<T> {
    /// Updates the map until access to it is denied.
    pub(super) async fn run(self, watch: Watch) {
        let mut watch = Some(watch);
        let mut failures = 0;
        loop {
            // After a failure the request does not wait for an event, so that the map is known to be current again at once.
            let waits = failures == 0;
            match self.update(&mut watch, waits).await {
                Ok(()) => failures = 0,
                Err(error) if is_final(&error) => return self.end(error),
                Err(error) => {
                    if failures == 0 {
                        self.on_lost_contact(&error);
                    }
                    failures += 1;
                    tokio::time::sleep(exponential_delay(RETRY_DELAY, RETRY_DELAY_MAX, failures))
                        .await;
                }
            }
        }
    }

    /// Applies the next events, or reads all entries if there is no watch. `waits` is whether to wait for an event.
    async fn update(&self, watch: &mut Option<Watch>, waits: bool) -> Result<(), Error> {
        let Some(events) = watch else {
            let (mut read, next) = read_all(&self.client).await?;
            *watch = Some(next);
            self.view.send_modify(|view| {
                read.reads = view.reads + 1;
                *view = read;
            });
            return Ok(());
        };

        match events.request(waits).await {
            Ok(found) => self.apply(&found, events.revision()),
            Err(WatchError::NoAnswer(reason)) => {
                return Err(events.denial().map_or(Error::NotDone(reason), Error::Forbidden));
            }
            Err(WatchError::Refused(refusal)) => return Err(Error::Refused(refusal)),
            Err(gap) => {
                tracing::debug!(prefix = %self.client.prefix, %gap, "reading a live map again");
                *watch = None;
            }
        }
        Ok(())
    }

    /// Applies events. Users see those of one revision together.
    fn apply(&self, events: &[Event], upto: Revision) {
        let decode =
            |event: &Event| read(&self.client, &event.key, event.revision, event.item.as_ref());
        let changes: Vec<_> = events.iter().map(decode).collect();

        self.view.send_if_modified(|view| {
            let mut is_change = false;
            for change in changes {
                is_change |= view.apply(change);
            }
            view.advance_to(upto);
            view.is_current = true;
            is_change
        });
    }

    fn on_lost_contact(&self, error: &Error) {
        tracing::warn!(
            prefix = %self.client.prefix, %error,
            "a live map may be outdated until the key-value store responds again"
        );
        self.view.send_if_modified(|view| {
            view.is_current = false;
            // No entry has changed, so the users are not woken.
            false
        });
    }
}
