//! Key at the voters by which a projection notices the restore of a database.
//!
//! A restore takes all rows back, so none of them shows it. A projection therefore raises a *stamp* in its progress after its
//! handler has run, and then copies that stamp to the voters. A database with a lower stamp has lost commits.

use std::time::Duration;

use bytes::Bytes;
use macula_core::wire;
use macula_platform_store::kv::Kv;
use macula_platform_store::kv::limits::PLACEMENT;

use super::task::ProjectionTask;
use crate::error::Error;
use crate::rows::record::encode;

/// Minimum time between two stamps. Each one is a write at the voters, which all nodes with a placement table get.
pub(super) const STAMP_INTERVAL: Duration = Duration::from_secs(5);

/// Time limit of that write, for which the next batch waits.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct StampWitness {
    kv: Kv,
    key: Bytes,
}

impl StampWitness {
    pub(super) fn of(ProjectionTask { runtime, kind, name }: &ProjectionTask) -> Self {
        let key = format!("{PLACEMENT}kinds/{kind}/projection/{name}").into();
        Self { kv: runtime.0.parts.kv.for_new_user(), key }
    }

    /// Returns a stamp that the database has had, or 0.
    pub(super) async fn read(&self) -> Result<u64, Error> {
        let item = self.kv.get(self.key.clone()).await?;
        Ok(item.and_then(|item| wire::decode(&item.value).ok()).unwrap_or(0))
    }

    pub(super) async fn write(self, stamp: u64) -> Result<(), Error> {
        self.kv.timeout(WRITE_TIMEOUT).put(self.key, encode(&stamp)).await?;
        Ok(())
    }

    pub(super) async fn remove(self) -> Result<(), Error> {
        self.kv.delete(self.key).await?;
        Ok(())
    }
}
