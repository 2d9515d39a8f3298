//! Path of a lookup: the nodes discovered on it, and its progress.

use std::collections::BTreeMap;

use crate::dht::key::Distance;
use crate::dht::proto::peer::KeyedContact;

/// Maximum number of nodes remembered by a path. The farthest are dropped first.
const SEEN_MAX: usize = 512;

/// Peer discovered by a path.
#[derive(Debug, Clone)]
pub(super) struct LookupPeer {
    pub(super) peer: KeyedContact,
    /// Number of hops to the peer: 1 if it was in the own routing table.
    pub(super) hop: usize,
}

/// State of one path.
#[derive(Debug, Default)]
pub(super) struct LookupFrontier {
    seen: BTreeMap<Distance, LookupPeer>,
    /// Number of consecutive responses without a closer node.
    idle: usize,
    /// Number of nodes queried on the path.
    pub(super) queried: usize,
    /// Number of queried nodes that have not responded yet, without slow ones.
    pub(super) waiting: usize,
}

impl LookupFrontier {
    /// Adds a discovered peer, or its addresses if the peer is known.
    pub(super) fn add_candidate(&mut self, distance: Distance, peer: &KeyedContact, hop: usize) {
        if let Some(known) = self.seen.get_mut(&distance) {
            if known.peer != *peer {
                known.peer = known.peer.merged(peer);
            }
            known.hop = known.hop.min(hop);
            return;
        }

        self.seen.insert(distance, LookupPeer { peer: peer.clone(), hop });
        if self.seen.len() > SEEN_MAX {
            self.seen.pop_last();
        }
    }

    /// Returns the distance of the closest discovered node.
    pub(super) fn nearest(&self) -> Option<Distance> {
        self.seen.first_key_value().map(|(distance, _)| *distance)
    }

    /// Counts a response, given the distance of the closest node before it.
    pub(super) fn note_progress(&mut self, before: Option<Distance>) {
        let is_closer = self.nearest() < before;
        self.idle = if is_closer { 0 } else { self.idle + 1 };
    }

    /// Returns true if a whole round of responses has contained no closer node.
    pub(super) const fn is_closing(&self, share: usize) -> bool {
        self.idle >= share
    }

    pub(super) fn get(&self, distance: &Distance) -> Option<&LookupPeer> {
        self.seen.get(distance)
    }

    /// Returns all discovered nodes, closest first.
    pub(super) fn candidates(&self) -> impl Iterator<Item = (&Distance, &LookupPeer)> {
        self.seen.iter()
    }
}
