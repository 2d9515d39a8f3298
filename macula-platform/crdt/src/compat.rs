//! Methods that only programs of earlier releases need.

use std::sync::Arc;
use std::time::Duration;

use macula_core::hlc::ReplicaTimestamp;
use macula_core::wire::encode;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::proto::UpdateOutcome;
use crate::registers::{self, Registers};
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

impl Registers {
    /// Writes a value without the check that its type can read it, which a borrowed type does not allow.
    #[doc(hidden)]
    #[deprecated(note = "use `insert`: `put` also stores a value that its type cannot read back")]
    pub async fn put<T: Serialize + Sync + ?Sized>(
        &self,
        key: impl Into<Arc<str>>,
        value: &T,
    ) -> Result<ReplicaTimestamp, registers::Error> {
        let key = key.into();
        let bytes = encode(value).map_err(|error| registers::Error::Encode {
            key: Arc::clone(&key),
            why: error.to_string(),
        })?;
        self.write(key, &*bytes).await
    }
}

#[cfg(test)]
mod tests;
