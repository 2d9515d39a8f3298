//! Details of the interests that publishers get: members of queue groups, drains and ages.

use std::time::Instant;

use macula_core::topic::Topic;

use super::super::message::{InterestEntry, InterestKey, InterestState};
use super::{InterestMembers, LocalRecipients, Subscribers};

impl InterestMembers {
    /// Returns the state that publishers get. The queue groups of a draining node are paused.
    pub(super) fn state(&self, interest: &InterestKey, is_draining: bool) -> InterestState {
        let is_closed = is_draining && interest.group.is_some();
        match self.subs.len() {
            0 => InterestState::Gone,
            len if len == self.short || is_closed => InterestState::Paused,
            _ => InterestState::Open,
        }
    }
}

impl Subscribers {
    /// Returns true if a subscription of a topic, outside of queue groups, holds back its publishers.
    pub(crate) fn is_behind(&self, topic: &Topic) -> bool {
        let is_short = |id| self.subs.get(id).is_some_and(|sub| sub.is_short);
        self.recipients(topic).plain.iter().any(is_short)
    }

    pub(crate) const fn is_draining(&self) -> bool {
        self.is_draining
    }

    /// Returns `true` if a subscription is a member of a queue group.
    pub(crate) const fn has_members(&self) -> bool {
        self.members > 0
    }

    /// Returns the number of queued events of the least loaded member of a group.
    pub(crate) fn backlog(&self, recipients: &LocalRecipients, group: &str) -> usize {
        let members = recipients.groups.get(group).into_iter().flatten();
        let specs = members.filter_map(|id| self.subs.get(id)).map(|sub| &sub.spec);
        specs.map(|spec| spec.capacity.messages - spec.free.messages).min().unwrap_or(0)
    }

    /// Pauses or resumes all queue groups.
    pub(crate) fn set_draining(&mut self, is_draining: bool) {
        self.is_draining = is_draining;
        let groups = self.interests.values().flatten().filter(|(key, _)| key.group.is_some());
        let changes = groups.map(|(key, members)| (key.clone(), members.state(key, is_draining)));
        self.changes.extend(changes);
    }

    /// Adds the number of members, or the age, to an entry that is sent now.
    pub(crate) fn describe(&self, now: Instant, entry: &mut InterestEntry) {
        let interests = self.interests.get(entry.pattern.prefix());
        let Some(members) = interests.and_then(|interests| interests.get(&entry.key())) else {
            return;
        };
        if entry.group.is_some() {
            let count = if self.is_draining { 0 } else { members.subs.len() };
            entry.members = u32::try_from(count).ok();
        } else if let Some(oldest) = members.subs.first().and_then(|id| self.subs.get(id)) {
            let age = oldest.spec.since.map(|since| now.saturating_duration_since(since));
            entry.age_ms = age.and_then(|age| u64::try_from(age.as_millis()).ok());
        }
    }
}
