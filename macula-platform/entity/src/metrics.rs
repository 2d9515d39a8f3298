//! Metrics of entities. Their labels name kinds, and never ids.

macula_core::metrics! {
    /// Requests, messages and reminders that entities of this node have handled, by kind and outcome (`ok`, `failed`).
    pub(crate) Counter REQUESTS = "macula_entity_requests_total";
    /// Duration of handlers, by kind.
    pub(crate) Histogram HANDLER_DURATION = "macula_entity_handler_duration_seconds";
    /// Calls of this node to entities that have ended with an error, by its code.
    pub(crate) Counter CALL_ERRORS = "macula_entity_call_errors_total";
    /// Entities in memory, by kind.
    pub(crate) Gauge ACTIVE = "macula_entity_active";
    /// Entities that have crashed, cannot be decoded, or repeat a message or a reminder, by kind; should be 0.
    pub(crate) Gauge FAILING = "macula_entity_failing";
    /// Shards that this node owns, by kind. The sum over all nodes should be 128.
    pub(crate) Gauge SHARDS = "macula_entity_shards";
    /// Writes to the entity store, by outcome (`ok`, `fenced`, `full`, `failed`, `moved`).
    pub(crate) Counter COMMITS = "macula_entity_commits_total";
    /// Duration of writes to the entity store.
    pub(crate) Histogram COMMIT_DURATION = "macula_entity_commit_duration_seconds";
    /// Time since a projection last had all changes, by kind and projection. Only the node that runs it has more than 0.
    pub(crate) Gauge PROJECTION_LAG = "macula_entity_projection_lag_seconds";
    /// Batches of projections, by kind, projection and outcome (`ok`, `failed`).
    pub(crate) Counter PROJECTION_BATCHES = "macula_entity_projection_batches_total";
}
