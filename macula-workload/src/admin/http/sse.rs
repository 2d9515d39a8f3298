//! Streams as server-sent events of the HTML standard.

use std::convert::Infallible;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{Stream, StreamExt as _, once, poll_fn, unfold};
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use macula_core::escape;
use serde_json::{Value, json};
use tokio::time::interval;

use super::super::request::{RequestFailure, StreamItem};
use super::super::streams::EventStream;
use super::api::{AdminRoute, LAST_EVENT_ID};

/// Interval of comments in a stream without events, so that no proxy closes the connection.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Applies the header `Last-Event-ID`, with which a browser continues after a lost connection.
pub(super) fn resume(route: &AdminRoute, headers: &HeaderMap, query: &mut Vec<(String, String)>) {
    if let Some(last) = headers.get("last-event-id").filter(|_last| route.is_stream) {
        query.retain(|(name, _)| name != LAST_EVENT_ID);
        query.push((LAST_EVENT_ID.to_owned(), String::from_utf8_lossy(last.as_bytes()).into()));
    }
}

/// Streams events until the client disconnects or the stream ends. The first event describes the stream.
pub(super) fn stream(
    first: &Value,
    events: EventStream,
) -> Response<UnsyncBoxBody<Bytes, Infallible>> {
    let begin = event("begin", first.clone());
    let rest = unfold(Some(events), |events| async move {
        let mut events = events?;
        let next = events.next().await?;
        match next {
            Ok(value) => Some((event("message", value), Some(events))),
            Err(RequestFailure::Failed(why) | RequestFailure::Wrong(why)) => {
                Some((event("failure", json!({ "error": why })), None))
            }
        }
    });
    let events = kept_alive(once(async move { begin }).chain(rest));
    let body =
        StreamBody::new(events.map(|text| Ok::<_, Infallible>(Frame::data(Bytes::from(text)))));
    let mut response = Response::new(body.boxed_unsync());
    let headers = [(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-cache")];
    response
        .headers_mut()
        .extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

/// Adds a comment whenever there was no event for [`KEEP_ALIVE`].
fn kept_alive(
    events: impl Stream<Item = String> + Send + 'static,
) -> impl Stream<Item = String> + Send {
    let (mut events, mut idle) = (Box::pin(events), interval(KEEP_ALIVE));
    poll_fn(move |context| match events.as_mut().poll_next(context) {
        Poll::Pending => idle.poll_tick(context).map(|_now| Some(":\n\n".to_owned())),
        event @ Poll::Ready(_) => {
            idle.reset();
            event
        }
    })
}

/// Formats an event. A notice has its own name.
fn event(name: &str, item: Value) -> String {
    let (notice, id, data) = StreamItem::split(item);
    // The text of JSON has no line breaks.
    let data = escape::json(&data.to_string()).into_owned();
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    format!("event: {}\ndata: {data}\n{id}\n", notice.as_deref().unwrap_or(name))
}
