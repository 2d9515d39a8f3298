//! Offer of this node to host one kind: the value that its key in the table should have.

use macula_core::identity::NodeId;
use macula_platform_store::kv::command::Revision;

use crate::placement::table::{HostOffer, KindTable, VersionStart};

/// Maximum length of the problem in an offer, in characters.
const PROBLEM_LEN_MAX: usize = 512;

#[derive(Debug, Default)]
pub(super) struct OwnOffer {
    pub(super) value: HostOffer,
    /// Number of the staying hosts of this version, as last seen; zero until this host has worked.
    hosts: usize,
}

impl OwnOffer {
    pub(super) fn new(version: String) -> Self {
        let mut value = HostOffer::of_this_release();
        value.version = version;
        value.is_leaving = true;
        Self { value, hosts: 0 }
    }

    pub(super) fn set_condition(&mut self, is_leaving: bool, problem: Option<&str>) {
        self.value.is_leaving = is_leaving;
        self.value.problem = problem.map(|text| text.chars().take(PROBLEM_LEN_MAX).collect());
    }

    /// Notes the start of this host, and later ones of its version. A new lease or a cancelled drain is no start.
    pub(super) fn observe_starts(&mut self, node: NodeId, table: &KindTable, revision: Revision) {
        let HostOffer { version, is_leaving: false, start, .. } = &mut self.value else {
            return;
        };

        let others =
            table.staying().filter(|(other, _)| **other != node).map(|(_, host)| &host.offer);
        let start_of = |offer: &HostOffer| offer.start;
        let peers = others.clone().filter(|offer| offer.version == *version).map(start_of);
        let later = |revision: Revision, start: VersionStart| revision.max(start.revision);
        let latest = match self.hosts {
            // This host starts now, later than all starts that it can see.
            0 => others.map(start_of).fold(revision, later).saturating_add(1),
            _ => peers.clone().fold(start.revision, later),
        };

        let hosts = 1 + peers.clone().count();
        // Hosts that start together have the same revision, and have not counted each other.
        if latest > start.revision || hosts > self.hosts {
            let peak = peers.map(|peer| peer.peak).fold(start.peak, Ord::max);
            let (peak_hosts, _) = peak;
            let peak = if hosts > peak_hosts { (hosts, latest) } else { peak };
            *start = VersionStart { revision: latest, hosts, peak };
        }
        self.hosts = hosts;
    }
}
