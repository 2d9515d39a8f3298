//! Methods of release 0.1.0 that others have replaced.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::proto::UpdateOutcome;
use crate::types::{GSet, LwwElementSet, OrSet, PnCounter};
use crate::{ConsistencyLevel, Crdt, Crdts, ReplicatedKey};

#[doc(hidden)]
impl Crdts {
    #[deprecated(note = "renamed to `open`")]
    pub async fn hold(&self, bucket: &str) -> Result<(), crate::Error> {
        self.open(bucket).await
    }

    #[deprecated(note = "renamed to `leave_bucket`")]
    pub async fn release(
        &self,
        bucket: &str,
        level: ConsistencyLevel,
        within: Duration,
    ) -> Result<(), crate::Error> {
        self.leave_bucket(bucket, level, within).await
    }

    #[deprecated(note = "renamed to `evict_member`")]
    pub async fn retire(&self, bucket: &str, member: u64) -> Result<(), crate::Error> {
        self.evict_member(bucket, member).await
    }
}

#[doc(hidden)]
impl<C: Crdt, T> ReplicatedKey<C, T> {
    #[deprecated(note = "renamed to `with_level`")]
    pub fn at(self, level: ConsistencyLevel) -> Self {
        self.with_level(level)
    }

    #[deprecated(note = "renamed to `timeout`")]
    pub fn within(self, within: Duration) -> Self {
        self.timeout(within)
    }
}

#[doc(hidden)]
impl<T: Serialize + DeserializeOwned> ReplicatedKey<OrSet, T> {
    #[deprecated(note = "renamed to `insert`")]
    pub async fn add(&self, element: &T) -> Result<UpdateOutcome, crate::Error> {
        self.insert(element).await
    }

    #[deprecated(note = "renamed to `remove_element`")]
    pub async fn take(&self, element: &T) -> Result<UpdateOutcome, crate::Error> {
        self.remove_element(element).await
    }
}

#[doc(hidden)]
impl<T: Serialize + DeserializeOwned> ReplicatedKey<LwwElementSet, T> {
    #[deprecated(note = "renamed to `insert`")]
    pub async fn add(&self, element: &T) -> Result<UpdateOutcome, crate::Error> {
        self.insert(element).await
    }

    #[deprecated(note = "renamed to `remove_element`")]
    pub async fn take(&self, element: &T) -> Result<UpdateOutcome, crate::Error> {
        self.remove_element(element).await
    }
}

impl<T: Serialize + DeserializeOwned> ReplicatedKey<GSet, T> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `insert`")]
    pub async fn add(&self, element: &T) -> Result<UpdateOutcome, crate::Error> {
        self.insert(element).await
    }
}

impl ReplicatedKey<PnCounter, ()> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `increment`")]
    pub async fn count(&self, by: i64) -> Result<UpdateOutcome, crate::Error> {
        self.increment(by).await
    }
}

#[cfg(test)]
mod tests;
