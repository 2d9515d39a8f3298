//! Maps that stay up to date.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use imbl::OrdMap;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::client::MapClient;
use super::entry::{Entry, MapOrigin};
use super::follower::{MapFollower, read_first};
use super::view::{MapView, SharedView, StoredValue};
use crate::kv::client::error::Error;

/// Entries of a [`Map`](crate::kv::Map) in memory, kept up to date.
///
/// [`Map::live`](crate::kv::Map::live) reads all entries and then watches them from that revision on, so no change is
/// missed. A task in the background applies the changes. After deleted events, a loss of connection or the
/// replacement of the cluster, the task reads all entries again if necessary.
///
/// Changes of one transaction appear together. An entry that is [saved](Entry::save) or [removed](Entry::remove)
/// through this map shows its change at once.
///
#[cfg_attr(not(doctest), doc = include_str!("../../../../doc/live_map.md"))]
#[derive(derive_more::Debug)]
#[debug("LiveMap {{ prefix: {:?}, len: {:?}, .. }}", self.origin.client.prefix, self.len())]
#[doc(alias("cache", "informer"))]
pub struct LiveMap<T> {
    origin: MapOrigin<T>,
    changes: watch::Receiver<MapView<T>>,
    /// Task that updates the map. It is aborted when the last clone is dropped.
    task: Arc<JoinSet<()>>,
}

impl<T> Clone for LiveMap<T> {
    fn clone(&self) -> Self {
        Self {
            origin: self.origin.clone(),
            changes: self.changes.clone(),
            task: Arc::clone(&self.task),
        }
    }
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> LiveMap<T> {
    /// Reads all entries, and starts the task that updates them.
    pub(super) async fn read(client: &MapClient) -> Result<Self, Error> {
        let client = Arc::new(client.for_new_user());
        let (view, events) = read_first(&client).await?;
        let view: SharedView<T> = Arc::new(watch::Sender::new(view));
        let changes = view.subscribe();
        let follower = MapFollower { client: Arc::clone(&client), view: Arc::clone(&view) };
        let task = Arc::new(spawn(Box::pin(follower.run(events))));
        Ok(Self { origin: MapOrigin { client, view: Some(view) }, changes, task })
    }
}

/// Starts a task. Has no type parameter, so that programs do not compile it for each type of value.
fn spawn(task: BoxFuture<'static, ()>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(task);
    tasks
}

impl<T> LiveMap<T> {
    /// Returns all entries as they are now, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = Entry<T>> + use<T> {
        let origin = self.origin.clone();
        let records = self.records().into_iter();
        records.map(move |(key, record)| Entry::new(key, record, origin.clone()))
    }

    /// Returns an entry as it is now.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<Entry<T>> {
        let view = self.changes.borrow();
        let (key, record) = view.records.get_key_value(key)?;
        Some(self.entry(key, record))
    }

    /// Returns whether an entry exists.
    #[must_use]
    pub fn contains_key(&self, key: &str) -> bool {
        self.changes.borrow().records.contains_key(key)
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.changes.borrow().records.len()
    }

    /// Returns whether there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the keys whose values are not of the map's type. The map has no entries for them.
    #[must_use]
    pub fn invalid(&self) -> Vec<String> {
        self.changes.borrow().invalid.iter().map(ToString::to_string).collect()
    }

    /// Returns false while no voter responds. The map may then be outdated.
    #[must_use]
    pub fn is_current(&self) -> bool {
        let view = self.changes.borrow();
        view.is_current && view.ended.is_none()
    }

    /// Waits until an entry has changed since the last call, or since the map was read. Several changes may be
    /// reported as one.
    ///
    /// # Errors
    ///
    /// [`Error`] if the access rules do not allow this node to read the map any more. The map is not updated from then
    /// on. While no voter responds, the method waits.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no change is lost.
    pub async fn changed(&mut self) -> Result<(), Error> {
        self.check()?;
        // The map has a sender itself, so this does not fail.
        drop(self.changes.changed().await);
        self.check()
    }

    /// Returns a stream with a clone of the map now, and after each change. The stream ends after an error of
    /// [`changed`](Self::changed).
    pub fn into_stream(mut self) -> BoxStream<'static, Result<Self, Error>>
    where
        T: Send + Sync + 'static,
    {
        self.changes.mark_changed();
        let next = |mut map: Self| async move {
            map.changed().await?;
            Ok(Some((map.clone(), map)))
        };
        Box::pin(stream::try_unfold(self, next).fuse())
    }

    /// Waits until a condition holds.
    ///
    /// ```no_run
    /// # async fn example(kv: macula_platform_store::kv::Kv) -> Result<(), macula_platform_store::kv::Error> {
    /// let mut ready = kv.map::<bool>("rollout/ready/").live().await?;
    /// ready.wait_for(|ready| ready.iter().filter(|node| **node).count() >= 3).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`changed`](Self::changed).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the method can be called again.
    pub async fn wait_for(
        &mut self,
        mut is_reached: impl FnMut(&Self) -> bool,
    ) -> Result<(), Error> {
        while !is_reached(self) {
            self.changed().await?;
        }
        Ok(())
    }

    fn check(&self) -> Result<(), Error> {
        self.changes.borrow().ended.clone().map_or(Ok(()), Err)
    }

    /// Returns the values as they are now. The copy is cheap.
    pub(super) fn records(&self) -> OrdMap<Arc<str>, StoredValue<T>> {
        self.changes.borrow().records.clone()
    }

    pub(super) fn entry(&self, key: &Arc<str>, record: &StoredValue<T>) -> Entry<T> {
        Entry::new(Arc::clone(key), record.clone(), self.origin.clone())
    }
}
