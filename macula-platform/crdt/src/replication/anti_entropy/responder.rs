//! Anti-entropy on the side that responds.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::settings::ms;

use super::key_hashes::KeyHashIndex;
use super::session::{SyncOffer, SyncResponder, SyncSessionId, WantedKeys};
use crate::codec::count;
use crate::context::DotSet;
use crate::replication::message::{KeyStates, Message, SymbolRange};
use crate::replication::replica::{Replica, Timer};

/// Divisor of the key count. A peer with fewer keys than the quotient requests all of them.
pub(super) const PAGING_DIVISOR: u64 = 4;

/// Maximum number of symbols: a multiple of the number of keys, and a constant that is added.
const SYMBOLS_PER_KEY_MAX: u64 = 4;
const SYMBOLS_EXTRA_MAX: u64 = 8_192;

/// Returns the most symbols that a session needs if the responder has this number of keys. Each symbol
/// reveals one id at most.
pub(super) const fn symbols_max(keys: u64) -> u64 {
    keys.saturating_mul(SYMBOLS_PER_KEY_MAX).saturating_add(SYMBOLS_EXTRA_MAX)
}

impl Replica {
    /// Handles a message of a session that the peer has started.
    pub(super) fn respond(&mut self, now: Instant, from: u64, message: Message) {
        let id = |session| SyncSessionId { peer: from, session };
        match message {
            Message::Open { session, keys, summary, is_forced } => {
                self.on_open(now, id(session), keys, summary, is_forced);
            }
            Message::More { session, from: start, to, context } => {
                self.send_symbols(now, id(session), start..to, context);
            }
            Message::Want { session, ids } => self.send_requested(now, id(session), &ids),
            Message::Page { session, after } => self.send_page(now, id(session), after),
            Message::Offer { session, common, ids } => {
                self.on_offer(now, id(session), common, ids);
            }
            Message::Slots { session, first, slots } => {
                self.on_offered_states(now, id(session), first, &slots);
            }
            // Other messages belong to a session that was aborted.
            _ => {}
        }
    }

    fn on_open(
        &mut self,
        now: Instant,
        id: SyncSessionId,
        keys: u64,
        summary: u64,
        is_forced: bool,
    ) {
        if !is_forced && summary == self.summary() {
            let number = self.buffer.seal();
            self.mark_synced_to(now, id.peer, number);
            if let Some(peer) = self.peers.get_mut(&id.peer) {
                peer.set_synced();
            }
            return self.send(id.peer, &Message::Equal { session: id.session });
        }

        if !self.responding.contains_key(&id) {
            // A peer has one session with this replica at a time.
            self.responding.retain(|other, _| other.peer != id.peer);
            let ours = count(self.bucket.len());
            let pages = keys.saturating_mul(PAGING_DIVISOR) < ours;
            // Paging changes nothing here, so it can run beside another session.
            let is_busy =
                !pages && (self.active_response().is_some() || !self.yield_session(now, id.peer));
            if is_busy || self.responding.len() >= self.config.sessions_max {
                return self.send(id.peer, &Message::Close { session: id.session, refused: false });
            }

            let response = SyncResponder {
                last_message_at: now,
                context: self.bucket.context().clone(),
                number: self.buffer.seal(),
                keys: ours,
                pages,
                theirs: DotSet::default(),
                snapshot: None,
                requested: BTreeSet::new(),
                offer: None,
            };
            self.responding.insert(id, response);
        }

        if let Some(own) = self.refresh_session(now, id) {
            let begin = Message::Begin {
                session: id.session,
                context: own.context.clone(),
                keys: own.keys,
                pages: own.pages,
            };
            self.send(id.peer, &begin);
        }
    }

    /// Returns a session and extends its timeout. If there is none, asks the peer to end it too.
    fn refresh_session(&mut self, now: Instant, id: SyncSessionId) -> Option<&mut SyncResponder> {
        if !self.responding.contains_key(&id) {
            self.send(id.peer, &Message::Close { session: id.session, refused: false });
            return None;
        }

        if self.timers.get(Timer::SyncSessions).is_none() {
            self.timers.set(Timer::SyncSessions, now + self.idle_timeout());
        }
        let session = self.responding.get_mut(&id)?;
        session.last_message_at = now;
        Some(session)
    }

    /// Returns the timeout of an idle session.
    fn idle_timeout(&self) -> Duration {
        ms(self.config.step_ms) * (self.config.step_tries_max + 1)
    }

    fn abort(&mut self, now: Instant, id: SyncSessionId, refused: bool) {
        self.responding.remove(&id);
        self.send(id.peer, &Message::Close { session: id.session, refused });
        self.replay_deferred(now);
    }

    /// Drops sessions that have timed out.
    pub(crate) fn drop_sessions(&mut self, now: Instant) {
        let timeout = self.idle_timeout();
        self.responding.retain(|_, session| session.last_message_at + timeout > now);
        if let Some(first) = self.responding.values().map(|session| session.last_message_at).min() {
            self.timers.set(Timer::SyncSessions, first + timeout);
        }
        self.replay_deferred(now);
    }

    fn send_symbols(
        &mut self,
        now: Instant,
        id: SyncSessionId,
        range: Range<u64>,
        theirs: Option<DotSet>,
    ) {
        if self.refresh_session(now, id).is_none() {
            return;
        }
        let Some(own) = self.responding.get_mut(&id) else { return };
        // The first request has the peer's context, and a request after the offer is outdated.
        if own.offer.is_some() || (own.snapshot.is_none() && theirs.is_none()) {
            return;
        }

        if let Some(theirs) = theirs {
            own.theirs = theirs;
        }
        let bucket = &self.bucket;
        let (_, sketch) = own.snapshot.get_or_insert_with(|| {
            own.keys = count(bucket.len());
            let snapshot = KeyHashIndex::of(bucket, id.session);
            let sketch = snapshot.sketch();
            (snapshot, sketch)
        });

        let keys = own.keys;
        let Ok(start) = usize::try_from(range.start) else { return };
        let Ok(end) = usize::try_from(range.end) else { return };
        if start >= end || range.end > symbols_max(keys) {
            return self.abort(now, id, false);
        }

        let symbols =
            SymbolRange { from: range.start, keys, symbols: sketch.symbols(start..end).to_vec() };
        self.send(id.peer, &Message::Symbols { session: id.session, symbols });
    }

    fn send_requested(&mut self, now: Instant, id: SyncSessionId, ids: &[u64]) {
        let Some(own) = self.refresh_session(now, id) else { return };
        if own.offer.is_some() {
            // Repeated request that was already answered.
            return;
        }

        let snapshot = own.snapshot.as_ref().map(|(snapshot, _)| snapshot);
        let found = |key_id: &u64| snapshot?.find(*key_id).map(|(key, _)| Arc::clone(key));
        let keys: Option<Vec<Arc<str>>> = ids.iter().map(found).collect();
        let (Some(keys), Some(&first)) = (keys, ids.first()) else {
            return self.abort(now, id, false);
        };

        own.requested.extend(ids);
        let slots = self.states_of(keys.into_iter());
        self.send(id.peer, &Message::Slots { session: id.session, first, slots });
    }

    fn send_page(&mut self, now: Instant, id: SyncSessionId, after: Option<Arc<str>>) {
        if self.refresh_session(now, id).is_none() {
            return;
        }
        let (slots, last) = self.page_after(after.as_deref());
        self.send(id.peer, &Message::Paged { session: id.session, after, slots, last });
    }

    /// Returns the states after a key, and whether they are the last.
    fn page_after(&self, after: Option<&str>) -> (Vec<KeyStates>, bool) {
        let bound = after.map_or(Bound::Unbounded, Bound::Excluded);
        let slots = self.states_of(self.bucket.keys(bound).cloned());
        let end = slots.last().map(|found| Bound::Excluded(&*found.key));
        let last = end.is_none_or(|end| self.bucket.keys(end).next().is_none());
        (slots, last)
    }

    /// Handles an offer: the peer has joined all that it lacked, and lists what is missing here.
    fn on_offer(&mut self, now: Instant, id: SyncSessionId, common: u64, ids: Vec<u64>) {
        let Some(own) = self.refresh_session(now, id) else { return };
        if count(ids.len()) > symbols_max(own.keys) {
            return self.abort(now, id, false);
        }

        if own.offer.is_none() {
            // The keys that the peer has not requested must be equal on both sides. Otherwise it
            // has not found the whole difference, and neither side may claim the other's context.
            let Some((snapshot, _)) = own.snapshot.take() else { return };
            let requested = own.requested.iter().filter_map(|key_id| snapshot.find(*key_id));
            let both = requested.fold(snapshot.sum(), |sum, (_, rest)| sum.wrapping_sub(rest));
            let success = both == common;
            own.offer = Some(SyncOffer { wanted: WantedKeys::new(ids), success });

            let number = own.number;
            if success {
                self.mark_synced_to(now, id.peer, number);
            }
        }

        self.request_offered(now, id);
    }

    /// Requests the offered data, or ends the session if nothing is left.
    fn request_offered(&mut self, now: Instant, id: SyncSessionId) {
        let Some(own) = self.responding.get(&id) else { return };
        let Some(offer) = own.offer.as_ref() else { return };
        if offer.success && !offer.wanted.is_empty() {
            let ids = offer.wanted.next();
            return self.send(id.peer, &Message::Want { session: id.session, ids });
        }

        let success = offer.success;
        let context = own.theirs.clone();
        if success {
            if self.claim(&context).is_err() {
                return self.abort(now, id, true);
            }
            self.pending.stale = true;
            if let Some(peer) = self.peers.get_mut(&id.peer) {
                peer.set_synced();
            }
        }

        self.send(id.peer, &Message::Done { session: id.session, success });
        self.replay_deferred(now);
    }

    fn on_offered_states(
        &mut self,
        now: Instant,
        id: SyncSessionId,
        first: u64,
        slots: &[KeyStates],
    ) {
        let Some(own) = self.refresh_session(now, id) else { return };
        let ids =
            own.offer.as_mut().and_then(|offer| offer.wanted.take_answered(first, slots.len()));
        let Some(ids) = ids else { return };

        let context = own.theirs.clone();
        if self.join_received(now, slots.iter().take(ids.len()), &context).is_err() {
            return self.abort(now, id, true);
        }
        self.request_offered(now, id);
    }
}
