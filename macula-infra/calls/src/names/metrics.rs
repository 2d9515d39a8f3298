//! Metrics of name resolution.

macula_core::metrics! {
    /// Names that this node serves and that are not yet in the DHT.
    pub(super) Gauge UNANNOUNCED = "macula_names_unannounced";
    /// Cached providers that were dropped because they were unreachable or did not serve the name.
    pub(super) Counter FORGOTTEN = "macula_names_forgotten_total";
    /// Further providers that calls were sent to, by reason.
    pub(super) Counter MORE = "macula_rpc_more_asked_total";
}
