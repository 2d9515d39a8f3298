//! Metrics of the membership.

macula_core::metrics! {
    /// Other members that this node knows.
    pub(super) Gauge MEMBERS = "macula_membership_members";
    /// Reported nodes that do not count as members, because nothing proves yet that they are.
    pub(super) Gauge UNVERIFIED = "macula_membership_unverified_nodes";
    /// Changes of members, by event.
    pub(super) Counter EVENTS = "macula_membership_events_total";
    /// Messages that were refused, by reason.
    pub(super) Counter REFUSED = "macula_membership_refused_total";
    /// Smoothed round-trip time of probes of other members.
    pub(super) Gauge PROBE_ROUND_TRIP = "macula_membership_probe_round_trip_seconds";
}
