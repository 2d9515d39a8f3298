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

mod key_hashes;
pub(crate) mod riblt;
pub(crate) mod session;

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::settings::ms;

use super::message::{KeyStates, Message, SymbolRange};
use super::peer::CrdtPeerState;
use super::replica::{Replica, Timer};
use crate::codec::count;
use crate::context::DotSet;
use crate::limits::UpdateRefused;
use crate::state::State;
use key_hashes::KeyHashIndex;
use riblt::SymbolDecoder;
use session::{
    SyncInitiator, SyncOffer, SyncResponder, SyncSessionId, SyncStep, WantedKeys, symbols_max,
};

/// Minimum and maximum number of symbols per request.
const REQUEST_SYMBOLS_MIN: u64 = 32;
const REQUEST_SYMBOLS_MAX: u64 = 32_768;

/// Number of periodic sessions of which one compares all states, even if the summaries are equal.
const FORCED_SYNC_INTERVAL: u64 = 8;

/// Maximum delay before another attempt if a session was not possible, in milliseconds.
const RETRY_DELAY_MS_MAX: u64 = 150;

/// Divisor of the key count. A peer with fewer keys than the quotient requests all of them.
const PAGING_DIVISOR: u64 = 4;

/// Returns the number of dots.
fn dot_count(context: &DotSet) -> u64 {
    context.spans().fold(0, |sum: u64, (first, last)| {
        sum.saturating_add(last.saturating_sub(first.counter).saturating_add(1))
    })
}

// Steps that both sides share.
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

// The side that starts a session.
impl Replica {
    /// Schedules an anti-entropy session after a random delay of at most `delay_ms_max`.
    pub(crate) fn sync_soon(&mut self, now: Instant, delay_ms_max: u64) {
        let soon = now + ms(self.rng.gen_range(delay_ms_max + 1));
        if self.timers.get(Timer::Sync).is_none_or(|at| at > soon) {
            self.timers.set(Timer::Sync, soon);
        }
    }

    /// Starts a session with a member that needs it, or with any member if it is time.
    pub(crate) fn sync(&mut self, now: Instant) {
        let is_off = planted!(self.bug, crate::replication::ReplicationDefect::NeverLooks)
            && self.stats.compared > 0;
        if self.initiated.is_some() || is_off {
            return;
        }
        if self.active_response().is_some() {
            return self.sync_soon(now, RETRY_DELAY_MS_MAX);
        }

        // A member with a known difference comes first. Otherwise a periodic session takes any.
        let is_due = *self.sync_at.get_or_insert(now) <= now;
        let needs_sync = self.peers.iter().filter(|(_, peer)| peer.is_due(now));
        let mut candidates: Vec<u64> = needs_sync.map(|(node, _)| *node).collect();
        let has_cause = !candidates.is_empty();
        if !has_cause && is_due {
            candidates = self.active_peers();
        }
        let index = usize::try_from(self.rng.gen_range(count(candidates.len())));
        let peer = index.ok().and_then(|index| candidates.get(index).copied());

        if is_due {
            // The interval is random, between a half and one and a half of `sync_ms`.
            let half = self.config.sync_ms / 2;
            let wait = half + self.rng.gen_range(self.config.sync_ms.max(1)) + 1;
            self.sync_at = Some(now + ms(wait));
        }

        let Some(peer) = peer else {
            return self.plan_sync();
        };

        if !has_cause {
            self.syncs += 1;
        }
        let is_forced = !has_cause && self.syncs.is_multiple_of(FORCED_SYNC_INTERVAL);
        let session = self.rng.next_u64();
        // If the summaries are equal, the peer has all local changes up to this number.
        let number = self.buffer.seal();
        self.initiated = Some(SyncInitiator::new(peer, session, is_forced, number));
        self.request_step(now);
        self.request_member_table(peer);
    }

    /// Schedules the next session: one that no known difference causes, or one with a member that
    /// is paused.
    fn plan_sync(&mut self) {
        let paused = self.peers.values().filter_map(CrdtPeerState::pause_end).min();
        let has_active_peer = self.peers.values().any(|peer| peer.active);
        let regular = if has_active_peer { self.sync_at } else { None };
        self.schedule(Timer::Sync, regular.into_iter().chain(paused).min());
    }

    /// Sends the request of the current step.
    fn request_step(&mut self, now: Instant) {
        let summary = self.summary();
        let Some(session) = &self.initiated else { return };
        let peer = session.peer;
        let request = session.request(count(self.bucket.len()), summary);
        self.send(peer, &request);
        self.timers.set(Timer::SyncStep, now + ms(self.config.step_ms));
    }

    /// Repeats the request of the current step, or aborts the session after too many attempts.
    pub(crate) fn repeat_step(&mut self, now: Instant) {
        let tries_max = self.config.step_tries_max;
        let Some(session) = &mut self.initiated else { return };
        session.tries += 1;
        if session.tries <= tries_max {
            return self.request_step(now);
        }

        let peer = session.peer;
        self.finish_sync(now, false);
        self.mark_unresponsive(now, peer);
    }

    /// Proceeds to another step.
    fn proceed(&mut self, now: Instant, step: SyncStep) {
        if let Some(session) = &mut self.initiated {
            session.step = step;
            session.tries = 0;
            self.request_step(now);
        }
    }

    /// Ends the session that this replica has started, and schedules the next one.
    fn finish_sync(&mut self, now: Instant, success: bool) {
        let Some(session) = self.initiated.take() else { return };
        self.timers.clear(Timer::SyncStep);
        if success {
            self.stats.compared += 1;
        } else {
            self.stats.given_up += 1;
        }

        if let Some(peer) = self.peers.get_mut(&session.peer) {
            if success {
                peer.set_synced();
            } else {
                peer.needs_sync = true;
            }
        }
        self.pending.stale = true;

        if self.peers.values().any(|peer| peer.is_due(now)) {
            let is_urgent = success && self.is_sync_awaited();
            self.sync_soon(now, if is_urgent { 0 } else { RETRY_DELAY_MS_MAX });
        } else {
            self.plan_sync();
        }
        self.replay_deferred(now);

        if success {
            self.confirm_adoption();
            self.catches_up_until = None;
            self.repeat_removals(now);
        }
    }

    /// Aborts the session because one side has no capacity for the other's data. Retries become
    /// less and less frequent.
    fn on_sync_refused(&mut self, now: Instant) {
        let pause_max = ms(self.config.sync_ms);
        if let Some(session) = &self.initiated
            && let Some(peer) = self.peers.get_mut(&session.peer)
        {
            peer.refuse(now, pause_max);
        }
        self.finish_sync(now, false);
    }

    /// Cancels a local session that was only requested, if a peer with a smaller id requests one.
    /// Returns `true` if no local session is left.
    fn yield_session(&mut self, now: Instant, to: u64) -> bool {
        let Some(session) = &self.initiated else { return true };
        let yields = session.is_open() && to < self.node;
        if yields {
            self.initiated = None;
            self.timers.clear(Timer::SyncStep);
            self.sync_soon(now, RETRY_DELAY_MS_MAX);
        }
        yields
    }

    /// Ends all sessions, because the compared data is no longer valid.
    pub(crate) fn end_sessions(&mut self, now: Instant) {
        self.responding.clear();
        self.finish_sync(now, false);
    }

    /// Ends sessions with a node that has restarted, since it may lack what it had reported before.
    pub(crate) fn end_sessions_with(&mut self, now: Instant, node: u64) {
        self.responding.retain(|id, _| id.peer != node);
        self.deferred.retain(|push| push.from != node);
        if self.initiated.as_ref().is_some_and(|session| session.peer == node) {
            self.finish_sync(now, false);
        } else {
            self.replay_deferred(now);
        }
    }

    /// Handles a message that belongs to a session.
    pub(crate) fn on_sync_message(&mut self, now: Instant, from: u64, message: Message) {
        let is_own = |session| {
            self.initiated.as_ref().is_some_and(|own| own.peer == from && own.session == session)
        };
        match message {
            Message::Equal { session } if is_own(session) => self.on_equal(now),
            Message::Close { session, refused: true } if is_own(session) => {
                self.on_sync_refused(now);
            }
            Message::Close { session, .. } if is_own(session) => self.finish_sync(now, false),
            Message::Begin { session, context, keys, pages } if is_own(session) => {
                self.on_begin(now, context, keys, pages);
            }
            Message::Symbols { session, symbols } if is_own(session) => {
                self.decode_symbols(now, &symbols);
            }
            Message::Slots { session, first, slots } if is_own(session) => {
                self.on_fetched(now, first, &slots);
            }
            Message::Paged { session, after, slots, last } if is_own(session) => {
                self.on_page(now, after, &slots, last);
            }
            Message::Want { session, ids } if is_own(session) => {
                self.send_offered(now, session, &ids);
            }
            Message::Done { session, success } if is_own(session) => self.on_done(now, success),
            other => self.respond(now, from, other),
        }
    }

    fn on_equal(&mut self, now: Instant) {
        let session = self.initiated.as_ref().filter(|session| session.is_open());
        let Some(&SyncInitiator { peer, number, .. }) = session else { return };

        self.mark_synced_to(now, peer, number);
        self.finish_sync(now, true);
    }

    fn on_begin(&mut self, now: Instant, theirs: DotSet, keys: u64, pages: bool) {
        let session = self.initiated.as_mut().filter(|session| session.is_open());
        let Some(session) = session else { return };
        session.theirs = theirs;
        if pages {
            return self.proceed(now, SyncStep::Page(None));
        }

        session.number = self.buffer.seal();
        session.ours = self.bucket.context().clone();
        session.snapshot = KeyHashIndex::of(&self.bucket, session.session);
        session.decoder = SymbolDecoder::new(session.snapshot.sketch());

        // The dots that only one side has seen estimate the number of differing keys. Decoding
        // takes about 1.4 symbols for each.
        let SyncInitiator { ours, theirs, .. } = &*session;
        let differing =
            dot_count(&ours.minus(theirs)).saturating_add(dot_count(&theirs.minus(ours)));
        let keys = keys.saturating_add(count(self.bucket.len()));
        let to = differing.min(keys).saturating_mul(11) / 8;
        let to = to.clamp(REQUEST_SYMBOLS_MIN, REQUEST_SYMBOLS_MAX);
        self.proceed(now, SyncStep::Decode { to });
    }

    fn decode_symbols(&mut self, now: Instant, range: &SymbolRange) {
        let Some(session) = self.initiated.as_mut() else { return };
        let is_next = matches!(session.step, SyncStep::Decode { .. })
            && range.from == count(session.decoder.len())
            && !range.symbols.is_empty();
        if !is_next {
            return;
        }

        // A peer with more keys sends pages, and no symbols.
        let keys_max = count(self.bucket.len() + 1).saturating_mul(PAGING_DIVISOR);
        if count(session.decoder.len() + range.symbols.len()) > symbols_max(keys_max) {
            return self.finish_sync(now, false);
        }

        session.decoder.take(&range.symbols);
        let len = count(session.decoder.len());
        if !session.decoder.is_done() {
            let to = len + (len / 8).clamp(REQUEST_SYMBOLS_MIN, REQUEST_SYMBOLS_MAX);
            return self.proceed(now, SyncStep::Decode { to });
        }

        // The peer later compares `common` with its own sum, which shows a wrong result of
        // decoding.
        let (theirs, ours) = session.decoder.found();
        session.decoder = SymbolDecoder::default();
        session.common = session.snapshot.sum();
        for id in ours {
            let Some((key, rest)) = session.snapshot.find(id) else {
                return self.finish_sync(now, false);
            };
            session.only_ours.insert(Arc::clone(key), id);
            session.common = session.common.wrapping_sub(rest);
        }

        session.wanted = WantedKeys::new(theirs);
        self.fetch(now);
    }

    /// Requests the data that only the peer has. Once all of it is here, offers the data that the
    /// peer lacks.
    fn fetch(&mut self, now: Instant) {
        let Some(session) = self.initiated.as_mut() else { return };
        if !session.wanted.is_empty() {
            return self.proceed(now, SyncStep::Fetch);
        }

        // The peer does not have the keys that are left in `only_ours`. What it had seen of them it
        // has removed, which the join with no states repeats here. The rest is offered.
        let theirs = session.theirs.clone();
        for (key, id) in std::mem::take(&mut session.only_ours) {
            let absent = KeyStates { key: Arc::clone(&key), states: Vec::new() };
            if self.join_states(now, &absent, &theirs).is_err() {
                return self.on_sync_refused(now);
            }
            let is_left = !self.bucket.slot(&key).is_empty();
            if is_left && let Some(session) = &mut self.initiated {
                session.offers.insert(id, key);
            }
        }
        self.proceed(now, SyncStep::Offer);
    }

    fn on_fetched(&mut self, now: Instant, first: u64, slots: &[KeyStates]) {
        let Some(session) = self.initiated.as_mut() else { return };
        if !matches!(session.step, SyncStep::Fetch) {
            return;
        }
        let Some(ids) = session.wanted.take_answered(first, slots.len()) else { return };

        let theirs = session.theirs.clone();
        if self.join_received(now, slots.iter().take(ids.len()), &theirs).is_err() {
            return self.on_sync_refused(now);
        }

        // A key that still differs after the join has updates that the peer lacks.
        let Some(session) = self.initiated.as_mut() else { return };
        for (id, found) in ids.into_iter().zip(slots) {
            session.only_ours.remove(&found.key);
            if !found.are_in(&self.bucket) {
                session.offers.insert(id, Arc::clone(&found.key));
            }
        }

        self.fetch(now);
    }

    /// Sends the peer the offered states that it has requested.
    fn send_offered(&mut self, now: Instant, session: u64, ids: &[u64]) {
        let Some(own) = self.initiated.as_mut() else { return };
        own.tries = 0;
        let peer = own.peer;

        let keys: Option<Vec<_>> = ids.iter().map(|id| own.offers.get(id).cloned()).collect();
        if let Some(keys) = keys
            && let Some(&first) = ids.first()
        {
            let slots = self.states_of(keys.into_iter());
            self.send(peer, &Message::Slots { session, first, slots });
            self.timers.set(Timer::SyncStep, now + ms(self.config.step_ms));
        }
    }

    fn on_done(&mut self, now: Instant, success: bool) {
        let session = self.initiated.as_mut();
        let Some(session) = session.filter(|own| matches!(own.step, SyncStep::Offer)) else {
            return;
        };

        let peer = session.peer;
        let number = session.number;
        if success {
            let theirs = std::mem::take(&mut session.theirs);
            if self.claim(&theirs).is_err() {
                return self.on_sync_refused(now);
            }
            self.mark_synced_to(now, peer, number);
        }
        self.finish_sync(now, success);
    }

    fn on_page(&mut self, now: Instant, after: Option<Arc<str>>, slots: &[KeyStates], last: bool) {
        let Some(session) = self.initiated.as_ref() else { return };
        let is_next = matches!(&session.step, SyncStep::Page(requested) if *requested == after);
        if !is_next || (slots.is_empty() && !last) {
            return;
        }

        let peer = session.peer;
        let theirs = session.theirs.clone();

        // A page has all keys of the peer up to its last one, and the last page has all remaining
        // ones. So the peer does not have the other local keys in that range.
        let end = if last { None } else { slots.last().map(|found| Arc::clone(&found.key)) };
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let own = self.bucket.keys(from).cloned();
        let own = own.take_while(|key| end.as_ref().is_none_or(|end| key <= end));
        let absent: Vec<KeyStates> = own
            .filter(|key| slots.binary_search_by(|found| found.key.cmp(key)).is_err())
            .map(|key| KeyStates { key, states: Vec::new() })
            .collect();

        if self.join_received(now, slots.iter().chain(&absent), &theirs).is_err() {
            return self.on_sync_refused(now);
        }
        if end.is_some() {
            return self.proceed(now, SyncStep::Page(end));
        }

        if self.claim(&theirs).is_err() {
            return self.on_sync_refused(now);
        }
        self.finish_sync(now, true);

        // Paging does not send the peer what it lacks.
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.needs_sync = true;
            self.sync_soon(now, RETRY_DELAY_MS_MAX);
        }
    }
}

// The side that responds.
impl Replica {
    /// Handles a message of a session that the peer has started.
    fn respond(&mut self, now: Instant, from: u64, message: Message) {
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
