//! Capabilities of peers. No other module decides what a peer can do.
//!
//! Entities work beside the previous release only. A host shows what it can do by the flags of its offer, which a table maps to
//! [`HostCapability`] when the offer arrives. A caller has no offer, so the release that its node announces in the mesh counts.
//!
//! A peer of a release before the previous one is *outdated*:
//!
//! | beside an outdated host | because |
//! |---|---|
//! | a host does not begin to work, and so stops the deploy | the cluster has to upgrade to the previous release first |
//! | a host that works goes on, and takes free shards | the outdated host would take them otherwise |
//! | no shard of its kind moves for the balance | the outdated host would take each shard that moves |
//! | its entities get no calls | that host does not know all requests |
//! | final deletions, copies and adoptions of a store, and leases of the system kind fail | that host would not do its part |
//! | no label of its kind counts as complete | that host withdraws no label |
//!
//! Nothing keeps an outdated host from taking a free shard. But such a host cannot decode a record that it would damage.

use std::sync::Arc;

use macula_core::identity::NodeId;

use super::table::{HostOffer, PlacementTable};
use crate::error::Error;

/// Oldest release whose hosts and callers work beside this one.
const PREVIOUS_RELEASE: MinorRelease = MinorRelease { major: 0, minor: 4 };

/// Ability that a host announces. Each has a flag of its own in the offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HostCapability {
    /// The host understands batches of calls.
    Batches,
    /// The host reads the records of entities with collections, versions or a final deletion.
    ExtendedRecords,
    /// The host keeps the notices that a follower has missed, and remembers a follower for as long as that asks.
    MissedNotices,
}

impl HostCapability {
    /// Capabilities of the previous release, on which this one relies.
    const REQUIRED: [Self; 3] = [Self::Batches, Self::ExtendedRecords, Self::MissedNotices];

    const fn is_in(self, offer: &HostOffer) -> bool {
        match self {
            Self::Batches => offer.takes_batches,
            Self::ExtendedRecords => offer.reads_extended,
            Self::MissedNotices => offer.keeps_notices,
        }
    }
}

impl HostOffer {
    /// Returns an offer with all capabilities of this release.
    pub(crate) fn of_this_release() -> Self {
        Self { takes_batches: true, reads_extended: true, keeps_notices: true, ..Self::default() }
    }

    pub(super) fn is_outdated(&self) -> bool {
        !HostCapability::REQUIRED.iter().all(|capability| capability.is_in(self))
    }
}

/// Host that lacks a capability of the previous release. Its text tells an operator what to do.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display(
    "the host {} of the kind {kind:?} runs a release of Macula before {PREVIOUS_RELEASE}: upgrade it to {PREVIOUS_RELEASE} first, or stop it",
    node.short()
)]
pub(crate) struct OutdatedHost {
    pub(crate) node: NodeId,
    pub(crate) kind: Arc<str>,
}

impl OutdatedHost {
    /// Returns the error for an operation that this host would spoil.
    pub(crate) fn refusal(&self, operation: &str) -> Error {
        Error::Conflict(format!("{operation} is refused, and nothing was changed, because {self}"))
    }
}

impl PlacementTable {
    /// Returns an outdated host of any kind. Kinds use each other, for example by calls and by messages.
    pub(crate) fn outdated_host(&self) -> Option<OutdatedHost> {
        self.kinds.iter().find_map(|(kind, table)| {
            Some(OutdatedHost { node: *table.outdated.first()?, kind: Arc::clone(kind) })
        })
    }

    /// Refuses an operation beside an outdated host.
    pub(crate) fn check_hosts(&self, operation: &str) -> Result<(), Error> {
        self.outdated_host().map_or(Ok(()), |host| Err(host.refusal(operation)))
    }
}

/// Returns the reason why a node gets no service, if the release that it announces is outdated.
pub(crate) fn caller_refusal(node: NodeId, release: &str) -> Option<String> {
    if MinorRelease::parse(release)? >= PREVIOUS_RELEASE {
        return None;
    }
    Some(format!(
        "the owner refuses the node {}, which runs release {release} of Macula: upgrade it to {PREVIOUS_RELEASE} or later",
        node.short()
    ))
}

/// Release without its patch number, which changes no protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{major}.{minor}.0")]
struct MinorRelease {
    major: u32,
    minor: u32,
}

impl MinorRelease {
    fn parse(release: &str) -> Option<Self> {
        let mut numbers = release.split('.').map(str::parse);
        Some(Self { major: numbers.next()?.ok()?, minor: numbers.next()?.ok()? })
    }
}
