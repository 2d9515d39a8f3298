//! Addresses of peers: one list for each peer, with the source of each address.
//!
//! The book has no clock and starts no dial. The policy reads it whenever it dials, and the book outlives its restarts.
//!
//! A third node can report any address, so that all nodes of the mesh would dial it. The address
//! book therefore stores only a few reported addresses of a peer. It ignores addresses of one
//! machine or one link, unless this node has such an address itself, or a peer there. If the book is
//! full, peers that are known only from reports are removed first, and of these the oldest.
//!
//! A peer that is no longer known is removed once its entry has not been used for some minutes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use macula_core::identity::NodeId;
use parking_lot::Mutex;

use macula_infra_transport::contact::{ADDRESSES_MAX, AddressScope, is_public};
use macula_infra_transport::overlay::{Overlay, is_overlay};

use AddressSource::{Announced, Configured, Reported, Seed};

/// Maximum number of direct addresses of a peer that third nodes have reported.
const REPORTED_MAX: usize = 4;

/// Maximum number of peers, without those in the configuration.
const PEERS_MAX: usize = 100_000;

/// Source of an address. The greater ones are dialled first, and their peers are removed last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum AddressSource {
    /// A third node, or multicast DNS.
    #[default]
    Reported,
    /// A seed, or the routing table from before the restart of this node.
    Seed,
    /// The peer itself.
    Announced,
    /// The configuration or the program. The peer is never removed.
    Configured,
}

/// Addresses of a peer that a dial tries. The scopes differ only for members that use a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DialScope {
    /// All addresses, because a program needs the peer.
    All,
    /// No public address that the member has not verified, which is probably its router. Private addresses only if
    /// this node has had a peer at one.
    Upkeep,
    /// The same with all private addresses, because this node reaches no relay.
    UpkeepWithoutRelay,
}

#[derive(Debug, Clone, Copy)]
struct KnownAddress {
    address: SocketAddr,
    source: AddressSource,
    /// True if the current record of the member has the address.
    is_verified: bool,
    /// True if another node has responded there, and the peer has not announced the address since.
    is_taken: bool,
}

/// Position of a peer in the order of removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct RemovalRank {
    /// Best source that knows the peer.
    source: AddressSource,
    /// Position in the order in which peers became known.
    number: u64,
}

#[derive(Debug, Default)]
struct PeerAddresses {
    rank: RemovalRank,
    /// True if the entry was read or written since unknown peers were last removed.
    is_used: bool,
    list: Vec<KnownAddress>,
    /// True while hole punching is impossible. Dials from both sides may then still open two NATs.
    cannot_punch: bool,
    /// True if the member's last record with any address had the relayed one. The first record after a restart has
    /// no address yet, and the member is probably behind the same router as before.
    uses_relay: bool,
    /// True once the peer's record, a connection or a seed has shown how to reach the peer.
    has_route: bool,
}

impl PeerAddresses {
    /// Returns true for a public address that a member with a relay has not verified: probably a closed port of its
    /// NAT. Some routers remember a dial to that port, and then give the pings of hole punching another one.
    fn is_closed(&self, known: &KnownAddress) -> bool {
        !self.cannot_punch && self.is_router(known)
    }

    /// Returns true for a public address that a member with a relay has not verified, and that is not configured.
    fn is_router(&self, known: &KnownAddress) -> bool {
        let is_open = known.is_verified || known.source == Configured;
        !is_open && is_public(known.address) && self.uses_relay
    }

    /// Returns true if the node's own upkeep is reason enough to dial an address.
    fn serves_upkeep(&self, known: &KnownAddress, dials_private: bool) -> bool {
        if is_private(known.address) {
            dials_private || known.source == Configured || !self.uses_relay
        } else {
            !self.is_router(known)
        }
    }

    /// Adds an address, or gives it a better source. A source that has too many addresses loses one.
    fn add(&mut self, address: SocketAddr, source: AddressSource, is_verified: bool) {
        let at = self.list.iter().position(|known| known.address == address);
        let new = KnownAddress { address, source, is_verified, is_taken: false };
        let mut known = at.map_or(new, |at| self.list.remove(at));
        known.source = known.source.max(source);
        known.is_verified |= is_verified;
        if source == Announced {
            known.is_taken = false;
        }

        // The latest announcement of the peer comes first. Any other address keeps its position, or comes last.
        let is_first = source == Announced && known.source == Announced;
        let position = if is_first { 0 } else { at.unwrap_or(self.list.len()) };
        self.list.insert(position, known);

        self.limit_source(source, known);
    }

    /// Removes the last addresses of a source that has too many after an addition.
    fn limit_source(&mut self, source: AddressSource, added: KnownAddress) {
        let max = if source == Reported { REPORTED_MAX } else { ADDRESSES_MAX };
        let counts = |known: &KnownAddress| {
            let is_exempt = source == Reported && (known.is_verified || is_overlay(known.address));
            known.source == source && !is_exempt
        };

        // The addition stays, so that it can be tried. But configured addresses are permanent.
        let keeps_added = counts(&added) && source != Configured;
        let mut count = usize::from(keeps_added);
        self.list.retain(|known| {
            if !counts(known) || (keeps_added && known.address == added.address) {
                return true;
            }
            count += 1;
            count <= max
        });
    }
}

#[derive(Debug, Default)]
struct AddressEntries {
    peers: BTreeMap<NodeId, PeerAddresses>,
    /// The peers that can be removed, the first to remove first.
    removable: BTreeMap<RemovalRank, NodeId>,
    peers_max: usize,
    next_number: u64,
    /// True if this node or a peer of it has a loopback address.
    has_loopback: bool,
    /// True if this node or a peer of it has a link-local address.
    has_link_local: bool,
    /// True if a peer was connected from a private address.
    has_private_peer: bool,
    /// Addresses of this node before its restart.
    former: Vec<SocketAddr>,
}

impl AddressEntries {
    /// Returns the entry of a peer, which is created if necessary. `None` if there are too many peers
    /// from better sources.
    fn entry(&mut self, peer: NodeId, source: AddressSource) -> Option<&mut PeerAddresses> {
        let is_full = self.removable.len() >= self.peers_max && source != Configured;
        if is_full && !self.peers.contains_key(&peer) {
            let first =
                self.removable.first_entry().filter(|first| first.key().source <= source)?;
            self.peers.remove(&first.remove());
        }

        self.next_number += 1;
        let rank = RemovalRank { source, number: self.next_number };
        let new = PeerAddresses { rank, ..PeerAddresses::default() };
        let entry = self.peers.entry(peer).or_insert(new);

        // The rank is the key in `removable`, so the peer is entered there again.
        self.removable.remove(&entry.rank);
        entry.rank.source = entry.rank.source.max(source);
        entry.is_used = true;
        if entry.rank.source != Configured {
            self.removable.insert(entry.rank, peer);
        }
        Some(entry)
    }

    /// Records that this node or a peer of it has this address.
    fn use_scope_of(&mut self, address: SocketAddr) {
        match AddressScope::of(address) {
            AddressScope::Machine => self.has_loopback = true,
            AddressScope::Link => self.has_link_local = true,
            AddressScope::None | AddressScope::Network => {}
        }
    }

    /// Returns true if a peer may be dialled at an address that a third node has reported.
    fn may_dial(&self, peer: NodeId, address: SocketAddr) -> bool {
        match AddressScope::of(address) {
            AddressScope::None => false,
            AddressScope::Machine => self.has_loopback,
            AddressScope::Link => self.has_link_local,
            AddressScope::Network => !is_overlay(address) || address == Overlay::address_of(peer),
        }
    }

    /// Adds addresses that have passed third nodes. `by` is their author.
    fn report(
        &mut self,
        peer: NodeId,
        addresses: &[SocketAddr],
        by: AddressSource,
        verified: bool,
    ) {
        let usable = addresses.iter().copied().filter(|address| self.may_dial(peer, *address));
        let usable: Vec<SocketAddr> = usable.collect();
        if usable.is_empty() && !self.peers.contains_key(&peer) {
            return;
        }
        if let Some(entry) = self.entry(peer, by) {
            for address in usable {
                entry.add(address, Reported, verified);
            }
        }
    }
}

/// Addresses at which peers can be dialled. Clones share the entries.
#[derive(Debug, Clone)]
pub struct AddressBook(Arc<Mutex<AddressEntries>>);

impl Default for AddressBook {
    fn default() -> Self {
        Self::with_peers_max(PEERS_MAX)
    }
}

impl AddressBook {
    fn with_peers_max(peers_max: usize) -> Self {
        Self(Arc::new(Mutex::new(AddressEntries { peers_max, ..AddressEntries::default() })))
    }

    /// Adds permanent addresses of a peer.
    pub fn add(&self, peer: NodeId, addresses: impl IntoIterator<Item = SocketAddr>) {
        let mut entries = self.0.lock();
        let Some(entry) = entries.entry(peer, Configured) else { return };
        for address in addresses {
            entry.add(address, Configured, false);
        }
    }

    /// Records the addresses of this node.
    pub fn set_own(&self, addresses: &[SocketAddr]) {
        let mut entries = self.0.lock();
        for address in addresses {
            entries.use_scope_of(*address);
        }
        entries.former.retain(|address| !addresses.contains(address));
    }

    /// Records the addresses that this node had before its restart.
    pub fn set_former(&self, addresses: Vec<SocketAddr>) {
        self.0.lock().former = addresses;
    }

    /// Gives the former addresses of this node to a peer whose address this node has got: the two may have swapped.
    pub(super) fn add_former(&self, peer: NodeId, got: SocketAddr) {
        let former = self.0.lock().former.clone();
        if !former.contains(&got) {
            self.add_hint(peer, &former);
        }
    }

    /// Learns the addresses that a connected peer announces. An unspecified IP address is replaced
    /// with the one that the peer connected from.
    pub(crate) fn learn(&self, peer: NodeId, observed: SocketAddr, listen: &[SocketAddr]) {
        let mut entries = self.0.lock();
        entries.use_scope_of(observed);
        entries.has_private_peer |= is_private(observed);
        let Some(entry) = entries.entry(peer, Announced) else { return };
        entry.has_route = true;

        // Each announced address goes to the front of the list, so going backwards keeps the peer's order.
        for announced in listen.iter().rev().filter(|announced| announced.port() != 0) {
            let is_specified = !announced.ip().is_unspecified();
            if !is_specified && is_overlay(observed) {
                continue;
            }
            let ip = if is_specified { announced.ip() } else { observed.ip() };
            // Ignores loopback addresses that a remote machine announces.
            if ip.is_loopback() && !observed.ip().is_loopback() {
                continue;
            }

            let address = SocketAddr::new(ip, announced.port());
            if !is_overlay(address) || address == Overlay::address_of(peer) {
                entry.add(address, Announced, false);
            }
        }
    }

    /// Adds addresses of a peer that third nodes have reported. Those that the peer announces itself
    /// take precedence.
    pub fn add_hint(&self, peer: NodeId, addresses: &[SocketAddr]) {
        self.0.lock().report(peer, addresses, Reported, false);
    }

    /// Adds addresses that a member of the mesh has signed, and third nodes have forwarded.
    pub(crate) fn add_member(&self, peer: NodeId, addresses: &[SocketAddr]) {
        self.0.lock().report(peer, addresses, Announced, false);
    }

    /// Records all addresses that a member has verified so far. `None` for a release that verifies none.
    pub fn set_verified(&self, peer: NodeId, addresses: Option<&[SocketAddr]>) {
        let mut entries = self.0.lock();
        if addresses.is_none() {
            entries.entry(peer, Announced);
        }
        let verified = addresses.unwrap_or_default();
        entries.report(peer, verified, Announced, true);

        let Some(entry) = entries.peers.get_mut(&peer) else { return };
        for known in &mut entry.list {
            known.is_verified = verified.contains(&known.address);
        }
        // The route stays unknown only if the member verifies its addresses, and has none yet.
        if addresses.is_none() || !verified.is_empty() {
            entry.has_route = true;
            entry.uses_relay = verified.contains(&Overlay::address_of(peer));
        }
    }

    /// Returns true if an address of a peer is probably a closed port of its router. Only the member's record
    /// shows that, so a node that has yet to read the record must not get such an address from its own files.
    #[must_use]
    pub fn is_router(&self, peer: NodeId, address: SocketAddr) -> bool {
        let entries = self.0.lock();
        let Some(entry) = entries.peers.get(&peer) else { return false };
        let unlisted =
            KnownAddress { address, source: Reported, is_verified: false, is_taken: false };
        let known = entry.list.iter().find(|known| known.address == address);
        entry.is_router(known.unwrap_or(&unlisted))
    }

    /// Removes the closed ports of a member that has departed. Its router would still remember a dial when the member
    /// returns.
    pub fn remove_closed(&self, peer: NodeId) {
        if let Some(entry) = self.0.lock().peers.get_mut(&peer) {
            let mut list = entry.list.clone();
            list.retain(|known| !entry.is_router(known));
            entry.list = list;
        }
    }

    /// Returns true if only the peer's record can tell whether a reported address is a closed port. The DHT can report
    /// the public address of a new node before that node has found its NAT.
    pub(super) fn needs_record(&self, peer: NodeId) -> bool {
        self.0.lock().peers.get(&peer).is_some_and(|entry| {
            let is_open = entry.has_route || entry.rank.source == Configured;
            !is_open
                && entry
                    .list
                    .iter()
                    .any(|known| known.address.is_ipv4() && is_public(known.address))
        })
    }

    /// Records whether hole punching with a peer is possible.
    pub fn set_can_punch(&self, peer: NodeId, can_punch: bool) {
        if let Some(entry) = self.0.lock().peers.get_mut(&peer) {
            entry.cannot_punch = !can_punch;
        }
    }

    /// Adds addresses of a seed, or of a peer from before the restart of this node. They are dialled
    /// whatever their scope.
    pub fn add_seed(&self, peer: NodeId, addresses: &[SocketAddr]) {
        let mut entries = self.0.lock();
        if let Some(entry) = entries.entry(peer, Seed) {
            for address in addresses.iter().filter(|address| address.port() != 0) {
                entry.add(*address, Seed, false);
            }
            // Other addresses say nothing about a public one that a third node reports later.
            entry.has_route |= addresses.iter().copied().any(is_public);
        }
    }

    /// Returns the addresses of a peer, in the order in which to dial them.
    #[must_use]
    pub fn addresses(&self, peer: NodeId) -> Vec<SocketAddr> {
        self.addresses_in(peer, DialScope::All)
    }

    /// Returns those of them that are within a scope.
    pub(super) fn addresses_in(&self, peer: NodeId, scope: DialScope) -> Vec<SocketAddr> {
        let mut entries = self.0.lock();
        let dials_private = entries.has_private_peer || scope == DialScope::UpkeepWithoutRelay;
        let Some(entry) = entries.peers.get_mut(&peer) else { return Vec::new() };
        entry.is_used = true;
        let mut list = entry.list.clone();
        if scope != DialScope::All {
            list.retain(|known| entry.serves_upkeep(known, dials_private));
        }
        if list.len() > ADDRESSES_MAX {
            // Earlier addresses of a peer that moves often must not displace the current ones.
            let stays = |known: &KnownAddress| known.is_verified || is_overlay(known.address);
            list.sort_by_key(|known| {
                Reverse((known.source == Configured, stays(known), known.source))
            });
            list.truncate(ADDRESSES_MAX);
        }

        // Only addresses that are probably closed come after the relayed one.
        list.sort_by_key(|known| {
            (
                entry.is_closed(known),
                is_overlay(known.address),
                known.is_taken,
                Reverse(known.source),
            )
        });
        list.iter().map(|known| known.address).collect()
    }

    /// Returns the addresses at which a dial may replace a relayed connection.
    pub(super) fn upgrade_addresses(&self, peer: NodeId, scope: DialScope) -> Vec<SocketAddr> {
        let addresses = self.addresses_in(peer, scope).into_iter();
        addresses.take_while(|address| !is_overlay(*address)).collect()
    }

    /// Removes the unknown peers whose entries were not used since the last call, except configured ones.
    /// Returns the number of the remaining peers.
    pub(super) fn retain(&self, is_known: &dyn Fn(NodeId) -> bool) -> usize {
        let mut entries = self.0.lock();
        let AddressEntries { peers, removable, .. } = &mut *entries;
        removable.retain(|_, peer| {
            let is_used =
                peers.get_mut(peer).is_some_and(|entry| std::mem::take(&mut entry.is_used));
            let stays = is_used || is_known(*peer);
            if !stays {
                peers.remove(peer);
            }
            stays
        });
        peers.len()
    }

    /// Records that another node has responded at an address of a peer. Returns true for a configured address.
    pub(super) fn set_taken(&self, peer: NodeId, address: SocketAddr) -> bool {
        let mut entries = self.0.lock();
        let Some(entry) = entries.peers.get_mut(&peer) else { return false };
        let Some(known) = entry.list.iter_mut().find(|known| known.address == address) else {
            return false;
        };
        known.is_taken = true;
        known.source == Configured
    }

    /// Returns true if another node has responded at an address of a peer.
    #[must_use]
    pub fn is_taken(&self, peer: NodeId, address: SocketAddr) -> bool {
        let is_taken = |known: &KnownAddress| known.address == address && known.is_taken;
        self.0.lock().peers.get(&peer).is_some_and(|entry| entry.list.iter().any(is_taken))
    }

    /// Returns true if any source has named a peer.
    pub(super) fn contains(&self, peer: NodeId) -> bool {
        self.0.lock().peers.contains_key(&peer)
    }

    /// Returns true if a peer is known only from reports of third nodes, or not at all.
    pub(crate) fn is_unverified(&self, peer: NodeId) -> bool {
        self.0.lock().peers.get(&peer).is_none_or(|entry| entry.rank.source == Reported)
    }

    /// Returns the peers with a known address.
    #[must_use]
    pub fn peers(&self) -> Vec<NodeId> {
        self.0.lock().peers.keys().copied().collect()
    }
}

/// Returns true for an address within a private network.
fn is_private(address: SocketAddr) -> bool {
    AddressScope::of(address) == AddressScope::Network
        && !is_public(address)
        && !is_overlay(address)
}

#[cfg(test)]
mod tests;
