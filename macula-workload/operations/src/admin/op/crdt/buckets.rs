//! Buckets that the node holds for a request, and the consistency of its operations.

use std::time::Duration;

use futures_util::FutureExt as _;
use macula_platform::crdt::kind::Kind;
use macula_platform::crdt::limits::UpdateRefused;
use macula_platform::crdt::types::EwFlag;
use macula_platform::crdt::{
    ConsistencyLevel, Crdt, Crdts, CrdtsInternals as _, Error, ReplicatedKey, UpdateFailure,
};

use crate::admin::failure::RequestFailure;
use crate::admin::op::timeout;

/// Time limit for the first synchronisation with another member, after the node has begun to hold a
/// bucket.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of members that have to take part in an operation, and the timeout for them.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReplicationLevel {
    pub(super) level: ConsistencyLevel,
    pub(super) timeout: Option<Duration>,
}

impl ReplicationLevel {
    pub(super) fn parse(level: &str, within_ms: Option<u64>) -> Result<Self, RequestFailure> {
        let number =
            |text: &str| text.parse().ok().filter(|number| *number > 0).map(ConsistencyLevel::N);
        let level = match level {
            "local" => Some(ConsistencyLevel::Local),
            "majority" => Some(ConsistencyLevel::Majority),
            "all" => Some(ConsistencyLevel::All),
            text => number(text),
        };
        let invalid = "invalid level: use local, majority, all, or a number of members from 1";
        let level = level.ok_or_else(|| RequestFailure::invalid(invalid))?;
        Ok(Self { level, timeout: within_ms.map(timeout).transpose()? })
    }

    pub(super) fn apply_to<C: Crdt, T>(self, key: ReplicatedKey<C, T>) -> ReplicatedKey<C, T> {
        let key = key.with_level(self.level);
        match self.timeout {
            Some(timeout) => key.timeout(timeout),
            None => key,
        }
    }
}

/// Returns the bucket of a key.
pub(super) fn bucket_of(key: &str) -> Result<&str, Error> {
    match key.split_once('/') {
        Some((bucket, _)) if !bucket.is_empty() => Ok(bucket),
        _ => Err(Error::NoBucket { key: key.into() }),
    }
}

/// Holds a bucket during an operation, and releases it afterwards if it is empty: a mistyped name
/// takes no memory.
pub(super) async fn with_bucket<T>(
    crdts: &Crdts,
    bucket: &str,
    operation: impl Future<Output = Result<T, RequestFailure>>,
) -> Result<T, RequestFailure> {
    let is_new = !is_held(crdts, bucket);
    hold(crdts, bucket).await?;
    let done = operation.await;
    if is_new {
        release_if_unused(crdts, bucket).await;
    }
    done
}

pub(super) fn is_held(crdts: &Crdts, bucket: &str) -> bool {
    crdts.buckets().iter().any(|held| **held == *bucket)
}

pub(super) async fn release_if_unused(crdts: &Crdts, bucket: &str) {
    if let Err(error) = crdts.release_unused(bucket).await {
        tracing::warn!(%error, bucket, "cannot release an unused bucket");
    }
}

/// Holds a bucket. If it is new, waits for the data of other nodes.
pub(super) async fn hold(crdts: &Crdts, bucket: &str) -> Result<(), Error> {
    let is_new = !is_held(crdts, bucket);
    crdts.open(bucket).await?;
    if !is_new {
        return Ok(());
    }

    // A write does not depend on the result, and a read reports it later.
    drop(
        crdts
            .key_in::<EwFlag, ()>(bucket, bucket)
            .timeout(FIRST_SYNC_TIMEOUT)
            .read(|_flag| ())
            .await,
    );
    Ok(())
}

/// Returns the types that a key has on this node.
pub(super) async fn kinds_of(crdts: &Crdts, key: &str) -> Result<Vec<Kind>, Error> {
    crdts.local_kinds(key).await
}

/// Reads a key at a level, whatever its type is, so that this node has the data of other members.
pub(super) async fn fetch(crdts: &Crdts, key: &str, level: ReplicationLevel) -> Result<(), Error> {
    match level.apply_to(crdts.key::<EwFlag, ()>(key)).read(|_flag| ()).await {
        Err(Error::Failed(UpdateFailure::Refused(UpdateRefused::OtherKind { .. }))) => Ok(()),
        read => read,
    }
}

/// Bucket that is held only for a watch. Drop releases it if it is still empty.
#[derive(Debug)]
pub(super) struct TemporaryBucket {
    pub(super) crdts: Crdts,
    pub(super) bucket: String,
}

impl Drop for TemporaryBucket {
    fn drop(&mut self) {
        let crdts = self.crdts.clone();
        let bucket = std::mem::take(&mut self.bucket);
        // Without a runtime the node ends, and holds nothing more.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            drop(runtime.spawn(async move { release_if_unused(&crdts, &bucket).await }.boxed()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, TemporaryBucket, bucket_of, is_held};

    #[test]
    fn bucket_is_the_first_segment_of_a_key_with_a_slash() {
        assert_eq!(bucket_of("data/a/b"), Ok("data"));
        for key in ["data", "/a"] {
            assert_eq!(bucket_of(key), Err(Error::NoBucket { key: key.into() }));
        }
    }

    #[tokio::test]
    async fn temporary_bucket_stays_held_after_a_drop_without_a_runtime() {
        let node = macula_workload::Node::start().await.unwrap();
        node.crdt().open("data").await.unwrap();
        let bucket = TemporaryBucket { crdts: node.crdt().clone(), bucket: "data".to_owned() };
        std::thread::spawn(move || drop(bucket)).join().unwrap();
        assert!(is_held(node.crdt(), "data"));
    }
}
