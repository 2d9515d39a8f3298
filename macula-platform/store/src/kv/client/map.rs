//! Typed maps: the keys with a prefix, with values of one type.
//!
//! [`Map`] reads and writes single entries. An [`Entry`] is used like its value. An entry is saved only if no other client
//! has changed it. [`LiveMap`] has all entries in memory and stays up to date.
//!
//! ```text
//! Map -> client -> Kv
//!  |
//!  v
//! LiveMap <- view <- follower <- pages, then a watch from their revision on
//! ```
//!
//! The pages of a large map are read at several revisions. The follower watches from the first of them on, and shows
//! the map once it has all events up to the last one. So each view is the map as it was at one revision.

mod client;
mod entries;
mod entry;
mod follower;
mod for_each;
mod handling;
mod live;
mod view;

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use macula_platform_raft::timer;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Kv;
use super::error::Error;
use super::value::encode_value;
use crate::kv::command::{Compare, Revision, TxnOp};
use client::MapClient;
use entry::MapOrigin;
use handling::{HandlerError, HandlingOptions};
use view::ReadEntry;

pub use entries::Entries;
pub use entry::Entry;
pub use for_each::ForEachLive;
pub use live::LiveMap;

/// Keys of the key-value store with a common prefix, whose values have one type.
///
/// Keys are given without the prefix, which usually ends with a slash. Values are stored as MessagePack with the names
/// of their fields, so that fields with `#[serde(default)]` can be added later. Clones are cheap.
///
#[cfg_attr(not(doctest), doc = include_str!("../../../doc/map.md"))]
#[derive(derive_more::Debug)]
#[debug("Map {{ prefix: {:?}, .. }}", self.client.prefix)]
pub struct Map<T> {
    client: Arc<MapClient>,
    of: PhantomData<fn() -> T>,
}

impl<T> Clone for Map<T> {
    fn clone(&self) -> Self {
        Self { client: Arc::clone(&self.client), of: PhantomData }
    }
}

impl<T> Map<T> {
    fn new(client: MapClient) -> Self {
        Self { client: Arc::new(client), of: PhantomData }
    }

    pub(super) fn with_prefix(kv: Kv, prefix: String) -> Self {
        Self::new(MapClient::new(kv, prefix.into()))
    }

    /// Returns the prefix of the keys.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.client.prefix
    }

    /// Returns the same map, whose writes are made only while a key exists that was created at this revision.
    pub(crate) fn guarded_by(&self, key: Bytes, created: Revision) -> Self {
        Self::new(self.client.guarded(key, created))
    }
}

impl<T: Serialize + DeserializeOwned> Map<T> {
    /// Returns an entry, or `None` if the key does not exist. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn get(&self, key: &str) -> Result<Option<Entry<T>>, Error> {
        let stored = self.client.key(key);
        let Some(item) = self.client.kv.get(stored.clone()).await? else { return Ok(None) };
        let read = ReadEntry::new(&self.client.prefix, &stored, item.modified, Some(&item));
        let origin = MapOrigin { client: Arc::clone(&self.client), view: None };
        Ok(read.record.transpose()?.map(|record| Entry::new(read.key, record, origin)))
    }

    /// Sets the value of a key, whether the key exists or not. Returns the revision of the change.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn insert(&self, key: &str, value: &T) -> Result<Revision, Error> {
        let key = self.client.key(key);
        let value = encode_value(value, None)?;
        Ok(self.client.change(TxnOp::Put { key, value, lease: None }).await?.revision)
    }

    /// Adds an entry unless its key exists. Returns whether it was added.
    ///
    /// A request that may arrive twice can safely create an entry, and would overwrite later changes with
    /// [`insert`](Self::insert).
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn create(&self, key: &str, value: &T) -> Result<bool, Error> {
        let key = self.client.key(key);
        let value = encode_value(value, None)?;
        let put = TxnOp::Put { key, value, lease: None };
        Ok(self.client.change_if(Some(Compare::Absent), put).await?.is_some())
    }

    /// Reads an entry, changes it, and saves it. Starts again if another client has changed the entry meanwhile, so
    /// `change` may be called several times. Returns the saved entry, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// [`Error`]. [`Error::NotDone`] also if others change the entry all the time.
    pub async fn update(
        &self,
        key: &str,
        mut change: impl FnMut(&mut T),
    ) -> Result<Option<Entry<T>>, Error>
    where
        T: Clone,
    {
        let until = self.client.kv.until();
        while let Some(mut entry) = self.get(key).await? {
            change(&mut entry);
            if entry.save().await? {
                return Ok(Some(entry));
            }
            if timer::now() >= until {
                let reason = "other clients changed the entry between each read and write";
                return Err(Error::NotDone(reason.to_owned()));
            }
        }
        Ok(None)
    }

    /// Deletes an entry. Returns whether it existed.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn remove(&self, key: &str) -> Result<bool, Error> {
        let done = self.client.change(TxnOp::Delete(self.client.key(key))).await?;
        Ok(done.found.first().is_some_and(Option::is_some))
    }

    /// Returns all entries, which are read page by page. Sends nothing before the first call.
    #[must_use]
    pub fn entries(&self) -> Entries<T> {
        Entries::new(&self.client)
    }
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Map<T> {
    /// Reads all entries into memory, and keeps them up to date from then on.
    ///
    /// The future waits while the cluster has no majority, so a program can start before most voters do.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn live(&self) -> Result<LiveMap<T>, Error> {
        LiveMap::read(&self.client).await
    }

    /// Handles each entry that matches, now and later, with at most `concurrency` handlers at a time.
    ///
    /// An entry is handled by one handler at a time: after each change, if it matches then. Entries with the
    /// oldest changes come first.
    ///
    /// An error or a panic of a handler affects no other entry. The entry is handled again after a delay that grows from
    /// 0.1 to 30 seconds, unless it matches no more. After five panics the entry is given up until its next change, and
    /// the log shows an error. The methods of [`ForEachLive`] change the delay and the limit.
    ///
    /// A drain of the node waits for the running handlers, and no further one begins unless the drain is cancelled. All
    /// handlers run in the task of the caller, so pass work that blocks to a pool.
    ///
    /// Handlers on other nodes see the same entries. Let `matches` select those of one node, or let each handler
    /// [save](Entry::save) a claim first.
    ///
    /// ```no_run
    /// # use macula_platform_store::kv::{Error, Kv};
    /// # #[derive(Clone, serde::Serialize, serde::Deserialize)]
    /// # struct Download { url: String, size: Option<u64> }
    /// # async fn size_of(url: &str) -> Result<u64, std::io::Error> { Ok(url.len() as u64) }
    /// # async fn example(kv: Kv) -> Result<(), Error> {
    /// let downloads = kv.map::<Download>("downloads/");
    /// downloads
    ///     .for_each_live(|download| download.size.is_none(), 8, async |mut download| {
    ///         download.size = Some(size_of(&download.url).await?);
    ///         download.save().await?;
    ///         Ok(())
    ///     })
    ///     .await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error`] if the entries cannot be read at first, and later only if the access rules do not allow it any more.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, all handlers are dropped.
    pub fn for_each_live<Handled>(
        &self,
        matches: impl Fn(&T) -> bool,
        concurrency: usize,
        handle: impl Fn(Entry<T>) -> Handled,
    ) -> ForEachLive<T, impl Future<Output = Result<(), Error>>>
    where
        Handled: Future<Output = Result<(), HandlerError>>,
    {
        let options = Arc::new(Mutex::new(HandlingOptions::default()));
        let shared = Arc::clone(&options);
        let future = Box::pin(async move {
            let options = std::mem::take(&mut *shared.lock());
            handling::for_each(&self.client, options, matches, concurrency, handle).await
        });
        ForEachLive { options, future }
    }
}
