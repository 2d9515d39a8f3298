//! Calls that wait at an entity for a turn.
//!
//! A call is *queued* until its turn starts. A turn can *park* its call with a reply. A later turn can then wake the call, which
//! runs again. Otherwise the reply leaves when the wait is over.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use macula_core::clock::deadline_after;

use super::awaited::{Awaited, Step};
use super::messages::CallResponder;
use crate::rows::own::{CallParking, TurnWakes};
use crate::rows::record::EntityRecord;
use crate::wire::{CallAttempt, EntityCallId};

#[derive(Debug)]
pub(super) struct WaitingCall {
    pub(super) attempt: Box<CallAttempt>,
    pub(super) responder: CallResponder,
    pub(super) deadline: Instant,
    /// Replies to the caller that were read from their rows.
    pub(super) stored: Option<Box<EntityRecord>>,
    /// True for a retry that has waited behind a deletion.
    pub(super) is_overtaken: bool,
    /// Time at which the call was first parked. A call that is parked again waits no longer in total.
    parked_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct ParkedCall {
    pub(super) call: WaitingCall,
    pub(super) reply: ParkedReply,
    parking: CallParking,
    until: Instant,
}

/// Reply of the turn that has parked a call.
#[derive(Debug)]
pub(super) struct ParkedReply {
    pub(super) body: Bytes,
    /// True if that turn has added to a commit. If a full store refuses the commit, the caller has to learn that.
    pub(super) has_written: bool,
}

#[derive(Debug, Default)]
pub(super) struct EntityCalls {
    queued: VecDeque<WaitingCall>,
    /// Parked calls, the oldest first. Their waits differ in length.
    parked: VecDeque<ParkedCall>,
}

impl WaitingCall {
    pub(super) const fn new(
        attempt: Box<CallAttempt>,
        responder: CallResponder,
        deadline: Instant,
    ) -> Self {
        Self { attempt, responder, deadline, stored: None, is_overtaken: false, parked_at: None }
    }
}

impl EntityCalls {
    pub(super) fn queued(&self) -> impl ExactSizeIterator<Item = &WaitingCall> {
        self.queued.iter()
    }

    /// Returns the call whose turn is next.
    pub(super) fn first(&self) -> Option<&WaitingCall> {
        self.queued.front()
    }

    /// Returns the number of queued and parked calls.
    #[cfg(any(test, feature = "harness"))]
    pub(super) fn count(&self) -> usize {
        self.queued.len() + self.parked.len()
    }

    /// Queues a call. The repair of an operator comes before all others, because they may wait for it.
    pub(super) fn push(&mut self, call: WaitingCall) {
        if call.attempt.is_repair() {
            self.queued.push_front(call);
        } else {
            self.queued.push_back(call);
        }
    }

    pub(super) fn pop(&mut self) -> Option<WaitingCall> {
        self.queued.pop_front()
    }

    /// Makes a call the first one again, because its turn has to wait for an event. Returns the step that waits.
    pub(super) fn delay(&mut self, call: WaitingCall, awaited: Awaited) -> Step {
        self.queued.push_front(call);
        Step::Wait(awaited)
    }

    /// Removes the first call if its time limit has passed. A later call is checked when it is the first one.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<WaitingCall> {
        self.queued.pop_front_if(|call| call.deadline <= now)
    }

    /// Removes the latest attempt of a call from the queue.
    pub(super) fn remove(&mut self, id: EntityCallId) -> Option<WaitingCall> {
        let index = self.queued.iter().rposition(|call| call.attempt.id == id)?;
        self.queued.remove(index)
    }

    pub(super) fn take_queued(&mut self) -> VecDeque<WaitingCall> {
        std::mem::take(&mut self.queued)
    }

    /// Removes the queued calls that a function selects. The function may also change the calls that stay.
    pub(super) fn extract(
        &mut self,
        mut is_selected: impl FnMut(&mut WaitingCall) -> bool,
    ) -> Vec<WaitingCall> {
        let mut selected = Vec::new();
        for mut call in self.take_queued() {
            if is_selected(&mut call) {
                selected.push(call);
            } else {
                self.queued.push_back(call);
            }
        }
        selected
    }

    /// Frees the memory of a long queue. Most calls find their entity idle, and so need no allocation.
    pub(super) fn shrink(&mut self) {
        self.queued.shrink_to(1);
    }

    pub(super) fn park(
        &mut self,
        now: Instant,
        mut call: WaitingCall,
        parking: CallParking,
        reply: ParkedReply,
    ) {
        let parked_at = *call.parked_at.get_or_insert(now);
        let until = deadline_after(parked_at, parking.wait).min(call.deadline);
        self.parked.push_back(ParkedCall { call, reply, parking, until });
    }

    /// Moves the parked calls that a turn wakes to the front of the queue, and drops their replies.
    pub(super) fn wake(&mut self, wakes: &TurnWakes) {
        let mut woken = Vec::new();
        for signal in &wakes.signals {
            while let Some(parked) = self.take_parked(|parked| parked.parking.signal == *signal) {
                woken.push(parked.call);
            }
        }
        if wakes.wakes_one
            && let Some(parked) = self.take_parked(|parked| parked.parking.takes_any)
        {
            woken.push(parked.call);
        }

        for call in woken.into_iter().rev() {
            self.queued.push_front(call);
        }
    }

    /// Removes a parked call whose wait a turn ends.
    pub(super) fn pop_released(&mut self, wakes: &TurnWakes) -> Option<ParkedCall> {
        self.take_parked(|parked| wakes.releases.contains(&parked.parking.signal))
    }

    /// Removes a parked call whose wait is over.
    pub(super) fn pop_waited(&mut self, now: Instant) -> Option<ParkedCall> {
        self.take_parked(|parked| parked.until <= now)
    }

    pub(super) fn pop_parked(&mut self) -> Option<ParkedCall> {
        self.parked.pop_front()
    }

    /// Returns the next time at which [`pop_expired`](Self::pop_expired) or [`pop_waited`](Self::pop_waited) has a call.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let waits = self.parked.iter().map(|parked| parked.until);
        waits.chain(self.first().map(|call| call.deadline)).min()
    }

    fn take_parked(&mut self, matches: impl Fn(&ParkedCall) -> bool) -> Option<ParkedCall> {
        let index = self.parked.iter().position(matches)?;
        self.parked.remove(index)
    }
}
