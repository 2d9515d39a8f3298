//! Position of a stream that continues after a restart of its node.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use macula_workload::admin::{AdminRequest, op};
use serde_json::Value;

/// Maximum number of remembered messages: none of them is printed again when it is replayed.
const PRINTED_MAX: usize = 4_096;

/// Request that opens a stream.
#[derive(Clone)]
pub(in crate::commands) enum StreamRequest {
    Keys(op::KvWatch),
    Messages(op::Subscribe),
    Replicas(op::CrdtWatch),
    Leader(op::ElectionObserve),
    Campaign(op::ElectionCampaign),
    Node(op::NodeEvents),
}

/// The request of a stream, and its position.
pub(in crate::commands) struct Resume {
    request: StreamRequest,
    /// True if the command prints the revisions from which a stream can continue.
    shows_progress: bool,
    /// The last revision, of which there may be more events, or the number of the node's last event.
    revision: Option<u64>,
    /// Number of events of that revision that were printed.
    events: usize,
    /// Number of those events that are repeated since the watch was restarted.
    repeated: usize,
    /// Hashes of the identities of the last printed messages.
    messages: VecDeque<u64>,
}

impl Resume {
    pub(in crate::commands) const fn new(request: StreamRequest) -> Self {
        let messages = VecDeque::new();
        Self { request, shows_progress: false, revision: None, events: 0, repeated: 0, messages }
    }

    /// Begins after a revision.
    pub(in crate::commands) fn after(self, revision: Option<u64>) -> Self {
        Self { revision, ..self }
    }

    /// Sets whether the command prints the revisions from which a stream can continue.
    pub(in crate::commands) fn showing_progress(self, shows_progress: bool) -> Self {
        Self { shows_progress, ..self }
    }

    /// Returns true if the events have values of programs.
    pub(super) const fn has_payloads(&self) -> bool {
        matches!(self.request, StreamRequest::Keys(_) | StreamRequest::Messages(_))
    }

    /// Returns true if the stream can continue after a restart of the node.
    pub(super) const fn can_resume(&self) -> bool {
        !matches!(self.request, StreamRequest::Campaign(_))
    }

    /// Returns true if the stream can begin only while a majority of the voters answers.
    pub(super) const fn waits_for_voters(&self) -> bool {
        matches!(self.request, StreamRequest::Keys(_))
    }

    /// Returns the request that continues the stream.
    pub(super) fn request(&self) -> AdminRequest {
        match self.request.clone() {
            StreamRequest::Keys(watch) => {
                // A revision may have several events, and not all of them may have been printed.
                let after = self
                    .revision
                    .map(|revision| revision.saturating_sub(u64::from(self.events > 0)));
                op::KvWatch { after: after.or(watch.after), ..watch }.into()
            }
            StreamRequest::Node(events) => {
                op::NodeEvents { after: self.revision.or(events.after) }.into()
            }
            StreamRequest::Messages(request) => request.into(),
            StreamRequest::Replicas(request) => request.into(),
            StreamRequest::Leader(request) => request.into(),
            StreamRequest::Campaign(request) => request.into(),
        }
    }

    /// Returns the id after which the stream continues, if the request itself cannot name the position.
    pub(super) fn last_id(&self) -> Option<String> {
        match self.request {
            StreamRequest::Leader(_) => self.revision.map(|revision| revision.to_string()),
            _ => None,
        }
    }

    /// Records the id of an event or a notice. Returns the revision to print, if the stream is complete up to a new
    /// one.
    pub(super) fn on_id(&mut self, id: &str) -> Option<u64> {
        // An id within a revision is not a number.
        let revision = id.parse().ok()?;
        let is_new = self.revision != Some(revision) || self.events > 0;
        self.revision = Some(revision);
        self.events = 0;
        self.repeated = 0;
        (is_new && self.shows_progress).then_some(revision)
    }

    /// Returns what may be missed after a restart. `has_id` is whether the node has named a position.
    const fn missed(&self, has_id: bool) -> &'static str {
        match self.request {
            StreamRequest::Leader(_) | StreamRequest::Node(_) if has_id => {
                "the command continues after its last event"
            }
            StreamRequest::Keys(_) => "the watch continues after its last event",
            StreamRequest::Messages(_) => {
                "messages published meanwhile may be missed; with --retained, retained messages are sent again"
            }
            StreamRequest::Replicas(_) => {
                "changes made meanwhile may be missed: `macula crdt get KEY` shows the current value"
            }
            _ => "changes made meanwhile may be missed",
        }
    }

    /// Takes the first response, which has the start revision of a watch. Returns what may have been missed, if the
    /// node `was_lost` or cannot begin at the requested position.
    pub(super) fn on_begin(&mut self, response: &Value, was_lost: bool) -> Option<&'static str> {
        let has_id = response.get("event_id").is_some();
        let is_ignored = !has_id && self.last_id().is_some();
        let after = response.get("after").and_then(Value::as_u64);

        self.revision = self.revision.or(after);
        self.repeated = self.events;
        (was_lost || is_ignored).then(|| self.missed(has_id))
    }

    /// Returns true if an event was printed before the restart, and remembers it otherwise.
    pub(super) fn was_printed(&mut self, value: &Value) -> bool {
        match self.request {
            StreamRequest::Keys(_) => self.was_event_printed(value),
            StreamRequest::Messages(_) => self.was_message_printed(value),
            _ => false,
        }
    }

    /// The events of a revision always come in the same order.
    fn was_event_printed(&mut self, event: &Value) -> bool {
        let revision = event.get("revision").and_then(Value::as_u64);
        if revision != self.revision {
            self.revision = revision.or(self.revision);
            self.events = 0;
            self.repeated = 0;
        }

        let is_repeated = self.repeated > 0;
        if is_repeated {
            self.repeated -= 1;
        } else {
            self.events += 1;
        }
        is_repeated
    }

    fn was_message_printed(&mut self, message: &Value) -> bool {
        let mut hasher = DefaultHasher::new();
        for name in ["publisher", "topic", "sequence", "value", "value_hex"] {
            message.get(name).hash(&mut hasher);
        }
        let identity = hasher.finish();

        let is_replayed = message.get("replayed") == Some(&Value::Bool(true));
        if is_replayed && self.messages.contains(&identity) {
            return true;
        }

        self.messages.push_back(identity);
        if self.messages.len() > PRINTED_MAX {
            self.messages.pop_front();
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use macula_workload::admin::op;
    use serde_json::json;

    use super::{Resume, StreamRequest};

    #[test]
    fn resume_continues_watch_with_unprinted_events_of_last_revision() {
        let watch = |after| op::KvWatch { prefix: "a".to_owned(), after };
        let mut resume = Resume::new(StreamRequest::Keys(watch(None)));
        resume.on_begin(&json!({ "after": 7 }), false);
        assert_eq!(resume.request(), watch(Some(7)).into());
        let event = |revision: u64, key: &str| json!({ "revision": revision, "key": key });
        // A transaction may change one key several times.
        assert!(!resume.was_printed(&event(9, "a/1")));
        assert!(!resume.was_printed(&event(9, "a/1")));
        assert_eq!(resume.request(), watch(Some(8)).into());
        resume.on_begin(&json!({ "after": 8 }), true);
        assert!(resume.was_printed(&event(9, "a/1")));
        assert!(resume.was_printed(&event(9, "a/1")));
        assert!(!resume.was_printed(&event(9, "a/1")));
        assert!(!resume.was_printed(&event(10, "a/1")));
        resume.on_begin(&json!({ "after": 9 }), true);
        // The first event may have a later revision than the last printed one.
        assert!(!resume.was_printed(&event(11, "a/1")));
    }

    #[test]
    fn resume_continues_after_complete_revision_and_after_progress() {
        let watch = |after| op::KvWatch { prefix: "a".to_owned(), after };
        let mut resume = Resume::new(StreamRequest::Keys(watch(None))).showing_progress(true);
        resume.on_begin(&json!({ "after": 7 }), false);
        for (id, printed, after) in [("8.1", None, 8), ("9", Some(9), 9)] {
            assert!(!resume.was_printed(&json!({ "revision": 9 })));
            assert_eq!((resume.on_id(id), resume.request()), (printed, watch(Some(after)).into()));
        }
        assert_eq!((resume.on_id("50"), resume.request()), (Some(50), watch(Some(50)).into()));

        let mut resume = Resume::new(StreamRequest::Node(op::NodeEvents { after: Some(3) }));
        assert_eq!(
            (resume.on_id("8"), resume.request()),
            (None, op::NodeEvents { after: Some(8) }.into())
        );
    }

    #[test]
    fn resume_skips_replayed_messages_that_were_printed() {
        let (pattern, group) = ("a".to_owned(), None);
        let request = op::Subscribe { pattern, group, last: None, retained: true };
        let mut resume = Resume::new(StreamRequest::Messages(request));
        let message = |sequence: u64, replayed: bool| json!({ "sequence": sequence, "topic": "a", "replayed": replayed });
        assert!(!resume.was_printed(&message(1, false)));
        assert!(resume.was_printed(&message(1, true)));
        assert!(!resume.was_printed(&message(1, false)), "a publisher may have begun again");
        assert!(!resume.was_printed(&message(2, true)));
    }
}
