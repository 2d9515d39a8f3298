//! Streams as server-sent events of the HTML standard.

use std::convert::Infallible;
use std::future::ready;

use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream::{StreamExt as _, once, unfold};
use macula_core::escape;
use serde_json::{Value, json};

use crate::admin::stream::EventStream;

/// Streams events until the client disconnects or the stream ends. The first event describes the stream.
pub(super) fn response(first: Value, events: EventStream, adapt: fn(&mut Value)) -> Response {
    // The state is `None` after a failure, which ends the stream.
    let rest = unfold(Some(events), move |events| async move {
        let mut events = events?;
        Some(match events.next().await? {
            Ok(mut item) => {
                adapt(&mut item);
                (event("message", item), Some(events))
            }
            Err(failure) => (event("failure", json!(failure)), None),
        })
    });

    let events = once(ready(event("begin", first))).chain(rest).map(Ok::<_, Infallible>);
    // Comments in an idle stream keep proxies from closing the connection.
    let events = Sse::new(events).keep_alive(KeepAlive::new());
    let headers = [
        // Python's `requests` reads a text without a charset as Latin-1.
        ("content-type", "text/event-stream; charset=utf-8"),
        // Without this header, nginx holds events back until its buffer is full.
        ("x-accel-buffering", "no"),
    ];
    (headers, events).into_response()
}

/// Converts an item of a stream. A notice has its own name.
fn event(name: &str, mut item: Value) -> Event {
    let mut take = |field| Some(item.as_object_mut()?.remove(field)?.as_str()?.to_owned());
    let notice = take("notice");
    let id = take("event_id");
    let event = Event::default()
        .event(notice.as_deref().unwrap_or(name))
        .data(escape::json(&item.to_string()));
    match id {
        Some(id) => event.id(id),
        None => event,
    }
}
