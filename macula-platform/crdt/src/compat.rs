//! Methods that only programs of release 0.1.0 need.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::proto::UpdateOutcome;
use crate::types::{GSet, LwwElementSet, OrSet, PnCounter};
use crate::{ConsistencyLevel, Crdt, Crdts, ReplicatedKey};

impl Crdts {
    macula_core::renamed! {
        async fn hold(&self, bucket: &str) -> Result<(), crate::Error> = open;
        async fn release(&self, bucket: &str, level: ConsistencyLevel, within: Duration) -> Result<(), crate::Error> = leave_bucket;
        async fn retire(&self, bucket: &str, member: u64) -> Result<(), crate::Error> = evict_member;
    }

    /// Returns the number of outgoing frames that were lost, including those that the receiver did
    /// not accept.
    #[doc(hidden)]
    pub fn lost_frames(&self) -> u64 {
        self.0.outputs().lost()
    }
}

impl<C: Crdt, T> ReplicatedKey<C, T> {
    macula_core::renamed! {
        fn at(self, level: ConsistencyLevel) -> Self = with_level;
        fn within(self, within: Duration) -> Self = timeout;
    }
}

impl<T: Serialize + DeserializeOwned> ReplicatedKey<OrSet, T> {
    macula_core::renamed! {
        async fn add(&self, element: &T) -> Result<UpdateOutcome, crate::Error> = insert;
        async fn take(&self, element: &T) -> Result<UpdateOutcome, crate::Error> = remove_element;
    }
}

impl<T: Serialize + DeserializeOwned> ReplicatedKey<LwwElementSet, T> {
    macula_core::renamed! {
        async fn add(&self, element: &T) -> Result<UpdateOutcome, crate::Error> = insert;
        async fn take(&self, element: &T) -> Result<UpdateOutcome, crate::Error> = remove_element;
    }
}

impl<T: Serialize + DeserializeOwned> ReplicatedKey<GSet, T> {
    macula_core::renamed! {
        async fn add(&self, element: &T) -> Result<UpdateOutcome, crate::Error> = insert;
    }
}

impl ReplicatedKey<PnCounter, ()> {
    macula_core::renamed! {
        async fn count(&self, by: i64) -> Result<UpdateOutcome, crate::Error> = increment;
    }
}

#[cfg(test)]
mod tests;
