//! Entries of a map, read page by page.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::MapClient;
use super::entry::{Entry, MapOrigin};
use super::view::ReadEntry;
use crate::kv::client::Pages;
use crate::kv::client::error::Error;
use crate::kv::command::KeyValue;

/// Entries of a [`Map`](crate::kv::Map), in the order of their keys.
///
/// The entries are read in pages. Each page is a separate linearizable read, so entries of different pages may be of
/// different revisions.
///
/// ```no_run
/// # use macula_platform_store::kv::{Error, Kv};
/// # async fn example(kv: Kv) -> Result<(), Error> {
/// let mut limits = kv.map::<u32>("config/limits/").entries();
/// while let Some(limit) = limits.next().await? {
///     println!("{} is {}", limit.key(), *limit);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug)]
#[debug("Entries {{ pages: {:?}, .. }}", self.pages)]
pub struct Entries<T> {
    origin: MapOrigin<T>,
    pages: Pages,
    ready: VecDeque<(Bytes, KeyValue)>,
}

impl<T: Serialize + DeserializeOwned> Entries<T> {
    pub(super) fn new(client: &Arc<MapClient>) -> Self {
        let pages = client.kv.prefix(client.prefix_key());
        let origin = MapOrigin { client: Arc::clone(client), view: None };
        Self { origin, pages, ready: VecDeque::new() }
    }

    /// Returns the next entry, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if a value is not of the map's type; the next call continues after it. After any other
    /// [`Error`], the next call requests the same page again.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no entry is lost.
    pub async fn next(&mut self) -> Result<Option<Entry<T>>, Error> {
        loop {
            if let Some((key, item)) = self.ready.pop_front() {
                let prefix = &self.origin.client.prefix;
                let read = ReadEntry::new(prefix, &key, item.modified, Some(&item));
                let record = read.record.transpose()?;
                return Ok(record.map(|record| Entry::new(read.key, record, self.origin.clone())));
            }
            let Some(page) = self.pages.next().await? else { return Ok(None) };
            self.ready = page.items.into();
        }
    }

    /// Returns a stream of what [`next`](Self::next) returns. It ends after the first error.
    pub fn into_stream(self) -> BoxStream<'static, Result<Entry<T>, Error>>
    where
        T: Send + Sync + 'static,
    {
        Box::pin(
            stream::try_unfold(self, |mut entries| async {
                Ok(entries.next().await?.map(|entry| (entry, entries)))
            })
            .fuse(),
        )
    }

    /// Returns all remaining entries that are of the map's type, and logs the keys of the others.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn valid(mut self) -> Result<Vec<Entry<T>>, Error> {
        let mut valid = Vec::new();
        loop {
            match self.next().await {
                Ok(Some(entry)) => valid.push(entry),
                Ok(None) => return Ok(valid),
                Err(error @ Error::Decode { .. }) => {
                    tracing::warn!(%error, "skipped an entry of a map: its value is not of the map's type");
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns all remaining entries.
    ///
    /// # Errors
    ///
    /// [`Error`], also if a single value cannot be decoded.
    pub async fn all(mut self) -> Result<Vec<Entry<T>>, Error> {
        let mut all = Vec::new();
        while let Some(entry) = self.next().await? {
            all.push(entry);
        }
        Ok(all)
    }
}
