//! Reports of members about others.

use std::collections::BTreeMap;

use super::members::BucketMemberEntry;

/// Part of the member table that may depend on the reports of one member.
const SHARE: usize = 8;

/// Returns how many members may depend on the reports of one member.
pub(super) fn share(members_max: usize) -> usize {
    (members_max / SHARE).max(1)
}

/// Reports about nodes that have not said themselves that they are members.
#[derive(Debug, Default)]
pub(crate) struct MemberReports {
    /// Members that have sent no hello message, each with the member that reported it.
    pub(super) unconfirmed: BTreeMap<u64, u64>,
    /// Unreachable nodes that are no members here, by the member that reports them.
    pub(super) absent: BTreeMap<u64, BTreeMap<u64, BucketMemberEntry>>,
}

impl MemberReports {
    /// Records that a node has sent a hello message.
    pub(crate) fn confirm(&mut self, node: u64) {
        self.unconfirmed.remove(&node);
    }

    /// Records a member that `by` has reported. Returns false if there are too many of them.
    pub(super) fn admit(&mut self, node: u64, by: u64, members_max: usize) -> bool {
        let reported = self.unconfirmed.values().filter(|other| **other == by).count();
        let has_capacity = reported < share(members_max);
        if has_capacity {
            self.unconfirmed.insert(node, by);
        }
        has_capacity
    }
}
