//! Metrics of relaying.

macula_core::metrics! {
    /// Bytes that this node forwarded for other nodes.
    pub(super) Counter CARRIED = "macula_relay_carried_bytes_total";
    /// Datagrams that this node did not forward, by reason.
    pub(super) Counter REFUSED = "macula_relay_refused_total";
    /// Nodes that have a reservation at this relay.
    pub(super) Gauge RESERVATIONS = "macula_relay_reservations";
    /// Pairs of nodes that communicate over this relay.
    pub(super) Gauge CIRCUITS = "macula_relay_circuits";
    /// Connections of this node that go over relays.
    pub(super) Gauge RELAYED = "macula_relay_connections";
    /// Relays at which this node has a reservation.
    pub(super) Gauge OWN_RESERVATIONS = "macula_relay_places";
    /// Datagrams of this node that relays did not forward, by reason.
    pub(super) Counter UNCARRIED = "macula_relay_uncarried_total";
}
