//! Metrics of access control.

macula_core::metrics! {
    /// Actions of other nodes that the rules of access refused, by action.
    pub Counter REFUSED = "macula_access_refused_total";
    /// Changes of voters, leaders, members and access, by action and by outcome: made or refused.
    pub Counter CHANGES = "macula_audit_changes_total";
    /// Audit entries that could not be written to the folder of the audit.
    pub Counter LOST = "macula_audit_lost_total";
}
