//! Metrics of the transport.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::tls::PeerVerifyError;

macula_core::metrics! {
    /// Peers whose certificates were refused, by reason, and whether the refusal was enforced.
    pub Counter REFUSED = "macula_transport_refused_total";
    /// Connections that were established, by side.
    pub Counter OPENED = "macula_transport_opened_total";
    /// Connections that ended, by reason.
    pub Counter CLOSED = "macula_transport_closed_total";
    /// Connection attempts that were rejected before their handshake, by outcome.
    pub Counter TURNED_AWAY = "macula_transport_turned_away_total";
    /// Packets that were sent and are taken for lost.
    pub Counter LOST = "macula_transport_packets_lost_total";
    /// Round-trip time of the connections, read when the metrics are exported.
    pub Histogram ROUND_TRIP = "macula_transport_round_trip_seconds";
}

/// Records the round-trip times of the connections.
pub fn record(round_trips: impl Iterator<Item = Duration>) {
    round_trips.for_each(|round_trip| ::metrics::histogram!(ROUND_TRIP).record(round_trip));
}

/// Number of refused peers, by kind of refusal.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<BTreeMap<&'static str, u64>>);

impl Refusals {
    pub(super) fn add(&self, refusal: &PeerVerifyError, enforced: bool) {
        let kind = refusal.kind();
        *self.0.lock().entry(kind).or_default() += 1;
        let enforced = if enforced { "yes" } else { "no" };
        ::metrics::counter!(REFUSED, "reason" => kind, "enforced" => enforced).increment(1);
    }

    pub(super) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.0.lock().clone()
    }
}
