//! Names of the metrics of a member.

macula_core::metrics! {
    /// Current term.
    pub(super) Gauge TERM = "macula_raft_term";
    /// 1 if this voter is the leader.
    pub(super) Gauge LEADS = "macula_raft_leads";
    /// 1 if this voter knows a leader.
    pub(super) Gauge HAS_LEADER = "macula_raft_has_leader";
    /// Voters of the cluster.
    pub(super) Gauge VOTERS = "macula_raft_voters";
    /// Index of the last log entry.
    pub(super) Gauge LAST = "macula_raft_last_index";
    /// Index of the last committed log entry.
    pub(super) Gauge COMMITTED = "macula_raft_committed_index";
    /// Index of the last applied log entry.
    pub(super) Gauge APPLIED = "macula_raft_applied_index";
    /// Index of the last log entry in the latest snapshot.
    pub(super) Gauge SNAPSHOT = "macula_raft_snapshot_index";
    /// Part of a snapshot that this voter has received from its leader: 1 unless it is copying one.
    pub(super) Gauge COPIED = "macula_raft_snapshot_received_ratio";
    /// Proposals to this voter, by outcome.
    pub(super) Counter PROPOSALS = "macula_raft_proposals_total";
    /// Requests of this leader that needed a call in place of a cheaper frame: for long entries, an earlier release, or a lost connection.
    pub(super) Counter APPEND_CALLS = "macula_raft_append_calls_total";
    /// Elections that this voter started, by reason: silence of the leader, or transfer of leadership.
    pub(super) Counter ELECTIONS = "macula_raft_elections_total";
    /// Duration of writes to the log, with the sync to disk.
    pub(super) Histogram COMMIT = "macula_raft_log_commit_seconds";
    /// Log writes that one sync to disk covered.
    pub(super) Histogram COMMIT_WRITES = "macula_raft_log_commit_writes";
}
