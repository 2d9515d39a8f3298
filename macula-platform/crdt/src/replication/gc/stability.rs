//! State of surveys, which find out what all members have seen.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use macula_core::replica::ReplicaId;

use crate::bucket::Bucket;
use crate::context::DotSet;
use crate::dot::Dot;
use crate::replication::members::{ALL_BEFORE, BucketMemberTable};

/// Survey of all members, with their responses.
#[derive(Debug)]
pub(super) struct SurveyRound {
    pub(super) began: Instant,
    /// Hash of the member table.
    pub(super) members: u64,
    /// Local context when the survey began.
    pub(super) own: DotSet,
    /// Replicas that no longer write.
    pub(super) departed: Vec<ReplicaId>,
    /// Departed replicas that can be collected, as far as this member knows.
    clean: Vec<ReplicaId>,
    pub(super) reports: BTreeMap<u64, SurveyReport>,
}

/// Response of a member.
#[derive(Debug, Default)]
pub(crate) struct SurveyReport {
    /// Context of the member.
    pub(crate) context: DotSet,
    /// Departed replicas that have live dots at the member.
    pub(crate) live: Vec<ReplicaId>,
}

impl SurveyRound {
    pub(super) fn new(now: Instant, bucket: &Bucket, table: &BucketMemberTable) -> Self {
        let own = bucket.context().clone();
        let replicas: Vec<ReplicaId> = own.replicas().collect();
        let writes_no_more = |replica: &ReplicaId| {
            let current = table.incarnation(replica.node);
            current.is_none_or(|current| replica.incarnation < current)
        };
        let departed: Vec<ReplicaId> = replicas.iter().copied().filter(writes_no_more).collect();

        // A replica can be collected if it has no live dots, and is not the last writer of a
        // member.
        let live = bucket.live_of(&departed);
        let is_last = |replica: &ReplicaId| {
            let after = replicas.partition_point(|other| other <= replica);
            let has_later = replicas.get(after).is_some_and(|next| next.node == replica.node);
            !has_later && table.holds(replica.node)
        };
        let is_clean = |replica: &ReplicaId| !live.contains(replica) && !is_last(replica);
        let clean = departed.iter().copied().filter(is_clean).collect();

        Self { began: now, members: table.hash(), own, departed, clean, reports: BTreeMap::new() }
    }

    /// Returns `true` if a member has reported that it has seen everything.
    pub(super) fn has_seen_all(&self, member: u64) -> bool {
        self.reports.get(&member).is_some_and(|report| report.context.includes(&self.own))
    }

    /// Adds the response of a member.
    pub(super) fn add(&mut self, member: u64, report: SurveyReport) {
        // A complete report is not replaced, so that this replica can catch up with it.
        let before = self.reports.entry(member).or_default();
        if !before.context.includes(&self.own) || before.context.is_empty() {
            *before = report;
        }
    }

    /// Returns `true` if `seen` includes everything that the members have reported.
    pub(super) fn is_covered_by(&self, seen: &DotSet) -> bool {
        self.reports.values().all(|report| seen.includes(&report.context))
    }

    /// Returns `true` if no member has seen more of a departed replica than this one had.
    fn is_known(&self, replica: ReplicaId) -> bool {
        let last = self.own.last(replica);
        self.reports.values().all(|report| report.context.last(replica) <= last)
    }

    /// Returns the replicas that can be collected, each with its last dot.
    pub(super) fn collectable(&self) -> Vec<(ReplicaId, u64)> {
        let is_live = |replica| self.reports.values().any(|report| report.live.contains(replica));
        let clean = self.clean.iter().filter(|replica| self.is_known(**replica));
        let clean = clean.filter(|replica| !is_live(*replica));
        clean.map(|replica| (*replica, self.own.last(*replica))).collect()
    }

    /// Returns what is needed to compact keys, now that everything in the local context is stable.
    pub(super) fn into_compaction(self, table: &BucketMemberTable) -> Compaction {
        // Replicas that were replaced by later incarnations, or have left gracefully, send nothing more.
        // An evicted node may.
        let is_over = |replica: &ReplicaId| {
            (table.holds(replica.node) || table.has_ended(*replica)) && self.is_known(*replica)
        };
        let departed: Vec<ReplicaId> = self.departed.iter().copied().filter(is_over).collect();

        let mut stable = self.own.clone();
        for replica in departed.iter().copied().filter(|replica| table.has_ended(*replica)) {
            stable.insert(Dot { replica, counter: ALL_BEFORE });
        }

        Compaction {
            members: self.members,
            is_settled: self.clean.is_empty(),
            departed,
            after: None,
            stable,
            surveyed: self.own,
        }
    }
}

/// Scan of all keys for data that is no longer needed.
#[derive(Debug)]
pub(super) struct Compaction {
    /// Hash of the member table.
    pub(super) members: u64,
    /// True if all members agree on what is live.
    pub(super) is_settled: bool,
    /// Context that was surveyed.
    pub(super) surveyed: DotSet,
    /// Surveyed context, with a marker for each replica whose node has left.
    pub(super) stable: DotSet,
    pub(super) departed: Vec<ReplicaId>,
    /// The last scanned key.
    pub(super) after: Option<Arc<str>>,
}

/// Progress of surveys and garbage collection.
#[derive(Debug, Default)]
pub(crate) struct Stability {
    /// Number of surveys so far.
    pub(super) rounds: u64,
    pub(super) round: Option<SurveyRound>,
    pub(super) compaction: Option<Compaction>,
    /// Hash of the member table and stable context at the last complete scan.
    pub(super) compacted: Option<(u64, DotSet)>,
}
