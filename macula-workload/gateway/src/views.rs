//! Live views. All clients with an equal request share one follower, one encoding and one patch.
//!
//! A client takes the latest version when its socket has space. So a slow client skips versions, and queues none.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use macula_workload::Error;
use macula_workload::entity::{Entity, EntityAddress, EntityRef, Request};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::error::{ClientFailure, ClientResult};
use crate::json::{self, JsonText};
use crate::patch::{self, ViewChange};
use crate::route::{AllowedStream, RouteContext};
use crate::wire::GatewayFrame;

/// Time for which a view waits for an owner, before its clients are told.
const OUTAGE_MAX: Duration = Duration::from_secs(10);

/// Function that starts a follower, whose first value is read after this call.
type ViewSource = Box<dyn FnMut() -> BoxStream<'static, ClientResult<JsonText>> + Send>;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct GatewayViewKey {
    entity: EntityAddress,
    /// Encoded request.
    request: Bytes,
}

/// Open views of one route.
#[derive(Debug, Clone, Default)]
pub(crate) struct ViewTable(Arc<Mutex<HashMap<GatewayViewKey, Weak<GatewayView>>>>);

#[derive(Debug)]
struct GatewayView {
    table: ViewTable,
    key: GatewayViewKey,
    joins: watch::Sender<ViewJoins>,
    versions: watch::Receiver<ViewVersion>,
    task: AbortHandle,
}

/// Numbers of the clients that have joined, and of those that had done so before the last fresh read.
///
/// A new client may have seen a later version at another gateway. So it waits for such a read, and its view never goes back.
#[derive(Debug, Default)]
struct ViewJoins {
    joined: u64,
    served: u64,
}

#[derive(Debug)]
struct ViewVersion {
    number: u64,
    value: ClientResult<JsonText>,
    /// Change since the version before, if that is shorter than the value.
    patch: Option<JsonText>,
}

impl ViewTable {
    pub(crate) fn open<E: Entity, R: Request<E>>(
        &self,
        cx: &RouteContext,
        to: EntityAddress,
        request: R,
    ) -> ClientResult<AllowedStream> {
        let encoded = macula_core::wire::encode(&request)
            .map_err(|error| ClientFailure::internal(Error::other(error)))?;

        let entity = cx.node.entity::<E>(to.id());
        let len_max = cx.limits.value_len_max;
        let source = move || {
            let replies = EntityRef::follow(&entity, &request).timeout(OUTAGE_MAX).into_stream();
            replies
                .map(move |reply| json::encode(&reply.map_err(ClientFailure::internal)?, len_max))
                .boxed()
        };

        let key = GatewayViewKey { entity: to, request: encoded };
        Ok(self.clone().stream(key, Box::new(source), cx.limits.view_interval))
    }

    fn stream(self, key: GatewayViewKey, source: ViewSource, interval: Duration) -> AllowedStream {
        let request = key.request.clone();
        let joined = async move {
            let view = self.get_or_start(key, source, interval);
            let mut joins = view.joins.subscribe();
            let mut versions = view.versions.clone();

            // The client waits for a read that begins after it has joined. Only the first one that waits has to wake the task.
            let mut ticket = 0;
            view.joins.send_if_modified(|joins| {
                joins.joined += 1;
                ticket = joins.joined;
                ticket == joins.served + 1
            });
            tokio::select! {
                biased;
                _ = joins.wait_for(|joins| joins.served >= ticket) => {}
                // The task has panicked.
                _ = versions.wait_for(|_| false) => {}
            }

            // The client begins with the current version. Its stream holds the view, and so keeps the task running.
            versions.mark_changed();
            stream::unfold((view, versions, None), |(view, mut versions, mut sent)| async move {
                // Unlike `changed`, `has_changed` also fails if the task has ended with a version that is not yet seen.
                let frame = match versions.changed().await.and_then(|()| versions.has_changed()) {
                    Ok(_) => versions.borrow_and_update().frame_after(&mut sent),
                    Err(_) => GatewayFrame::Error(ClientFailure::panicked()),
                };
                Some((frame, (view, versions, sent)))
            })
        };
        AllowedStream { request, frames: joined.boxed().flatten_stream().boxed(), worker: None }
    }

    fn get_or_start(
        &self,
        key: GatewayViewKey,
        source: ViewSource,
        interval: Duration,
    ) -> Arc<GatewayView> {
        let mut views = self.0.lock();
        if let Some(view) = views.get(&key).and_then(Weak::upgrade) {
            return view;
        }

        // Clients wait for the first read, which replaces this version.
        let unread = ViewVersion { number: 0, value: Err(ClientFailure::forbidden()), patch: None };
        let joins = watch::Sender::default();
        let (sender, versions) = watch::channel(unread);
        let task = tokio::spawn(follow(source, interval, joins.clone(), sender)).abort_handle();

        let view =
            Arc::new(GatewayView { table: self.clone(), key: key.clone(), joins, versions, task });
        views.insert(key, Arc::downgrade(&view));
        view
    }
}

impl Drop for GatewayView {
    fn drop(&mut self) {
        self.task.abort();

        // Another client may already have started a new view with this key.
        let mut views = self.table.0.lock();
        if views.get(&self.key).is_some_and(|view| view.strong_count() == 0) {
            views.remove(&self.key);
        }
    }
}

/// Publishes the versions of a view, until the task is aborted.
async fn follow(
    mut source: ViewSource,
    interval: Duration,
    joins: watch::Sender<ViewJoins>,
    versions: watch::Sender<ViewVersion>,
) {
    let mut values = stream::pending().boxed();
    let mut waiting = joins.subscribe();
    loop {
        // The number is copied at once, because the result of the wait holds the lock of the channel.
        let joined = waiting
            .wait_for(|joins| joins.joined > joins.served)
            .map(|result| result.map(|joins| joins.joined));
        tokio::select! {
            biased;
            Ok(joined) = joined => {
                // A new follower begins with a fresh read, which serves all clients that have joined so far.
                values = source();
                if let Some(value) = values.next().await {
                    publish(&versions, value);
                }
                joins.send_modify(|joins| joins.served = joined);
            }
            Some(value) = values.next() => publish(&versions, value),
        }

        if !interval.is_zero() {
            tokio::time::sleep(interval).await;
        }
    }
}

fn publish(versions: &watch::Sender<ViewVersion>, value: ClientResult<JsonText>) {
    // A handler refuses a user by returning `None`, which is `null` in JSON.
    let is_refused = value.as_ref().is_ok_and(|json| json.get() == "null");
    let value = if is_refused { Err(ClientFailure::forbidden()) } else { value };

    let last = versions.borrow();
    let number = last.number + 1;
    let change = match (&last.value, &value) {
        (Ok(old), Ok(new)) => patch::diff(old, new),
        _ => ViewChange::Whole,
    };
    drop(last);

    let patch = match change {
        ViewChange::None => return,
        ViewChange::Patch(operations) => Some(operations.into()),
        ViewChange::Whole => None,
    };
    versions.send_replace(ViewVersion { number, value, patch });
}

impl ViewVersion {
    /// Returns the frame for a client that has the version `sent`, and advances that.
    fn frame_after(&self, sent: &mut Option<u64>) -> GatewayFrame {
        let is_next = sent.replace(self.number).is_some_and(|last| last + 1 == self.number);
        match (&self.value, &self.patch) {
            (Ok(_), Some(ops)) if is_next => GatewayFrame::Patch { ops: Arc::clone(ops) },
            (Ok(value), _) => GatewayFrame::Value { value: Arc::clone(value) },
            (Err(failure), _) => GatewayFrame::Error(failure.clone()),
        }
    }
}
