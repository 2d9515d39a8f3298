//! Anti-entropy: two members find the differences of their data, and exchange them.
//!
//! ```text
//! initiator                       responder
//! Open (hash of the context) ->
//!                              <- Equal, and it is done; or Begin (context)
//! More                       ->
//!                              <- Symbols, until all ids are known that only one of both has
//! Want (ids)                 ->
//!                              <- Slots, which are joined
//! Offer (ids, context)       ->    of what the responder lacks
//!                              <- Want
//! Slots                      ->
//!                              <- Done
//! ```
//!
//! An id stands for a key with all its states. Both sides join the states that only one of them
//! has, and examine nothing else. Then each has seen everything that the other had seen at the
//! start, and may claim it. If the initiator has almost no data, it requests everything, page by
//! page.
//!
//! Each request is repeated until it is answered, so no state is stored for a peer that is gone. A
//! session belongs to one incarnation of the peer. If the peer restarts the session ends, since the
//! peer may have lost its earlier data.
//!
//! The context that a side will claim counts as seen from the start of the session. Suppose a
//! change arrives late, and the peer had seen it. The peer may have removed it since, and nothing
//! would report that. Such a change waits until the session is over. For the same reason a replica
//! takes part in one session at a time.

mod initiator;
mod key_hashes;
mod responder;
pub(crate) mod riblt;
pub(crate) mod session;

use std::sync::Arc;
use std::time::Instant;

use super::message::KeyStates;
use super::replica::Replica;
use crate::context::DotSet;
use crate::limits::UpdateRefused;
use crate::state::State;
use session::SyncResponder;

impl Replica {
    /// Returns the session in progress that another member has started.
    fn active_response(&self) -> Option<&SyncResponder> {
        self.responding.values().find(|session| session.is_active())
    }

    /// Returns the peer of each session, and the number of spans in its context.
    pub(super) fn session_spans(&self) -> impl Iterator<Item = (u64, usize)> {
        let responding = self.responding.iter().map(|(id, own)| (id.peer, own.theirs.spans_len()));
        responding.chain(self.initiated.iter().map(|own| (own.peer, own.theirs.spans_len())))
    }

    /// Returns `true` if a change must wait for the end of the current session. Such a change is new
    /// here, but the peer had seen it, and may have removed it.
    pub(crate) fn is_early<'a>(&self, states: impl Iterator<Item = &'a State>) -> bool {
        let responding = self.active_response().map(|session| &session.theirs);
        let initiated = self.initiated.as_ref().map(|session| &session.theirs);
        let claims = responding.into_iter().chain(initiated).filter(|claims| !claims.is_empty());
        let claims: Vec<&DotSet> = claims.collect();

        if claims.is_empty() {
            return false;
        }

        let seen = self.bucket.context();
        let mut is_early = false;
        for state in states {
            state.visit(&mut |dot| {
                let is_claimed = claims.iter().any(|claims| claims.contains(dot));
                is_early |= is_claimed && !seen.contains(dot);
            });
        }
        is_early
    }

    /// Joins states that a peer has sent, which had seen `context`.
    fn join_received<'a>(
        &mut self,
        now: Instant,
        mut received: impl Iterator<Item = &'a KeyStates>,
        context: &DotSet,
    ) -> Result<(), UpdateRefused> {
        received.try_for_each(|states| {
            self.stats.fetched += 1;
            self.join_states(now, states, context)
        })
    }

    /// Returns the states of some keys, as many as fit into one response, but at least the first.
    fn states_of(&self, keys: impl Iterator<Item = Arc<str>>) -> Vec<KeyStates> {
        let len_max = (4 * self.config.frame_len_max).min(self.config.message_len_max / 2);
        let mut slots = Vec::new();
        let mut len = 0;
        for key in keys {
            let weights = self.bucket.slot(&key).iter().map(|entry| entry.state().weight());
            len += key.len() + weights.sum::<usize>();
            if !slots.is_empty() && len > len_max {
                break;
            }
            slots.push(KeyStates::of(&self.bucket, key));
        }
        slots
    }
}
