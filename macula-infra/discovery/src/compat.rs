//! Methods of release 0.1.0 that others have replaced.

use std::time::Duration;

use bytes::Bytes;

use crate::dht::proto::node::{GetProvidersOk, GetRecordOk, ProviderList, PutRecordOk, Quorum};
use crate::dht::proto::records::RecordCondition;
use crate::dht::record::SignedRecordEnvelope;
use crate::dht::{self, Dht};

#[doc(hidden)]
impl Dht {
    #[deprecated(note = "use `entry(..).get()`")]
    pub async fn get(
        &self,
        space: &str,
        name: &[u8],
        fresh: bool,
    ) -> Result<GetRecordOk, dht::Error> {
        let entry = self.entry(space, name);
        if fresh { entry.fresh() } else { entry }.get().await
    }

    #[deprecated(note = "use `entry(..).put(..)`")]
    pub async fn put(
        &self,
        (space, name): (&str, &[u8]),
        value: Bytes,
        ttl: Duration,
        condition: RecordCondition,
        quorum: Quorum,
    ) -> Result<(u64, PutRecordOk), dht::Error> {
        self.entry(space, name).ttl(ttl).condition(condition).quorum(quorum).put(value).await
    }

    #[deprecated(note = "use `entry(..).provide(..)`")]
    pub async fn start_providing(
        &self,
        (space, name): (&str, &[u8]),
        metadata: Bytes,
        ttl: Duration,
        quorum: Quorum,
    ) -> Result<PutRecordOk, dht::Error> {
        self.entry(space, name).ttl(ttl).quorum(quorum).provide(metadata).await
    }

    #[deprecated(note = "use `entry(..).provide(..)`")]
    pub async fn provide(
        &self,
        (space, name): (&str, &[u8]),
        metadata: Bytes,
        ttl: Duration,
        quorum: Quorum,
    ) -> Result<PutRecordOk, dht::Error> {
        self.entry(space, name).ttl(ttl).quorum(quorum).provide(metadata).await
    }

    #[deprecated(note = "use `entry(..).withdraw()`")]
    pub async fn stop_providing(
        &self,
        (space, name): (&str, &[u8]),
        quorum: Quorum,
    ) -> Result<PutRecordOk, dht::Error> {
        self.entry(space, name).quorum(quorum).withdraw().await
    }

    #[deprecated(note = "use `entry(..).withdraw()`")]
    pub async fn withdraw(
        &self,
        (space, name): (&str, &[u8]),
        quorum: Quorum,
    ) -> Result<PutRecordOk, dht::Error> {
        self.entry(space, name).quorum(quorum).withdraw().await
    }

    #[deprecated(note = "use `entry(..).providers(..)`")]
    pub async fn get_providers(
        &self,
        space: &str,
        name: &[u8],
        max: usize,
    ) -> Result<GetProvidersOk, dht::Error> {
        self.entry(space, name).providers(max).await.map(without_completeness)
    }

    #[deprecated(note = "use `entry(..).providers(..)`")]
    pub async fn find(
        &self,
        space: &str,
        name: &[u8],
        max: usize,
    ) -> Result<GetProvidersOk, dht::Error> {
        self.entry(space, name).providers(max).await.map(without_completeness)
    }

    /// Stores a record that is already signed.
    ///
    /// # Errors
    ///
    /// [`dht::Error`].
    pub async fn put_signed(
        &self,
        record: SignedRecordEnvelope,
        condition: RecordCondition,
        quorum: Quorum,
    ) -> Result<PutRecordOk, dht::Error> {
        self.put_record(self.default_timeout(), record, condition, quorum).await
    }
}

fn without_completeness(ProviderList { providers, answered, .. }: ProviderList) -> GetProvidersOk {
    GetProvidersOk { providers, answered }
}
