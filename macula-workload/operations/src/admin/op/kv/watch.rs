//! Watch of keys.
//!
//! The id `R` means that the client has all events up to revision `R`. The id `R.N` means that it also has the first
//! `N` events of revision `R + 1`, and that more follow.

use macula_core::error_code::ErrorCode;
use macula_platform::kv::command::Revision;
use macula_platform::kv::{Watch, WatchError, WatchUpdate};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{KeyFields, client};
use crate::admin::context::NodeContext;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::StreamHandler;
use crate::admin::scope::DataResource;
use crate::admin::stream::{EventSource, Resumption, StreamItem, StreamPosition, invalid_event_id};

/// Changes of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvWatch {
    /// The prefix of the keys.
    #[serde(default)]
    pub prefix: String,
    /// Revision after which changes are sent; by default the current one.
    pub after: Option<u64>,
}

/// Change of a key.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct KeyEvent {
    #[serde(flatten)]
    key: KeyFields,
    revision: u64,
    deleted: bool,
}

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

impl StreamHandler for KvWatch {
    type Begin = StreamPosition;
    type Source = KeyChangeStream;

    async fn open(
        self,
        node: &NodeContext,
        resumption: &Resumption,
    ) -> Result<(StreamItem<Self::Begin>, Self::Source), RequestFailure> {
        let last = resumption.last_id.as_deref().map(WatchPosition::parse).transpose()?;
        let after = last.map(|last| last.revision).or(self.after);
        let watch = client(node, None)?.watch(self.prefix, after).await?;

        let read = WatchPosition { revision: watch.revision(), events: 0 };
        let sent = last.unwrap_or(read);
        let first = StreamItem::event(&StreamPosition { after: read.revision }).with_id(sent.id());
        Ok((
            first,
            KeyChangeStream {
                watch,
                sent,
                read,
                wants_progress: resumption.has_notices,
                failure: None,
            },
        ))
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Prefix(&self.prefix)]
    }
}

impl EventSource for KeyChangeStream {
    type Event = KeyEvent;

    /// Retries while no voter responds, but not if the voters refuse the watch.
    async fn next_item(&mut self) -> Option<Result<StreamItem<Self::Event>, RequestFailure>> {
        if let Some(failure) = self.failure.take() {
            return Some(Err(failure));
        }

        loop {
            let update = match self.wants_progress {
                true => self.watch.next_update().await,
                false => self.watch.next().await.map(WatchUpdate::Event),
            };

            return Some(match update {
                Ok(update) => match self.advance(update) {
                    Some(item) => Ok(item),
                    None => continue,
                },
                Err(error @ WatchError::NoAnswer(_)) if self.watch.is_overloaded() => {
                    Err(RequestFailure::new(ErrorCode::Overloaded, error))
                }
                Err(WatchError::NoAnswer(reason)) if self.watch.denial().is_some() => {
                    Err(RequestFailure::new(ErrorCode::Forbidden, reason))
                }
                Err(WatchError::NoAnswer(reason)) => {
                    tracing::warn!(why = reason, "no voter responded to a watch; retrying");
                    continue;
                }
                Err(error @ WatchError::Refused(_)) => Err(error.into()),
                Err(gap) => {
                    // The client gets the notice now, and the failure with the next call.
                    let failure = self.failure.insert(gap.into());
                    Ok(StreamItem::gap(&failure.message))
                }
            });
        }
    }
}

impl KeyChangeStream {
    /// Converts an update, unless the client has it already.
    fn advance(&mut self, update: WatchUpdate) -> Option<StreamItem<KeyEvent>> {
        // The watch has returned all events up to this revision. An event of a later revision is therefore not the last of
        // its revision, and its position needs a count.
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
            WatchUpdate::Event(event) => {
                let key = KeyFields::new(&event.key, event.item.as_ref());
                StreamItem::event(&KeyEvent {
                    key,
                    revision: event.revision,
                    deleted: event.item.is_none(),
                })
                .with_id(self.sent.id())
            }
            _ => StreamItem::progress(revision),
        })
    }
}
