//! The DHT as a name store of the node's own realm, for the tiers above.

use std::time::Duration;

use bytes::Bytes;
use macula_core::network::{
    AnnouncedProvider, BoxedFuture, NameStore, NameStoreEntry, NameStoreError,
};

use super::client::{Dht, DhtEntryInternals as _, DhtInternals as _};
use super::error::Error;
use super::proto::node::{DhtQueryError, PutRecordOk};
use super::proto::records::RecordCondition;
use super::provider::VerifiedProviderEntry;

/// Time to live of a value unless it is put again. This node republishes it until then.
const VALUE_TTL: Duration = Duration::from_secs(24 * 3_600);

impl From<Error> for NameStoreError {
    fn from(error: Error) -> Self {
        match error {
            Error::Conflict { stored } => Self::Conflict { sequence: stored },
            Error::Failed(DhtQueryError::Refused(_))
            | Error::Sign(_)
            | Error::TooLasting { .. }
            | Error::Exhausted(_)
            | Error::TooLong(_)
            | Error::UnknownSpace { .. } => Self::Refused(error.to_string()),
            Error::Failed(_)
            | Error::Restarting
            | Error::TimedOut { .. }
            | Error::MembersUnknown(_)
            | Error::ClockSkew(_) => Self::Unavailable(error.to_string()),
        }
    }
}

/// Checks that enough nodes have stored a record or provider.
fn reached(dht: &Dht, stored: &PutRecordOk) -> Result<(), NameStoreError> {
    if stored.is_reached() {
        return Ok(());
    }

    let why = stored.why_not().map_or_else(String::new, |status| dht.describe_status(status));
    Err(NameStoreError::NotReached { reached: stored.kept, wanted: stored.wanted, why })
}

fn announced(entry: &VerifiedProviderEntry) -> AnnouncedProvider {
    let provider = entry.provider();
    AnnouncedProvider { node: provider.node(), metadata: provider.metadata.clone() }
}

/// Returns up to `max` providers of a name, and the failure by which some of these may be missing.
#[doc(hidden)]
pub async fn find_providers(
    dht: &Dht,
    name: &str,
    max: usize,
) -> (Vec<AnnouncedProvider>, Option<NameStoreError>) {
    match dht.entry(dht.space(), name).providers(max).await {
        Ok(list) => {
            let is_partial = !list.is_complete && list.providers.len() < max;
            let why = || NameStoreError::Unavailable("the search was not completed".into());
            (list.providers.iter().map(announced).collect(), is_partial.then(why))
        }
        Err(error) => (Vec::new(), Some(error.into())),
    }
}

impl NameStore for Dht {
    fn get<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxedFuture<'a, Result<Option<NameStoreEntry>, NameStoreError>> {
        Box::pin(async move {
            let got = self.entry(self.space(), name).fresh().get().await?;
            Ok(got.record.map(|record| {
                let record = record.record();
                NameStoreEntry {
                    value: record.value.clone(),
                    author: record.author,
                    sequence: record.sequence,
                    agreed: got.agreed,
                    answered: got.answered,
                }
            }))
        })
    }

    fn put<'a>(
        &'a self,
        name: &'a str,
        value: Bytes,
        expected: Option<u64>,
    ) -> BoxedFuture<'a, Result<u64, NameStoreError>> {
        Box::pin(async move {
            let condition = match expected {
                None => RecordCondition::Any,
                Some(0) => RecordCondition::Absent,
                Some(sequence) => RecordCondition::Sequence(sequence),
            };
            let ttl = VALUE_TTL.min(self.rules().limits.record_ttl_max);
            let put = self.entry(self.space(), name).ttl(ttl).condition(condition).put(value);
            let (sequence, stored) = put.await?;
            reached(self, &stored).map(|()| sequence)
        })
    }

    fn announce<'a>(
        &'a self,
        name: &'a str,
        metadata: Bytes,
    ) -> BoxedFuture<'a, Result<(), NameStoreError>> {
        Box::pin(async move {
            // Each renewal dials up to k nodes. A provider ends earlier if its node departs.
            let ttl = self.rules().limits.provider_ttl_max;
            reached(
                self,
                &self.entry(self.space(), name).ttl(ttl).provide_without_quota(metadata).await?,
            )
        })
    }

    fn withdraw<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, Result<(), NameStoreError>> {
        Box::pin(async move { reached(self, &self.entry(self.space(), name).withdraw().await?) })
    }

    fn find<'a>(
        &'a self,
        name: &'a str,
        max: usize,
    ) -> BoxedFuture<'a, Result<Vec<AnnouncedProvider>, NameStoreError>> {
        Box::pin(async move {
            let found = self.entry(self.space(), name).providers(max).await?;
            Ok(found.providers.iter().map(announced).collect())
        })
    }
}
