//! Replicated types, for a client of the socket.

mod shown;

use std::time::Duration;

use macula_platform::crdt::kind::Kind;
use macula_platform::crdt::limits::UpdateRefused;
use macula_platform::crdt::proto::UpdateOutcome;
use macula_platform::crdt::tree::number_of;
use macula_platform::crdt::types::{
    DwFlag, EwFlag, GCounter, GSet, LwwElementSet, LwwRegister, MvRegister, OrSet,
};
use macula_platform::crdt::{
    ConsistencyLevel, Crdt, Crdts, Error, KeySubscription, KeySubscriptionUpdate, ReplicatedKey,
    UpdateFailure,
};
use serde_json::{Value, json};

use super::super::context::NodeContext;
use super::super::exact_value::ExactValue;
use super::super::request::{CrdtUpdate, RequestFailure, StreamItem, node_of, waited, with};
use shown::value_of;

/// Time limit for the first synchronisation with another member, after the node has begun to hold a
/// bucket.
const FIRST_WITHIN: Duration = Duration::from_secs(2);

/// Default timeout for other members when a bucket is released.
const RELEASED_WITHIN: Duration = Duration::from_secs(30);

impl From<Error> for RequestFailure {
    fn from(error: Error) -> Self {
        match error {
            // The request is invalid.
            Error::NoBucket { .. }
            | Error::BucketTooLong { .. }
            | Error::Encode { .. }
            | Error::Failed(UpdateFailure::Refused(
                UpdateRefused::KeyEmpty
                | UpdateRefused::KeyTooLong { .. }
                | UpdateRefused::ElementTooLong { .. }
                | UpdateRefused::ValueTooLong { .. },
            )) => Self::wrong(error),
            _ => Self::failed(error),
        }
    }
}

/// Number of members that have to take part in an operation, and the timeout for them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplicationLevel {
    level: ConsistencyLevel,
    within: Option<Duration>,
}

impl ReplicationLevel {
    pub(super) fn read(level: &str, within_ms: Option<u64>) -> Result<Self, RequestFailure> {
        let number =
            |text: &str| text.parse().ok().filter(|number| *number > 0).map(ConsistencyLevel::N);
        let level = match level {
            "local" => Some(ConsistencyLevel::Local),
            "majority" => Some(ConsistencyLevel::Majority),
            "all" => Some(ConsistencyLevel::All),
            text => number(text),
        };
        let wrong = "invalid level: use local, majority, all, or a number of members from 1";
        let level = level.ok_or_else(|| RequestFailure::Wrong(wrong.to_owned()))?;
        Ok(Self { level, within: waited(within_ms)? })
    }

    fn of<C: Crdt, T>(self, key: ReplicatedKey<C, T>) -> ReplicatedKey<C, T> {
        let key = key.with_level(self.level);
        match self.within {
            Some(within) => key.within(within),
            None => key,
        }
    }
}

/// The bucket of a key.
fn bucket_of(key: &str) -> Result<&str, Error> {
    match key.split_once('/') {
        Some((bucket, _)) if !bucket.is_empty() => Ok(bucket),
        _ => Err(Error::NoBucket { key: key.into() }),
    }
}

/// Holds a bucket during an operation, and releases it afterwards if it is empty: a mistyped name
/// takes no memory.
async fn visiting<T>(
    crdts: &Crdts,
    bucket: &str,
    visit: impl Future<Output = Result<T, RequestFailure>>,
) -> Result<T, RequestFailure> {
    let is_new = !is_held(crdts, bucket);
    hold(crdts, bucket).await?;
    let done = visit.await;
    if is_new {
        let_go_unused(crdts, bucket).await;
    }
    done
}

fn is_held(crdts: &Crdts, bucket: &str) -> bool {
    crdts.buckets().iter().any(|held| **held == *bucket)
}

async fn let_go_unused(crdts: &Crdts, bucket: &str) {
    if let Err(error) = crdts.release_unused(bucket).await {
        tracing::warn!(%error, bucket, "cannot release an unused bucket");
    }
}

/// Holds a bucket. If that is new, what the others have is waited for.
async fn hold(crdts: &Crdts, bucket: &str) -> Result<(), Error> {
    let is_new = !is_held(crdts, bucket);
    crdts.open(bucket).await?;
    if !is_new {
        return Ok(());
    }
    // A write does not depend on the result, and a read reports it later.
    drop(crdts.key_in::<EwFlag, ()>(bucket, bucket).within(FIRST_WITHIN).read(|_flag| ()).await);
    Ok(())
}

/// Returns the types that a key has on this node.
async fn kinds_of(crdts: &Crdts, key: &str) -> Result<Vec<Kind>, Error> {
    crdts.key::<EwFlag, ()>(key).local_kinds().await
}

/// Reads a key at a level, whatever its type is, so that this node has the data of other members.
async fn fetch(crdts: &Crdts, key: &str, terms: ReplicationLevel) -> Result<(), Error> {
    match terms.of(crdts.key::<EwFlag, ()>(key)).read(|_flag| ()).await {
        Err(Error::Failed(UpdateFailure::Refused(UpdateRefused::OtherKind { .. }))) => Ok(()),
        read => read,
    }
}

/// Returns the values of a key, one for each type. A key has several types only after concurrent
/// writes of different types.
pub(super) async fn get(
    crdts: &Crdts,
    key: &str,
    terms: ReplicationLevel,
) -> Result<Value, RequestFailure> {
    crdts.check(key)?;
    visiting(crdts, bucket_of(key)?, got(crdts, key, terms)).await
}

async fn got(crdts: &Crdts, key: &str, terms: ReplicationLevel) -> Result<Value, RequestFailure> {
    fetch(crdts, key, terms).await?;
    let mut found = Vec::new();
    for kind in kinds_of(crdts, key).await? {
        let value = value_of(crdts, key, &kind).await?;
        found.push(json!({ "type": kind.as_str(), "value": value }));
    }
    Ok(json!({ "key": key, "found": found }))
}

/// The keys of a bucket, with their types; or the buckets, with how full they are.
pub(super) async fn keys(
    crdts: &Crdts,
    bucket: Option<String>,
    prefix: &str,
) -> Result<Value, RequestFailure> {
    let Some(bucket) = bucket else {
        let mut rows = Vec::new();
        for bucket in crdts.buckets() {
            let stats = crdts.stats(&bucket).await?;
            rows.push(json!({
                "bucket": &*bucket, "keys": stats.keys, "members": stats.members,
                "in_touch": stats.in_touch,
            }));
        }
        return Ok(json!({ "buckets": rows }));
    };
    let keys = async { Ok(crdts.keys(&bucket, prefix).await?) };
    let keys = visiting(crdts, &bucket, keys).await?;
    let row = |(key, kind): (_, Kind)| {
        let key: std::sync::Arc<str> = key;
        json!({ "key": &*key, "type": kind.as_str() })
    };
    Ok(json!({ "keys": keys.into_iter().map(row).collect::<Vec<_>>() }))
}

impl CrdtUpdate {
    /// Returns the types that support the update. The first is the default.
    const fn kinds(&self) -> &'static [&'static str] {
        match self {
            Self::Count { .. } => &["pn-counter", "g-counter"],
            Self::Add { .. } => &["or-set", "g-set", "lww-element-set"],
            Self::Set { .. } => &["lww-register", "mv-register", "ew-flag", "dw-flag"],
            Self::Take { .. } => &["or-set", "lww-element-set"],
            Self::Remove {} => &[],
        }
    }

    /// Returns the type to update: the given one, or that of the existing key.
    fn kind(&self, said: Option<&str>, there: &[Kind]) -> Result<&'static str, RequestFailure> {
        let kinds = self.kinds();
        let known = |name: &str| kinds.iter().find(|kind| **kind == name).copied();
        let (name, there) = match (said, there.first()) {
            (Some(name), _) => (name, false),
            (None, Some(kind)) => (kind.as_str(), true),
            (None, None) => (kinds.first().copied().unwrap_or_default(), false),
        };
        known(name).ok_or_else(|| match there {
            true => RequestFailure::Failed(format!(
                "the key has type {name}; this change supports only {}",
                kinds.join(", ")
            )),
            false => RequestFailure::Wrong(format!(
                "invalid type for this change: use one of {}",
                kinds.join(", ")
            )),
        })
    }
}

/// Updates a key. Returns how many members have the update, and whether the removed element or key
/// existed.
pub(super) async fn update(
    crdts: &Crdts,
    (key, said): (&str, Option<&str>),
    deed: CrdtUpdate,
    terms: ReplicationLevel,
) -> Result<Value, RequestFailure> {
    crdts.check(key)?;
    visiting(crdts, bucket_of(key)?, updated(crdts, (key, said), deed, terms)).await
}

async fn updated(
    crdts: &Crdts,
    (key, said): (&str, Option<&str>),
    deed: CrdtUpdate,
    terms: ReplicationLevel,
) -> Result<Value, RequestFailure> {
    if matches!(deed, CrdtUpdate::Remove {} | CrdtUpdate::Take { .. }) {
        fetch(crdts, key, ReplicationLevel { level: ConsistencyLevel::Local, ..terms }).await?;
    }
    let there = kinds_of(crdts, key).await?;
    let was_there = match &deed {
        CrdtUpdate::Remove {} => Some(!there.is_empty()),
        CrdtUpdate::Take { value } => Some(has(crdts, key, &there, value).await?),
        CrdtUpdate::Count { .. } | CrdtUpdate::Add { .. } | CrdtUpdate::Set { .. } => None,
    };
    if let CrdtUpdate::Remove {} = deed {
        let done = terms.of(crdts.key::<EwFlag, ()>(key)).remove().await;
        return told(done, was_there);
    }
    let kind = deed.kind(said, &there)?;
    let keys = Keys { crdts, key, terms };
    let done = match deed {
        CrdtUpdate::Count { by } => keys.count(kind, by).await?,
        CrdtUpdate::Add { value } => keys.add(kind, &ExactValue(value)).await,
        CrdtUpdate::Set { value } => keys.set(kind, &ExactValue(value)).await?,
        CrdtUpdate::Take { value } => keys.take(kind, &ExactValue(value)).await,
        CrdtUpdate::Remove {} => {
            return Err(RequestFailure::wrong("a removal does not change a value"));
        }
    };
    told(done, was_there)
}

/// Releases a bucket.
pub(super) async fn release(
    crdts: &Crdts,
    bucket: &str,
    terms: ReplicationLevel,
) -> Result<Value, RequestFailure> {
    let was_held = crdts.buckets().iter().any(|held| **held == *bucket);
    let within = terms.within.unwrap_or(RELEASED_WITHIN);
    match crdts.leave_bucket(bucket, terms.level, within).await {
        Err(Error::Failed(UpdateFailure::NotReached { members: ..=1, .. })) => {
            return Err(RequestFailure::failed(
                "the bucket was not released: no other node has its data (--level local releases the bucket and discards the data)",
            ));
        }
        released => released?,
    }
    Ok(json!({ "bucket": bucket, "was_held": was_held }))
}

/// Evicts a member of a bucket. A member that is in the mesh is evicted only if `even_if_alive`, as
/// it would join again at once.
pub(super) async fn retire(
    NodeContext { mesh, crdts, .. }: &NodeContext,
    bucket: &str,
    (node, even_if_alive): (&str, bool),
) -> Result<Value, RequestFailure> {
    let id = node_of(node)?;
    let number = number_of(id);
    if crdts.buckets().iter().all(|held| **held != *bucket) {
        return Err(RequestFailure::failed("the node does not hold the bucket"));
    }
    if !even_if_alive && mesh.membership().is_member(id) {
        return Err(RequestFailure::failed(
            "the member is alive and would join the bucket again: release the bucket on that node (macula crdt release), or use --alive",
        ));
    }
    let was_member = crdts.members(bucket).await?.contains(&number);
    crdts.evict_member(bucket, number).await?;
    let members = crdts.members(bucket).await?;
    if members.contains(&number) {
        return Err(RequestFailure::wrong("a node cannot evict itself: use macula crdt release"));
    }
    Ok(json!({ "bucket": bucket, "was_member": was_member, "members": members.len() }))
}

/// Returns the result of an update. An update that reached too few members is written all the same;
/// its result has the number it should have reached.
fn told(
    done: Result<UpdateOutcome, Error>,
    was_there: Option<bool>,
) -> Result<Value, RequestFailure> {
    let told = match done {
        Ok(UpdateOutcome { reached, members, .. }) => {
            json!({ "reached": reached, "members": members })
        }
        Err(Error::Failed(UpdateFailure::NotReached { reached, wanted, members })) => {
            json!({ "reached": reached, "members": members, "wanted": wanted })
        }
        Err(error) => return Err(error.into()),
    };
    Ok(with(told, "was_there", was_there))
}

/// Returns the error for the result of an update that has reached too few members.
pub(crate) fn missed_level(result: &Value) -> Option<String> {
    let [reached, members, wanted] = ["reached", "members", "wanted"].map(|name| result.get(name));
    Some(format!(
        "{} of {} members were reached in time, and {} were requested. The change is stored on this node and will reach the others: do not repeat the request",
        reached?, members?, wanted?
    ))
}

/// Returns true if a set contains an element.
async fn has(crdts: &Crdts, key: &str, there: &[Kind], value: &Value) -> Result<bool, Error> {
    let value = &ExactValue(value.clone());
    match there.first().map(Kind::as_str) {
        Some("or-set") => crdts.or_set(key).contains(value).await,
        Some("lww-element-set") => crdts.lww_set(key).contains(value).await,
        _ => Ok(false),
    }
}

/// A key, whatever its type.
struct Keys<'a> {
    crdts: &'a Crdts,
    key: &'a str,
    terms: ReplicationLevel,
}

impl Keys<'_> {
    fn of<C: Crdt>(&self) -> ReplicatedKey<C, ExactValue> {
        self.terms.of(self.crdts.key(self.key))
    }

    async fn count(
        &self,
        kind: &str,
        by: i64,
    ) -> Result<Result<UpdateOutcome, Error>, RequestFailure> {
        if kind == "pn-counter" {
            return Ok(self.terms.of(self.crdts.counter(self.key)).count(by).await);
        }
        let grown = u64::try_from(by);
        let by = grown.map_err(|_less| RequestFailure::wrong("a g-counter cannot decrease"))?;
        let key = self.of::<GCounter>();
        Ok(key.update(move |counter, write| counter.increment(by, write)).await)
    }

    async fn add(&self, kind: &str, value: &ExactValue) -> Result<UpdateOutcome, Error> {
        match kind {
            "g-set" => self.of::<GSet>().add(value).await,
            "lww-element-set" => self.of::<LwwElementSet>().add(value).await,
            _ => self.of::<OrSet>().add(value).await,
        }
    }

    async fn take(&self, kind: &str, value: &ExactValue) -> Result<UpdateOutcome, Error> {
        match kind {
            "lww-element-set" => self.of::<LwwElementSet>().take(value).await,
            _ => self.of::<OrSet>().take(value).await,
        }
    }

    async fn set(
        &self,
        kind: &str,
        value: &ExactValue,
    ) -> Result<Result<UpdateOutcome, Error>, RequestFailure> {
        match kind {
            "mv-register" => return Ok(self.of::<MvRegister>().set(value).await),
            "lww-register" => return Ok(self.of::<LwwRegister>().set(value).await),
            _ => {}
        }
        let on = match &value.0 {
            Value::Bool(on) => Some(*on),
            value => value.as_str().and_then(|text| text.parse().ok()),
        };
        let on = on.ok_or_else(|| RequestFailure::wrong("a flag must be true or false"))?;
        Ok(match (kind, on) {
            ("dw-flag", true) => self.of::<DwFlag>().update(|flag, _| Ok(flag.enable())).await,
            ("dw-flag", false) => self.of::<DwFlag>().update(DwFlag::disable).await,
            (_, true) => self.of::<EwFlag>().update(EwFlag::enable).await,
            (_, false) => self.of::<EwFlag>().update(|flag, _| Ok(flag.disable())).await,
        })
    }
}

/// Change stream of a client. Fields drop in order.
#[derive(Debug)]
pub(crate) struct BucketChangeStream {
    crdts: Crdts,
    subscription: KeySubscription,
    _visited: Option<TemporaryBucket>,
}

/// Bucket that is held only for a watch. Drop releases it if it is still empty.
#[derive(Debug)]
struct TemporaryBucket {
    crdts: Crdts,
    bucket: String,
}

impl Drop for TemporaryBucket {
    fn drop(&mut self) {
        let (crdts, bucket) = (self.crdts.clone(), std::mem::take(&mut self.bucket));
        // Without a runtime the node ends, and holds nothing more.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            drop(runtime.spawn(async move { let_go_unused(&crdts, &bucket).await }));
        }
    }
}

/// Watches the keys of a bucket with a prefix. Returns the bucket and the prefix with the stream.
pub(crate) async fn watch(
    crdts: &Crdts,
    bucket: String,
    prefix: String,
) -> Result<(Value, BucketChangeStream), RequestFailure> {
    let visited = || TemporaryBucket { crdts: crdts.clone(), bucket: bucket.clone() };
    let visited = (!is_held(crdts, &bucket)).then(visited);
    hold(crdts, &bucket).await?;
    let subscription = crdts.subscribe(&bucket, &prefix).await?;
    let told = json!({ "bucket": bucket, "prefix": prefix });
    Ok((told, BucketChangeStream { crdts: crdts.clone(), subscription, _visited: visited }))
}

impl BucketChangeStream {
    /// The next key that has changed, with what it has by now; none if the bucket is not served any more.
    pub(crate) async fn next(&mut self) -> Option<Result<StreamItem, RequestFailure>> {
        let KeySubscriptionUpdate::Change(delivery) = self.subscription.next_update().await? else {
            let why =
                "the client reads too slowly, and may have missed changes: read the keys again";
            return Some(Ok(StreamItem::gap(why)));
        };
        let (key, kind) = (&delivery.change.key, delivery.change.delta.state.kind());
        let value = match value_of(&self.crdts, key, &kind).await {
            Ok(value) => value,
            Err(error) => return Some(Err(error.into())),
        };
        let (is_local, lost) = (delivery.is_local, delivery.lost);
        Some(Ok(StreamItem::message(json!({
            "key": &**key, "type": kind.as_str(), "value": value, "local": is_local, "lost": lost,
        }))))
    }
}
