//! Client of a node's registers.

use std::sync::Arc;

use macula_core::hlc::ReplicaTimestamp;
use macula_core::path::InvalidId;
use macula_core::supervision::{ChildSpec, Handle};
use macula_core::wire::{decode, encode_lossless};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::actor::{self, Message};
use super::error::Error;
use super::register::{Register, RegisterSubscription};
use crate::Crdts;
use crate::replication::Stats;

/// Creates the child with the id `registers`, and a client for it.
///
/// The child is permanent, and counts as hung after five seconds in one message. Callers wait up to
/// two seconds while it restarts. All state is in `crdts`.
///
/// # Errors
///
/// None in practice: the id is a constant.
pub fn worker(crdts: Crdts) -> Result<(ChildSpec, Registers), InvalidId> {
    let (spec, handle) = actor::worker(crdts)?.split();
    Ok((spec, Registers { handle }))
}

/// The registers of this node. Clones are cheap and the same registers.
///
/// A call waits up to two seconds for an actor that is being restarted, and five seconds in all.
/// All methods are cancel safe in that the registers stay whole; a request whose future was dropped
/// may have been carried out.
///
#[cfg_attr(not(doctest), doc = include_str!("../../doc/registers.md"))]
#[derive(Debug, Clone)]
pub struct Registers {
    handle: Handle<Message>,
}

impl Registers {
    /// Returns the handle of the actor.
    #[must_use]
    pub const fn handle(&self) -> &Handle<Message> {
        &self.handle
    }

    /// Writes a register, and returns the timestamp of the write.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if a limit is exceeded, [`Error::Call`] if there is no response,
    /// [`Error::Types`] if the bucket cannot be served. If too many requests wait for the disk, the
    /// error is [`Failed::Busy`](crate::UpdateFailure::Busy), and the write is still applied.
    pub async fn write(
        &self,
        key: impl Into<Arc<str>>,
        value: impl Into<Arc<[u8]>>,
    ) -> Result<ReplicaTimestamp, Error> {
        let key = key.into();
        let value = value.into();
        self.handle.call(|port| Message::Write(key, value, port)).await?
    }

    /// Removes a register's value, as far as it is known here. Writes on other nodes that have not
    /// been seen here stay. Nothing of the register is left behind.
    ///
    /// # Errors
    ///
    /// As [`write`](Self::write).
    pub async fn remove(&self, key: impl Into<Arc<str>>) -> Result<(), Error> {
        let key = key.into();
        self.handle.call(|port| Message::Remove(key, port)).await?
    }

    /// Returns a register with its timestamp, or `None` if it was never written or was removed.
    /// Other nodes may have a later value.
    ///
    /// # Errors
    ///
    /// As [`write`](Self::write).
    pub async fn read(&self, key: impl Into<Arc<str>>) -> Result<Option<Register>, Error> {
        let key = key.into();
        self.handle.call(|port| Message::Read(key, port)).await?
    }

    /// Writes a value as `MessagePack`, with the names of its fields. The whole value is replaced:
    /// [`update`](Self::update) keeps the fields of other releases.
    ///
    /// # Errors
    ///
    /// [`Error::Encode`] if the value cannot be encoded, or if `T` cannot read it back. Otherwise as [`write`](Self::write).
    #[doc(alias = "put")]
    pub async fn insert<T: Serialize + DeserializeOwned + Sync>(
        &self,
        key: impl Into<Arc<str>>,
        value: &T,
    ) -> Result<ReplicaTimestamp, Error> {
        let key = key.into();
        let bytes = encode_lossless(value, None)
            .map_err(|error| Error::Encode { key: Arc::clone(&key), why: error.to_string() })?;
        self.write(key, &*bytes).await
    }

    /// Reads a value that [`insert`](Self::insert) wrote.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if the bytes are not a `T`, and as [`read`](Self::read).
    pub async fn get<T: DeserializeOwned>(
        &self,
        key: impl Into<Arc<str>>,
    ) -> Result<Option<T>, Error> {
        let key = key.into();
        let register = self.read(Arc::clone(&key)).await?;
        let Some(Register { value, .. }) = register else { return Ok(None) };
        decode(&value).map(Some).map_err(|error| Error::Decode { key, why: error.to_string() })
    }

    /// Reads a value, changes it, and writes it. Stored fields that `T` does not know stay.
    ///
    /// Returns the timestamp of the write, or `None` if the register has no value. Of concurrent writes the last counts.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get) and [`insert`](Self::insert).
    pub async fn update<T: Serialize + DeserializeOwned>(
        &self,
        key: impl Into<Arc<str>>,
        change: impl FnOnce(&mut T),
    ) -> Result<Option<ReplicaTimestamp>, Error> {
        let key = key.into();
        let Some(stored) = self.read(Arc::clone(&key)).await? else { return Ok(None) };
        let bytes = {
            let mut value: T = decode(&stored.value)
                .map_err(|error| Error::Decode { key: Arc::clone(&key), why: error.to_string() })?;
            change(&mut value);
            encode_lossless(&value, Some(&stored.value))
                .map_err(|error| Error::Encode { key: Arc::clone(&key), why: error.to_string() })?
        };
        self.write(key, &*bytes).await.map(Some)
    }

    /// Returns the keys of all registers that have a value and begin with `prefix`, in order.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    pub async fn keys(&self, prefix: impl Into<Arc<str>>) -> Result<Vec<Arc<str>>, Error> {
        let prefix = prefix.into();
        self.handle.call(|port| Message::Keys(prefix, port)).await?
    }

    /// Subscribes to all changes of keys that begin with `prefix`, from now on. To get the values
    /// too, subscribe first and then read, so that no change is missed.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    pub async fn subscribe(
        &self,
        prefix: impl Into<Arc<str>>,
    ) -> Result<RegisterSubscription, Error> {
        let prefix = prefix.into();
        self.handle.call(|port| Message::Subscribe(prefix, port)).await?
    }

    /// Returns the size and the statistics of the registers' bucket.
    ///
    /// # Errors
    ///
    /// As [`write`](Self::write).
    pub async fn stats(&self) -> Result<Stats, Error> {
        self.handle.call(Message::Stats).await?
    }
}
