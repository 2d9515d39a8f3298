//! Names of the metrics of a node's candidacies.

macula_core::metrics! {
    /// Elections in which this node is a candidate.
    pub(super) Gauge CANDIDACIES = "macula_election_candidacies";
    /// Elections in which this node is the leader.
    pub(super) Gauge LEADS = "macula_election_leads";
    /// Candidacies of this node that cannot be elected, because the store fails their requests.
    pub(super) Gauge BLOCKED = "macula_election_blocked_candidacies";
    /// Elections won and leaderships lost, by change.
    pub(super) Counter CHANGES = "macula_election_changes_total";
}
