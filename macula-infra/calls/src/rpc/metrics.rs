//! Metrics of procedure calls.

macula_core::metrics! {
    /// Calls of procedures that this node made, by outcome.
    pub(super) Counter CALLS = "macula_rpc_calls_total";
    /// Duration of calls of procedures, with all attempts.
    pub(super) Histogram CALL_DURATION = "macula_rpc_call_duration_seconds";
    /// Streams that this node opened, by outcome.
    pub(super) Counter STREAMS = "macula_rpc_streams_total";
}
