//! Events on their way to a subscription. A run of messages stays one event until it is read.

use bytes::Bytes;

use super::super::message::{Event, Message};
use super::ids::Ticket;
use super::stored::FollowingPayloads;

/// Event for a subscription. A message may be followed by others that differ only in their payloads
/// and consecutive sequence numbers.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct EventRun {
    first: Event,
    more: FollowingPayloads,
    /// Ticket of messages for which the actor expects receipts.
    pub(crate) ticket: Option<Ticket>,
    /// Set if the subscription has queued the message before. The reader skips it with a receipt,
    /// unless the subscriber has failed with the first copy.
    pub(crate) is_duplicate: bool,
}

impl From<Event> for EventRun {
    fn from(first: Event) -> Self {
        Self { first, more: FollowingPayloads::default(), ticket: None, is_duplicate: false }
    }
}

impl EventRun {
    /// Returns a run of messages. `more` are the payloads after the first one.
    pub(crate) const fn new(first: Message, more: FollowingPayloads) -> Self {
        Self { first: Event::Message(first), more, ticket: None, is_duplicate: false }
    }

    pub(crate) fn with_ticket(self, ticket: Option<Ticket>) -> Self {
        Self { ticket, ..self }
    }

    /// Returns the number of events.
    pub(crate) const fn count(&self) -> usize {
        1 + self.more.len()
    }

    /// Returns the length of all payloads, in bytes.
    pub(crate) fn payload_len(&self) -> usize {
        self.message().map_or(0, |message| message.payload.len()) + self.more.payload_len()
    }

    /// Returns the first message, if this is a run of messages.
    pub(crate) const fn message(&self) -> Option<&Message> {
        if let Event::Message(message) = &self.first { Some(message) } else { None }
    }

    /// Replaces all payloads by copies. `copy` makes that of the first one.
    pub(crate) fn copy_payloads(&mut self, copy: impl FnOnce(&Bytes) -> Bytes) {
        if let Event::Message(message) = &mut self.first {
            message.payload = copy(&message.payload);
        }
        self.more = self.more.copied();
    }

    /// Removes and returns the first message, if others follow it.
    pub(crate) fn take_first(&mut self) -> Option<Event> {
        let Event::Message(message) = &mut self.first else { return None };
        let payload = std::mem::replace(&mut message.payload, self.more.skip(1)?);
        let first = Message { topic: message.topic.clone(), payload, ..*message };
        message.sequence = message.sequence.saturating_add(1);
        Some(Event::Message(first))
    }

    /// Returns the last event, or the first one of several.
    pub(crate) fn into_first(self) -> Event {
        self.first
    }

    /// Returns the events one by one.
    pub(crate) fn into_events(self) -> impl Iterator<Item = Event> {
        let mut run = Some(self);
        std::iter::from_fn(move || {
            let first = run.as_mut()?.take_first();
            first.or_else(|| run.take().map(Self::into_first))
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use macula_core::identity::Keypair;

    use super::super::super::message::{Event, Message, Priority, Qos};
    use super::EventRun;

    #[test]
    fn event_run_is_read_message_by_message() {
        let message = |sequence, payload: &'static str| Message {
            topic: "a".parse().unwrap(),
            payload: payload.into(),
            publisher: Keypair::from_seed([1; 32]).node_id(),
            life: 3,
            sequence,
            qos: Qos::AtMostOnce,
            priority: Priority::Normal,
            is_replayed: false,
        };
        let more = vec![Bytes::from("two"), Bytes::from("three")];
        let mut run = EventRun::new(message(7, "one"), more.into());
        assert_eq!((run.count(), run.payload_len()), (3, 11));
        let expected = [message(7, "one"), message(8, "two"), message(9, "three")];
        let expected = expected.map(Event::Message);
        let read = |run: &EventRun| run.clone().into_events().collect::<Vec<_>>();
        assert_eq!(read(&run), expected);
        run.copy_payloads(|payload| Bytes::copy_from_slice(payload));
        assert_eq!(read(&run), expected);
        assert_eq!(run.take_first().as_ref(), Some(&expected[0]));
        assert_eq!(read(&run), expected[1..]);
    }
}
