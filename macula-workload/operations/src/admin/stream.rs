//! Streams of events that clients follow over the socket and over HTTP.
//!
//! A client that asks for notices gets an id with the events, and continues after the last one when it connects again.
//! If the stream cannot continue there, it reports a gap.

use std::fmt::Display;
use std::marker::PhantomData;

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt as _, iter, unfold};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use super::failure::{RequestFailure, shortened};
use super::limits::StreamPermit;

/// Field of a request for a stream that names the last event of an earlier connection.
pub(super) const LAST_EVENT_ID: &str = "last_event_id";

/// Field of a request at the socket that asks for ids and notices.
pub(super) const NOTICES: &str = "notices";

/// First id of a stream that cannot continue. A client that names it has been connected before.
pub(super) const NO_POSITION: &str = "0";

/// Events and notices as JSON. The source ends when the stream is dropped.
pub(super) type EventStream = BoxStream<'static, Result<Value, RequestFailure>>;

/// Source of the events of a stream.
pub(super) trait EventSource: Send + 'static {
    type Event: Serialize + JsonSchema;

    /// Returns the next event or notice, or `None` if there will be none.
    fn next_item(
        &mut self,
    ) -> impl Future<Output = Option<Result<StreamItem<Self::Event>, RequestFailure>>> + Send;
}

/// Position at which a client wants a stream to begin.
#[derive(Debug)]
pub(crate) struct Resumption {
    /// Id of the last event that the client has.
    pub(super) last_id: Option<String>,
    /// True if the client gets ids and notices.
    pub(super) has_notices: bool,
}

impl Resumption {
    pub(super) fn new(last_id: Option<&str>, has_notices: bool) -> Self {
        Self { last_id: last_id.filter(|id| !id.is_empty()).map(str::to_owned), has_notices }
    }

    /// Returns the last id of a stream whose ids are numbers.
    pub(super) fn last_number(&self) -> Result<Option<u64>, RequestFailure> {
        self.last_id
            .as_deref()
            .map(|id| id.parse().map_err(|_no_number| invalid_event_id(id)))
            .transpose()
    }

    /// Returns the first response, and all that follows. `gap` is what a client misses between two connections.
    pub(super) fn begin<B, S: EventSource>(
        self,
        first: StreamItem<B>,
        gap: Option<&str>,
        source: S,
        permit: StreamPermit,
    ) -> (Value, EventStream) {
        let has_notices = self.has_notices;
        let is_resumed = self.last_id.is_some();
        let gap = match gap {
            Some(reason) if has_notices && is_resumed => {
                Some(Ok(StreamItem::<()>::gap(reason).into_json(true)))
            }
            _ => None,
        };

        // The permit is a part of the stream's state, so it is released with the stream.
        let items = unfold((source, permit), move |(mut source, permit)| async move {
            loop {
                let item = source.next_item().await?;
                let is_notice = item.as_ref().is_ok_and(|item| item.notice.is_some());
                if has_notices || !is_notice {
                    return Some((item.map(|item| item.into_json(has_notices)), (source, permit)));
                }
            }
        });
        (first.into_json(has_notices), iter(gap).chain(items.boxed()).boxed())
    }
}

/// Returns the events until `failure` completes, and then that failure. Events that wait by then are dropped with their source.
pub(super) fn until_failure(
    events: EventStream,
    failure: BoxFuture<'static, RequestFailure>,
) -> EventStream {
    let items = unfold(Some((events, failure)), |state| async move {
        let (mut events, mut failure) = state?;
        tokio::select! {
            biased;
            failure = &mut failure => Some((Err(failure), None)),
            event = events.next() => Some((event?, Some((events, failure)))),
        }
    });
    items.boxed()
}

/// Event of a stream, or a notice about the stream.
#[derive(Debug)]
pub(crate) struct StreamItem<E> {
    /// Name of the notice; `None` for an event.
    notice: Option<&'static str>,
    /// Id with which a client continues after this item; `None` if the previous id stays valid.
    id: Option<String>,
    data: Value,
    event: PhantomData<fn() -> E>,
}

impl<E> StreamItem<E> {
    pub(super) fn event(event: &E) -> Self
    where
        E: Serialize,
    {
        Self { notice: None, id: None, data: json!(event), event: PhantomData }
    }

    /// Returns the notice that the client has all events up to a revision.
    pub(super) fn progress(revision: u64) -> Self {
        Self::notice("progress", json!({ "after": revision })).with_id(revision)
    }

    /// Returns the notice that the client may have missed events.
    pub(super) fn gap(reason: impl Display) -> Self {
        Self::notice("gap", json!({ "why": reason.to_string() }))
    }

    /// Returns the notice that an error keeps a candidate from being elected.
    pub(super) fn blocked(reason: impl Display) -> Self {
        Self::notice("blocked", json!({ "why": reason.to_string() }))
    }

    pub(super) fn with_id(self, id: impl Display) -> Self {
        Self { id: Some(id.to_string()), ..self }
    }

    const fn notice(name: &'static str, data: Value) -> Self {
        Self { notice: Some(name), id: None, data, event: PhantomData }
    }

    /// Returns the data, with the fields `notice` and `event_id` if the client gets these.
    fn into_json(mut self, has_notices: bool) -> Value {
        if has_notices && let Some(fields) = self.data.as_object_mut() {
            fields.extend(self.notice.map(|notice| ("notice".to_owned(), notice.into())));
            fields.extend(self.id.map(|id| ("event_id".to_owned(), id.into())));
        }
        self.data
    }
}

/// First response of a stream whose events have numbers.
#[derive(Serialize, JsonSchema)]
pub(crate) struct StreamPosition {
    /// Number or revision after which the events begin.
    pub(super) after: u64,
}

/// Returns the error for an id that no event of the stream has.
pub(super) fn invalid_event_id(id: &str) -> RequestFailure {
    RequestFailure::invalid(format!(
        "invalid last_event_id {:?}: use the id of an event of this stream",
        shortened(id)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::AdminLimits;

    struct PreparedItems(std::vec::IntoIter<StreamItem<u64>>);

    impl EventSource for PreparedItems {
        type Event = u64;

        fn next_item(
            &mut self,
        ) -> impl Future<Output = Option<Result<StreamItem<u64>, RequestFailure>>> + Send {
            std::future::ready(self.0.next().map(Ok))
        }
    }

    #[tokio::test]
    async fn stream_omits_notices_unless_the_client_asks_for_them() {
        let defaults = macula_workload::Config::default().endpoint;
        let limits = AdminLimits::new(defaults.connections_max, defaults.streams_max);
        let permit = limits.socket_stream(false).unwrap();
        let items = vec![StreamItem::progress(1), StreamItem::gap("slow"), StreamItem::event(&7)];
        let source = PreparedItems(items.into_iter());

        let (_first, events) =
            Resumption::new(None, false).begin(StreamItem::event(&()), None, source, permit);
        assert_eq!(events.collect::<Vec<_>>().await, [Ok(json!(7))]);
    }
}
