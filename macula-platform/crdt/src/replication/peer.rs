//! Replication state of a peer.

use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;

use super::buffer::SeqSet;

/// Number of unanswered hello messages after which a node no longer counts as a possible member.
pub(super) const HELLOS_MAX: u32 = 6;

/// Number of refusals in a row after which the next anti-entropy session is delayed, and the first
/// delay. It doubles with each further refusal.
const REFUSALS_MAX: u32 = 4;
const PAUSE_INITIAL: Duration = Duration::from_millis(150);

/// Replication state of one peer.
#[derive(Debug, Default)]
pub(super) struct CrdtPeerState {
    /// True if the peer holds the bucket and answers.
    pub(super) active: bool,
    /// Last known start number of the peer, and the incarnation as which it writes since.
    pub(super) start: Option<u64>,
    pub(super) incarnation: u64,
    /// Local changes that the peer has, and with these those that it has refused.
    pub(super) acked: SeqSet,
    pub(super) settled: SeqSet,
    /// Last local change before the peer connected. It has the changes up to this one by
    /// anti-entropy.
    pub(super) from: u64,
    /// Changes that were sent and are not acknowledged, and number of retries.
    pub(super) in_flight: SeqSet,
    pub(super) tries: u32,
    /// True if the peer has reported, since it became reachable, whether it holds the bucket.
    pub(super) has_reported: bool,
    /// True if the peer's last report is that it does not hold the bucket.
    pub(super) lacks_bucket: bool,
    /// True if the peer has reported that it has no capacity for the data of this replica.
    pub(super) is_full: bool,
    /// True once this replica has got all data of the peer.
    pub(super) has_synced: bool,
    /// True if the peer had all data when this replica announced its departure.
    pub(super) is_successor: bool,
    /// Time of the peer's last connection.
    pub(super) connected_at: Option<Instant>,
    /// True if the peer may lack data that is not pushed, and so needs anti-entropy.
    pub(super) needs_sync: bool,
    /// Number of consecutive sessions in which one side had no capacity for the other's data, and
    /// end of the resulting pause.
    refusals: u32,
    paused_until: Option<Instant>,
    /// Number of unanswered hello messages, and time of the next one.
    pub(super) hellos: u32,
    pub(super) hello_at: Option<Instant>,
    /// Time since when the peer is unreachable.
    pub(super) unreachable_since: Option<Instant>,
    /// Time when the peer was last sent the member table.
    pub(super) members_sent_at: Option<Instant>,
    /// Hashes of the own table and of the peer's, when the own one was sent last in response to it.
    pub(super) members_difference: Option<(u64, u64)>,
    /// Time when the peer was last notified that its clock is ahead.
    pub(super) skew_reported_at: Option<Instant>,
}

impl CrdtPeerState {
    /// Records a hello message of the peer, with its start number and its incarnation.
    pub(super) fn identify(&mut self, start: u64, incarnation: u64) {
        self.hellos = 0;
        self.hello_at = None;
        self.unreachable_since = None;
        self.incarnation = incarnation;
        self.lacks_bucket = false;

        if self.start != Some(start) {
            // The peer may have lost what it had acknowledged.
            self.start = Some(start);
            self.active = false;
            self.is_successor = false;
            self.members_sent_at = None;
            self.forget_acks();
        }
    }

    /// Begins to push changes after `from`. The peer gets earlier ones by anti-entropy.
    pub(super) fn connect(&mut self, now: Instant, from: u64) {
        self.connected_at = Some(now);
        self.active = true;
        self.from = from;
        self.tries = 0;
        self.in_flight = SeqSet::default();
        self.needs_sync = true;
        self.resume();
    }

    /// Stops pushing changes. Hello messages begin again at once.
    pub(super) const fn disconnect(&mut self) {
        self.active = false;
        self.hellos = 0;
        self.hello_at = None;
    }

    /// Forgets which local changes the peer has acknowledged or refused.
    pub(super) fn forget_acks(&mut self) {
        self.acked = SeqSet::default();
        self.settled = SeqSet::default();
    }

    /// Returns `true` if an anti-entropy session with the peer is due.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.active && self.needs_sync && self.paused_until.is_none_or(|until| until <= now)
    }

    /// Returns the end of the pause, if the peer needs anti-entropy.
    pub(super) fn pause_end(&self) -> Option<Instant> {
        if self.active && self.needs_sync { self.paused_until } else { None }
    }

    /// Records that one side had no capacity for the other's data.
    pub(super) fn refuse(&mut self, now: Instant, pause_max: Duration) {
        self.refusals = self.refusals.saturating_add(1);
        if self.refusals >= REFUSALS_MAX {
            let failures = self.refusals - REFUSALS_MAX + 1;
            self.paused_until = Some(now + exponential_delay(PAUSE_INITIAL, pause_max, failures));
        }
    }

    /// Allows the next anti-entropy session at once.
    pub(super) const fn resume(&mut self) {
        self.refusals = 0;
        self.paused_until = None;
    }

    /// Records that the peer has the same data as this replica.
    pub(super) const fn set_synced(&mut self) {
        self.needs_sync = false;
        self.has_synced = true;
        self.is_full = false;
        self.resume();
    }
}
