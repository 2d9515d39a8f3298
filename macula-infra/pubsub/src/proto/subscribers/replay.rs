//! Progress of the replays that subscriptions have requested from publishers.

use std::collections::BTreeMap;

use macula_core::identity::NodeId;

use super::super::api::Output;
use super::super::ids::{PublisherIncarnation, SubId};
use super::super::message::ReplayRequest;
use super::{LocalSubscription, MessageOrigin, REPLAYED_MAX, Replayed, Subscribers};

impl Subscribers {
    /// Returns the replay request of a subscription.
    pub(crate) fn replay_request(&self, id: SubId) -> Option<ReplayRequest> {
        self.subs.get(&id).map(|sub| sub.spec.replay_request(id))
    }

    /// Returns the replay request of a subscription, unless the publisher has completed the replay.
    pub(crate) fn pending_replay(
        &self,
        id: SubId,
        publisher: NodeId,
        incarnation: PublisherIncarnation,
    ) -> Option<ReplayRequest> {
        let replayed = self.subs.get(&id)?.spec.replayed.get(&publisher);
        let is_complete = replayed.is_some_and(|replayed| {
            // `flows` has a bit for each of the eight flows.
            replayed.incarnation == incarnation.node && replayed.flows == u8::MAX
        });
        if is_complete { None } else { self.replay_request(id) }
    }

    /// Returns the replay requests of subscriptions in a prefix that a publisher has not completed.
    pub(crate) fn pending_replays_in(
        &self,
        prefix: &str,
        publisher: NodeId,
        incarnation: PublisherIncarnation,
    ) -> impl Iterator<Item = ReplayRequest> {
        let members = self.interests.get(prefix).into_iter().flat_map(BTreeMap::values);
        let ids = members.flat_map(|members| members.subs.intersection(&self.replaying));
        ids.filter_map(move |id| self.pending_replay(*id, publisher, incarnation))
    }

    /// Returns `true` if a subscription gets new messages of the publisher, and not only replayed
    /// ones.
    pub(super) fn is_live(&self, sub: &LocalSubscription, origin: MessageOrigin) -> bool {
        !self.replaying.contains(&sub.id) || sub.spec.replay_end(origin).is_some()
    }

    /// Removes the replay progress of a publisher that is gone.
    pub(crate) fn forget_publisher(&mut self, publisher: NodeId) {
        for id in &self.replaying {
            let sub = self.subs.get_mut(id);
            if sub.is_some_and(|sub| sub.spec.replayed.remove(&publisher).is_some()) {
                self.replays.push_back(Output::Replayed { to: *id, publisher, replayed: None });
            }
        }
    }

    /// Records that a publisher has completed the replay of a flow.
    pub(crate) fn end_replay(&mut self, origin: MessageOrigin, id: SubId) {
        let Some(sub) = self.subs.get_mut(&id) else { return };
        let replayed = sub.replayed_by(origin);
        replayed.flows |= origin.flow.bit();
        let replayed = *replayed;

        if !sub.gaps.is_empty() {
            self.changed_gaps.insert(id);
            sub.emit_pending(&mut self.events);
        }

        sub.held.is_due = true;
        self.replays.push_back(Output::Replayed {
            to: id,
            publisher: origin.publisher,
            replayed: Some(replayed),
        });
        self.release_held(id);
    }
}

impl LocalSubscription {
    /// Returns the replay progress of a publisher.
    pub(super) fn replayed_by(&mut self, origin: MessageOrigin) -> &mut Replayed {
        let MessageOrigin { publisher, incarnation, .. } = origin;
        let all = &mut self.spec.replayed;
        if all.len() >= REPLAYED_MAX && !all.contains_key(&publisher) {
            all.pop_first();
        }

        let replayed = all.entry(publisher).or_insert_with(|| Replayed::new(incarnation.node));
        if replayed.incarnation != incarnation.node {
            *replayed = Replayed::new(incarnation.node);
        }
        replayed
    }

    /// Returns `true` if a replayed message is not a duplicate.
    pub(super) fn is_new(&mut self, origin: MessageOrigin, sequence: u64) -> bool {
        let replayed = self.replayed_by(origin);
        let Some(last) = replayed.last.get_mut(origin.flow.index()) else { return false };
        let is_complete = replayed.flows & origin.flow.bit() != 0;
        let is_new = sequence > *last && !is_complete;
        *last = sequence.max(*last);
        is_new
    }
}
