//! State of anti-entropy sessions, on both sides.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use super::key_hashes::KeyHashIndex;
use super::riblt::{Sketch, SymbolDecoder};
use crate::codec::count;
use crate::context::DotSet;
use crate::replication::message::Message;

/// Maximum number of symbols: a multiple of the number of keys, and a constant that is added.
const SYMBOLS_PER_KEY_MAX: u64 = 4;
const SYMBOLS_EXTRA_MAX: u64 = 8_192;

/// Returns the most symbols that a session needs if the responder has this number of keys. Each symbol
/// reveals one id at most.
pub(super) const fn symbols_max(keys: u64) -> u64 {
    keys.saturating_mul(SYMBOLS_PER_KEY_MAX).saturating_add(SYMBOLS_EXTRA_MAX)
}

/// Minimum and maximum number of ids per request: twice as many as the last response answered.
const IDS_MIN: usize = 32;
const IDS_MAX: usize = 1_024;

/// Ids of keys whose states are requested from the other side, some at a time.
#[derive(Debug, Default)]
pub(super) struct WantedKeys {
    ids: VecDeque<u64>,
    /// Number of ids per request.
    batch: usize,
}

impl WantedKeys {
    pub(super) fn new(ids: Vec<u64>) -> Self {
        Self { ids: ids.into(), batch: IDS_MIN }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Returns the ids of the next request.
    pub(super) fn next(&self) -> Vec<u64> {
        self.ids.iter().take(self.batch).copied().collect()
    }

    /// Removes and returns the first ids, which a response with `len` keys has answered. `first` is
    /// the first id of its request. Returns `None` if the response is out of date.
    pub(super) fn take_answered(&mut self, first: u64, len: usize) -> Option<Vec<u64>> {
        if self.ids.front() != Some(&first) {
            return None;
        }
        let len = len.min(self.ids.len());
        self.batch = (2 * len).clamp(IDS_MIN, IDS_MAX);
        Some(self.ids.drain(..len).collect())
    }
}

/// Step of a session, with the request that is repeated until it is answered.
#[derive(Debug, Default)]
pub(super) enum SyncStep {
    #[default]
    Open,
    Page(Option<Arc<str>>),
    /// Requests symbols up to an index.
    Decode {
        to: u64,
    },
    Fetch,
    Offer,
}

/// Session that this replica has started.
#[derive(Debug, Default)]
pub(crate) struct SyncInitiator {
    pub(super) peer: u64,
    pub(super) session: u64,
    pub(super) step: SyncStep,
    pub(super) tries: u32,
    /// True if the session is needed even if the summaries are equal.
    is_forced: bool,
    /// Number of the last local change at the start.
    pub(super) number: u64,
    /// Context of the peer at the start, and local context at the time of the snapshot.
    pub(super) theirs: DotSet,
    pub(super) ours: DotSet,
    pub(super) snapshot: KeyHashIndex,
    pub(super) decoder: SymbolDecoder,
    /// Keys that the peer has in another state.
    pub(super) wanted: WantedKeys,
    /// Keys that only this replica has, and the sum of the hashes that both sides have.
    pub(super) only_ours: BTreeMap<Arc<str>, u64>,
    pub(super) common: u64,
    /// Keys that the peer lacks, by id.
    pub(super) offers: BTreeMap<u64, Arc<str>>,
}

impl SyncInitiator {
    pub(super) fn new(peer: u64, session: u64, is_forced: bool, number: u64) -> Self {
        Self { peer, session, is_forced, number, ..Self::default() }
    }

    pub(super) const fn is_open(&self) -> bool {
        matches!(self.step, SyncStep::Open)
    }

    /// Returns the request of the current step, for a replica with this number of keys and this
    /// summary.
    pub(super) fn request(&self, keys: u64, summary: u64) -> Message {
        let session = self.session;
        match &self.step {
            SyncStep::Open => Message::Open { session, keys, summary, is_forced: self.is_forced },
            SyncStep::Page(after) => Message::Page { session, after: after.clone() },
            SyncStep::Decode { to } => {
                let from = count(self.decoder.len());
                let context = (from == 0).then(|| self.ours.clone());
                Message::More { session, from, to: *to, context }
            }
            SyncStep::Fetch => Message::Want { session, ids: self.wanted.next() },
            SyncStep::Offer => {
                let ids = self.offers.keys().copied().collect();
                Message::Offer { session, common: self.common, ids }
            }
        }
    }
}

/// Identity of a session that another member has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SyncSessionId {
    pub(super) peer: u64,
    pub(super) session: u64,
}

/// Session that another member has started.
#[derive(Debug)]
pub(crate) struct SyncResponder {
    /// Time of the last message.
    pub(super) last_message_at: Instant,
    /// Local context at the start, and number of the last local change.
    pub(super) context: DotSet,
    pub(super) number: u64,
    pub(super) keys: u64,
    /// True if the peer has so few keys that it requests all of them, page by page.
    pub(super) pages: bool,
    /// Context that the peer had before the session.
    pub(super) theirs: DotSet,
    /// Snapshot of which the peer has requested symbols.
    pub(super) snapshot: Option<(KeyHashIndex, Sketch)>,
    /// Ids that the peer has requested.
    pub(super) requested: BTreeSet<u64>,
    pub(super) offer: Option<SyncOffer>,
}

/// Data offered by the peer, as far as it is still missing here.
#[derive(Debug)]
pub(super) struct SyncOffer {
    pub(super) wanted: WantedKeys,
    /// True if both sides have the same sum of common hashes.
    pub(super) success: bool,
}

impl SyncResponder {
    /// Returns `true` if the session may still change data of this replica.
    pub(super) fn is_active(&self) -> bool {
        let is_over = |offer: &SyncOffer| offer.wanted.is_empty() || !offer.success;
        !self.pages && !self.offer.as_ref().is_some_and(is_over)
    }
}
