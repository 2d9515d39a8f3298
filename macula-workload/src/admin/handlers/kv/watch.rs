//! Watch of keys for a client of the socket or of HTTP.
//!
//! The id `R` means that the client has all events up to revision `R`. The id `R.N` means that it also has the first
//! `N` events of revision `R + 1`, and that more follow.

use macula_platform::kv::command::{Event, Revision};
use macula_platform::kv::{Kv, Watch, WatchError, WatchUpdate};
use serde_json::{Value, json};

use super::super::super::request::{RequestFailure, StreamItem, invalid_event_id};
use super::{fields, text};

/// Changes of the keys with a prefix.
pub(crate) struct KeyChangeStream {
    watch: Watch,
    /// Position of the client.
    sent: WatchPosition,
    /// Position of the watch, which repeats the beginning of a revision after a resumption.
    read: WatchPosition,
    /// True if the client gets progress notices.
    wants_progress: bool,
    /// Error that follows the notice of a gap.
    failure: Option<RequestFailure>,
}

/// Position in the events of a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WatchPosition {
    /// Revision up to which the events are complete.
    revision: Revision,
    /// Number of events of the next revision.
    events: u64,
}

impl WatchPosition {
    fn parse(id: &str) -> Result<Self, RequestFailure> {
        let (revision, events) = id.split_once('.').unwrap_or((id, "0"));
        match (revision.parse(), events.parse()) {
            (Ok(revision), Ok(events)) => Ok(Self { revision, events }),
            _ => Err(invalid_event_id(id)),
        }
    }

    fn id(self) -> String {
        match self.events {
            0 => self.revision.to_string(),
            events => format!("{}.{events}", self.revision),
        }
    }
}

impl KeyChangeStream {
    /// Watches the keys with a prefix: after the event `last_id`, else after a revision, else from now on. Returns the
    /// first response with the stream.
    pub(crate) async fn open(
        kv: &Kv,
        prefix: String,
        after: Option<Revision>,
        last_id: Option<&str>,
        wants_progress: bool,
    ) -> Result<(StreamItem, Self), RequestFailure> {
        let last = last_id.map(WatchPosition::parse).transpose()?;
        let watch = kv.watch(prefix, last.map(|last| last.revision).or(after)).await?;
        let read = WatchPosition { revision: watch.revision(), events: 0 };
        let sent = last.unwrap_or(read);
        let first = StreamItem::message(json!({ "after": read.revision })).with_id(sent.id());
        Ok((first, Self { watch, sent, read, wants_progress, failure: None }))
    }

    /// Returns the next event or notice. Retries while no voter responds, but not if the voters refuse the watch.
    ///
    /// # Errors
    ///
    /// If events may have been missed, or the keys cannot be watched.
    pub(crate) async fn next(&mut self) -> Result<StreamItem, RequestFailure> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        loop {
            let update = match self.wants_progress {
                true => self.watch.next_update().await,
                false => self.watch.next().await.map(WatchUpdate::Event),
            };
            match update {
                Ok(update) => {
                    if let Some(item) = self.advance(update) {
                        return Ok(item);
                    }
                }
                Err(error @ WatchError::NoAnswer(_)) if self.watch.is_overloaded() => {
                    return Err(RequestFailure::failed(error));
                }
                Err(WatchError::NoAnswer(why)) if self.watch.denial().is_some() => {
                    return Err(RequestFailure::Failed(why));
                }
                Err(WatchError::NoAnswer(why)) => {
                    tracing::warn!(why, "no voter responded to a watch; retrying");
                }
                Err(error @ WatchError::Refused(_)) => return Err(RequestFailure::failed(error)),
                Err(gap) => {
                    self.failure = Some(RequestFailure::failed(&gap));
                    return Ok(StreamItem::gap(gap));
                }
            }
        }
    }

    /// Converts an update, unless the client has it already.
    fn advance(&mut self, update: WatchUpdate) -> Option<StreamItem> {
        let revision = self.watch.revision();
        let events = match &update {
            WatchUpdate::Event(event) if event.revision > revision => {
                if self.read.revision == revision { self.read.events + 1 } else { 1 }
            }
            _ => 0,
        };
        self.read = WatchPosition { revision, events };
        if self.read <= self.sent {
            return None;
        }
        self.sent = self.read;
        Some(match update {
            WatchUpdate::Event(event) => StreamItem::message(told(event)).with_id(self.sent.id()),
            _ => StreamItem::progress(revision),
        })
    }
}

fn told(Event { revision, key, item }: Event) -> Value {
    let mut event = match &item {
        Some(item) => fields(&key, item),
        None => [text("key", &key)].into_iter().collect(),
    };
    event.insert("revision".to_owned(), revision.into());
    event.insert("deleted".to_owned(), item.is_none().into());
    Value::Object(event)
}
