//! Events and notices of streams.

use std::fmt::Display;

use serde_json::{Value, json};

use super::{RequestFailure, SHOWN_MAX, with};

/// Event of a stream, or a notice about the stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StreamItem {
    /// Name of the notice; `None` for an event.
    pub(crate) notice: Option<&'static str>,
    /// Id with which a client continues after this item; `None` if the previous id stays valid.
    pub(crate) id: Option<String>,
    pub(crate) data: Value,
}

impl StreamItem {
    pub(crate) const fn message(data: Value) -> Self {
        Self { notice: None, id: None, data }
    }

    /// Returns the notice that the client has all events up to a revision.
    pub(crate) fn progress(revision: u64) -> Self {
        let data = json!({ "after": revision });
        Self { notice: Some("progress"), id: Some(revision.to_string()), data }
    }

    /// Returns the notice that the client may have missed events.
    pub(crate) fn gap(why: impl Display) -> Self {
        Self { notice: Some("gap"), id: None, data: json!({ "why": why.to_string() }) }
    }

    /// Returns the notice that an error keeps a candidate from being elected.
    pub(crate) fn blocked(why: impl Display) -> Self {
        Self { notice: Some("blocked"), ..Self::gap(why) }
    }

    pub(crate) fn with_id(self, id: impl Display) -> Self {
        Self { id: Some(id.to_string()), ..self }
    }

    /// Returns the data, with the fields `notice` and `event_id`.
    pub(crate) fn into_json(self) -> Value {
        with(with(self.data, "notice", self.notice), "event_id", self.id)
    }

    /// Takes the fields `notice` and `event_id` out of the JSON of an item.
    pub(crate) fn split(mut json: Value) -> (Option<String>, Option<String>, Value) {
        let mut take = |name| Some(json.as_object_mut()?.remove(name)?.as_str()?.to_owned());
        (take("notice"), take("event_id"), json)
    }
}

/// Returns the error for an id that no event of the stream has.
pub(crate) fn invalid_event_id(id: &str) -> RequestFailure {
    let id: String = id.chars().take(SHOWN_MAX).collect();
    RequestFailure::Wrong(format!("invalid event id {id:?}: use the id of an event of this stream"))
}
