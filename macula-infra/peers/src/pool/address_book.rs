//! Addresses of peers, from the configuration, from the peers themselves, and from third nodes.
//!
//! A third node can report any address, so that all nodes of the mesh would dial it. The address
//! book therefore stores only a few reported addresses of a peer. It ignores addresses of one
//! machine or one link, unless this node has such an address itself, or a peer there. If the book is
//! full, peers that are known only from reports are removed first, and of these the oldest.
//!
//! A peer that is no longer known is removed once its entry has not been used for some minutes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use macula_infra_transport::contact::{AddressScope, is_public};
use macula_infra_transport::overlay::{Overlay, is_overlay};

/// Maximum number of addresses of a peer. The oldest announced ones are dropped first.
const ADDRESSES_MAX: usize = 8;

/// Maximum number of direct addresses of a peer that third nodes have reported.
const REPORTED_MAX: usize = 4;

/// Maximum number of peers, without those in the configuration.
const PEERS_MAX: usize = 100_000;

/// Maximum time for which the first dial of a reported public address waits for the peer's record.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Way in which a peer became known. If the book is full, the lower ones are removed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Origin {
    /// Third nodes have reported the peer.
    #[default]
    Reported,
    /// The peer is a member of the mesh, or was connected.
    Known,
    /// The configuration or the program has its address. Never removed.
    Configured,
}

#[derive(Debug, Clone, Default)]
struct PeerAddresses {
    origin: Origin,
    /// Position in the order in which peers became known.
    number: u64,
    /// True if the entry was read or written since unknown peers were last removed.
    is_used: bool,
    /// Addresses from the configuration or the program. Never removed.
    configured: Vec<SocketAddr>,
    /// Addresses that the peer has announced, the newest first.
    announced: VecDeque<SocketAddr>,
    /// Addresses that third nodes have reported.
    reported: Vec<SocketAddr>,
    /// Addresses in the record of a member that has checked where it can be dialled.
    verified: Vec<SocketAddr>,
    /// False while hole punching is impossible. Dials from both sides may then still open two NATs.
    can_punch: bool,
    /// True until the peer's record says how to reach it, or the peer connects.
    awaits_record: bool,
    /// End of the wait for the record, which all dials share.
    record_deadline: Option<Instant>,
}

impl PeerAddresses {
    /// Returns true for a public address that a member with a relay has not verified: probably a closed port of its
    /// NAT. Some routers remember a dial to that port, and then give the pings of hole punching another one.
    fn is_closed(&self, address: SocketAddr) -> bool {
        self.can_punch
            && self.verified.iter().copied().any(is_overlay)
            && is_public(address)
            && !self.verified.contains(&address)
            && !self.configured.contains(&address)
    }

    /// Returns true if only the peer's record can tell whether a reported address [is closed](Self::is_closed).
    fn may_be_closed(&self) -> bool {
        self.awaits_record
            && self.configured.is_empty()
            && self.reported.iter().any(|address| address.is_ipv4() && is_public(*address))
    }

    /// Adds an address that a third node has reported.
    fn report(&mut self, address: SocketAddr) {
        let mut known = self.configured.iter().chain(&self.announced).chain(&self.reported);
        if known.any(|known| *known == address) {
            return;
        }
        self.reported.push(address);
        let is_direct = |address: &SocketAddr| !is_overlay(*address);
        if self.reported.iter().filter(|address| is_direct(address)).count() > REPORTED_MAX {
            // The last addition stays, so that it can be tried.
            let before = self.reported.iter().rev().skip(1).position(is_direct);
            if let Some(back) = before {
                self.reported.remove(self.reported.len() - 2 - back);
            }
        }
    }
}

#[derive(Debug, Default)]
struct AddressEntries {
    peers: BTreeMap<NodeId, PeerAddresses>,
    /// The peers that can be removed, the first to remove first.
    removable: BTreeSet<(Origin, u64, NodeId)>,
    peers_max: usize,
    next_number: u64,
    /// True if this node or a peer of it has a loopback address.
    has_loopback: bool,
    /// True if this node or a peer of it has a link-local address.
    has_link_local: bool,
    /// Wakes the dials that wait for a record.
    records: watch::Sender<()>,
}

impl AddressEntries {
    /// Returns the entry of a peer, which is created if necessary. `None` if there are too many peers
    /// of a higher origin.
    fn entry(&mut self, peer: NodeId, origin: Origin) -> Option<&mut PeerAddresses> {
        if let Some(entry) = self.peers.get_mut(&peer) {
            if origin > Origin::Reported && entry.may_be_closed() {
                self.records.send_replace(());
            }
            entry.is_used = true;
            if entry.origin < origin {
                self.removable.remove(&(entry.origin, entry.number, peer));
                entry.origin = origin;
                if origin != Origin::Configured {
                    self.removable.insert((origin, entry.number, peer));
                }
            }
        } else {
            if self.removable.len() >= self.peers_max && origin != Origin::Configured {
                let first = self.removable.first().copied().filter(|(of, ..)| *of <= origin)?;
                self.removable.remove(&first);
                self.peers.remove(&first.2);
            }
            self.next_number += 1;
            let number = self.next_number;
            if origin != Origin::Configured {
                self.removable.insert((origin, number, peer));
            }
            let entry = PeerAddresses {
                origin,
                number,
                is_used: true,
                can_punch: true,
                awaits_record: true,
                ..PeerAddresses::default()
            };
            self.peers.insert(peer, entry);
        }
        self.peers.get_mut(&peer)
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

    fn report(&mut self, peer: NodeId, addresses: &[SocketAddr], origin: Origin) {
        let usable = addresses.iter().copied().filter(|address| self.may_dial(peer, *address));
        let usable: Vec<SocketAddr> = usable.collect();
        if usable.is_empty() && !self.peers.contains_key(&peer) {
            return;
        }
        if let Some(entry) = self.entry(peer, origin) {
            usable.into_iter().for_each(|address| entry.report(address));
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
        let Some(entry) = entries.entry(peer, Origin::Configured) else { return };
        for address in addresses {
            if entry.configured.len() < ADDRESSES_MAX && !entry.configured.contains(&address) {
                entry.configured.push(address);
            }
        }
    }

    /// Records the addresses of this node.
    pub fn set_own(&self, addresses: &[SocketAddr]) {
        let mut entries = self.0.lock();
        addresses.iter().for_each(|address| entries.use_scope_of(*address));
    }

    /// Learns the addresses that a connected peer announces. An unspecified IP address is replaced
    /// with the one that the peer connected from.
    pub(crate) fn learn(&self, peer: NodeId, observed: SocketAddr, listen: &[SocketAddr]) {
        let mut entries = self.0.lock();
        entries.use_scope_of(observed);
        let Some(entry) = entries.entry(peer, Origin::Known) else { return };
        entry.awaits_record = false;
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
            entry.announced.retain(|known| *known != address);
            entry.announced.push_front(address);
        }
        entry.announced.truncate(ADDRESSES_MAX);
        let PeerAddresses { announced, reported, .. } = entry;
        reported.retain(|address| !announced.contains(address));
    }

    /// Adds addresses of a peer that third nodes have reported. Those that the peer announces itself
    /// take precedence.
    pub fn add_hint(&self, peer: NodeId, addresses: &[SocketAddr]) {
        self.0.lock().report(peer, addresses, Origin::Reported);
    }

    /// Adds addresses that a member of the mesh has signed, and third nodes have forwarded.
    pub(crate) fn add_member(&self, peer: NodeId, addresses: &[SocketAddr]) {
        self.0.lock().report(peer, addresses, Origin::Known);
    }

    /// Records all addresses that a member has verified so far. `None` for a release that verifies none.
    pub fn set_verified(&self, peer: NodeId, addresses: Option<&[SocketAddr]>) {
        let mut entries = self.0.lock();
        let verified = addresses.unwrap_or_default();
        if addresses.is_none() {
            entries.entry(peer, Origin::Known);
        }
        entries.report(peer, verified, Origin::Known);
        if let Some(entry) = entries.peers.get_mut(&peer) {
            verified.clone_into(&mut entry.verified);
            entry.awaits_record &= addresses.is_some_and(<[_]>::is_empty);
        }
    }

    /// Waits a short time for the record of a peer that may be behind a NAT. The DHT can report the public address of a
    /// new node before that node has found its NAT.
    pub(super) async fn wait_for_record(&self, peer: NodeId) {
        let mut records = self.0.lock().records.subscribe();
        while let Some(left) = self.record_wait_left(peer)
            && tokio::time::timeout(left, records.changed()).await.is_ok()
        {}
    }

    fn record_wait_left(&self, peer: NodeId) -> Option<Duration> {
        let (mut entries, now) = (self.0.lock(), TokioClock.now());
        let entry = entries.peers.get_mut(&peer).filter(|entry| entry.may_be_closed())?;
        let deadline = *entry.record_deadline.get_or_insert(now + RECORD_TIMEOUT);
        (now < deadline).then(|| deadline - now)
    }

    /// Records whether hole punching with a peer is possible.
    pub fn set_can_punch(&self, peer: NodeId, can_punch: bool) {
        if let Some(entry) = self.0.lock().peers.get_mut(&peer) {
            entry.can_punch = can_punch;
        }
    }

    /// Adds addresses of a seed, or of a peer from before the restart of this node. They are dialled
    /// whatever their scope.
    pub fn add_seed(&self, peer: NodeId, addresses: &[SocketAddr]) {
        let mut entries = self.0.lock();
        if let Some(entry) = entries.entry(peer, Origin::Known) {
            let usable = addresses.iter().filter(|address| address.port() != 0);
            usable.for_each(|address| entry.report(*address));
            entry.awaits_record = false;
        }
    }

    /// Returns the addresses of a peer, in the order in which to dial them.
    #[must_use]
    pub fn addresses(&self, peer: NodeId) -> Vec<SocketAddr> {
        let mut entries = self.0.lock();
        let Some(entry) = entries.peers.get_mut(&peer) else { return Vec::new() };
        entry.is_used = true;
        let mut addresses = entry.configured.clone();
        for address in entry.announced.iter().chain(&entry.reported) {
            if !addresses.contains(address) {
                addresses.push(*address);
            }
        }
        // Only addresses that are probably closed come after the relayed one.
        addresses.sort_by_key(|address| (entry.is_closed(*address), is_overlay(*address)));
        addresses.truncate(ADDRESSES_MAX);
        addresses
    }

    /// Returns the addresses at which a dial may replace a relayed connection.
    pub(super) fn upgrade_addresses(&self, peer: NodeId) -> Vec<SocketAddr> {
        self.addresses(peer).into_iter().take_while(|address| !is_overlay(*address)).collect()
    }

    /// Removes the unknown peers whose entries were not used since the last call, except configured ones.
    /// Returns the number of the remaining peers.
    pub(super) fn retain(&self, is_known: &dyn Fn(NodeId) -> bool) -> usize {
        let mut entries = self.0.lock();
        let AddressEntries { peers, removable, .. } = &mut *entries;
        removable.retain(|(_, _, peer)| {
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

    /// Returns true if the configuration or the program has named this address of a peer.
    pub(super) fn is_configured(&self, peer: NodeId, address: SocketAddr) -> bool {
        self.0.lock().peers.get(&peer).is_some_and(|entry| entry.configured.contains(&address))
    }

    /// Returns true if a peer is known only from reports of third nodes, or not at all.
    pub(crate) fn is_unverified(&self, peer: NodeId) -> bool {
        self.0.lock().peers.get(&peer).is_none_or(|entry| entry.origin == Origin::Reported)
    }

    /// Returns the peers with a known address.
    #[must_use]
    pub fn peers(&self) -> Vec<NodeId> {
        self.0.lock().peers.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use macula_core::identity::{Keypair, NodeId};
    use macula_infra_transport::overlay::Overlay;

    use super::{ADDRESSES_MAX, AddressBook, RECORD_TIMEOUT, REPORTED_MAX};
    use futures_util::FutureExt as _;
    use std::net::SocketAddr;

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn node(seed: u8) -> NodeId {
        Keypair::from_seed([seed; 32]).node_id()
    }

    #[test]
    fn address_book_lists_added_addresses_before_learned_addresses() {
        let (book, peer) = (AddressBook::default(), node(1));
        book.learn(peer, at("10.0.0.7:5000"), &[at("0.0.0.0:7400"), at("10.0.0.9:7400")]);
        book.add(peer, [at("10.0.0.1:7400")]);
        let known = book.addresses(peer);
        assert_eq!(known, [at("10.0.0.1:7400"), at("10.0.0.7:7400"), at("10.0.0.9:7400")]);
        book.learn(peer, at("10.0.0.7:5000"), &[at("127.0.0.1:1")]);
        assert_eq!(book.addresses(peer), known);
    }

    #[test]
    fn address_book_prefers_relay_to_public_address_that_member_has_not_verified() {
        let (book, peer) = (AddressBook::default(), node(1));
        let (public, lan, relayed) =
            (at("192.0.2.1:7400"), at("10.0.0.7:7400"), Overlay::address_of(peer));
        book.add_hint(peer, &[public, lan, relayed]);
        book.set_verified(peer, Some(&[relayed]));
        assert_eq!(book.addresses(peer), [lan, relayed, public]);
        assert_eq!(book.upgrade_addresses(peer), [lan]);
        book.set_can_punch(peer, false);
        assert_eq!(book.upgrade_addresses(peer), [public, lan]);
        book.set_can_punch(peer, true);
        for verified in [&[relayed, public][..], &[lan], &[]] {
            book.set_verified(peer, Some(verified));
            assert_eq!(book.upgrade_addresses(peer), [public, lan], "{verified:?}");
        }
        book.set_verified(peer, Some(&[relayed]));
        book.add(peer, [public]);
        assert_eq!(book.addresses(peer), [public, lan, relayed]);
    }

    #[tokio::test(start_paused = true)]
    async fn dial_of_reported_public_address_waits_until_better_source_is_known() {
        let sources: [fn(&AddressBook, NodeId); 5] = [
            |book, peer| book.set_verified(peer, Some(&[Overlay::address_of(peer)])),
            |book, peer| book.set_verified(peer, None),
            |book, peer| book.learn(peer, Overlay::address_of(peer), &[]),
            |book, peer| book.add(peer, [at("192.0.2.2:7400")]),
            |book, peer| book.add_seed(peer, &[at("192.0.2.2:7400")]),
        ];
        for source in sources {
            let (book, peer) = (AddressBook::default(), node(1));
            book.add_hint(peer, &[at("192.0.2.1:7400")]);
            let mut waiting = Box::pin(book.wait_for_record(peer));
            book.set_verified(peer, Some(&[]));
            assert_eq!((&mut waiting).now_or_never(), None);
            source(&book, peer);
            assert_eq!(waiting.now_or_never(), Some(()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dial_waits_for_record_only_once_and_only_without_other_source() {
        let (book, public) = (AddressBook::default(), at("192.0.2.1:7400"));
        book.add(node(2), [public]);
        book.add_seed(node(3), &[public]);
        book.learn(node(4), public, &[public]);
        book.set_verified(node(5), None);
        (1..=5).for_each(|seed| book.add_hint(node(seed), &[at("192.0.2.2:7400")]));
        book.add_hint(node(6), &[at("10.0.0.1:7400"), at("[2001:db8::1]:7400")]);
        tokio::time::timeout(RECORD_TIMEOUT / 2, book.wait_for_record(node(1))).await.unwrap_err();
        tokio::time::sleep(RECORD_TIMEOUT / 2).await;
        for seed in 1..=7 {
            assert_eq!(book.wait_for_record(node(seed)).now_or_never(), Some(()), "{seed}");
        }
    }

    #[test]
    fn address_book_limits_addresses_per_peer() {
        let (book, peer) = (AddressBook::default(), node(1));
        for port in 1..100 {
            book.learn(peer, at("10.0.0.7:5000"), &[SocketAddr::new(at("10.0.0.1:1").ip(), port)]);
        }
        assert_eq!(book.addresses(peer).len(), ADDRESSES_MAX);
        assert_eq!(book.addresses(peer).first(), Some(&at("10.0.0.1:99")));
    }

    #[test]
    fn address_book_stores_few_reported_addresses_and_the_relayed_one() {
        let (book, peer) = (AddressBook::default(), node(1));
        let relayed = Overlay::address_of(peer);
        book.add_hint(peer, &[relayed, Overlay::address_of(node(2))]);
        for port in 1..100 {
            book.add_hint(peer, &[SocketAddr::new(at("10.0.0.1:1").ip(), port)]);
        }
        let known = book.addresses(peer);
        assert_eq!(known.len(), REPORTED_MAX + 1, "{known:?}");
        assert!(known.contains(&at("10.0.0.1:1")) && known.contains(&at("10.0.0.1:99")));
        assert_eq!(known.last(), Some(&relayed));
    }

    #[test]
    fn address_book_ignores_reported_addresses_of_other_machines_and_links() {
        let (book, peer) = (AddressBook::default(), node(1));
        let [local, link, network] =
            ["127.0.0.1:7400", "169.254.1.2:7400", "10.0.0.1:7400"].map(at);
        let nobody = ["0.0.0.0:7400", "224.0.0.1:7400", "255.255.255.255:7400", "10.0.0.1:0"];
        let all: Vec<SocketAddr> =
            nobody.map(at).into_iter().chain([local, link, network]).collect();
        let reported = |book: &AddressBook| {
            book.add_hint(peer, &all);
            book.addresses(peer)
        };
        assert_eq!(reported(&book), [network]);
        // This node listens on a loopback address, as all nodes of a mesh on one machine do.
        book.set_own(&[at("127.0.0.1:1")]);
        assert_eq!(reported(&book), [network, local]);
        // A node that only dials has a peer with such an address.
        let dialler = AddressBook::default();
        dialler.learn(node(2), at("[::1]:7400"), &[]);
        assert_eq!(reported(&dialler), [local, network]);
        dialler.learn(node(3), at("[fe80::1]:7400"), &[]);
        assert_eq!(reported(&dialler), [local, network, link]);
        // The configuration may name any address.
        let configured = AddressBook::default();
        configured.add_seed(peer, &[local]);
        assert_eq!(configured.addresses(peer), [local]);
    }

    #[test]
    fn address_book_removes_unknown_peers_that_are_neither_used_nor_configured() {
        let (book, address) = (AddressBook::default(), [at("10.0.0.1:7400")]);
        book.add(node(1), address);
        (2..=4).for_each(|seed| book.add_member(node(seed), &address));
        let is_known = |peer| peer == node(2);
        assert_eq!(book.retain(&is_known), 4, "a new entry was removed");
        assert_eq!(book.addresses(node(3)), address);
        assert_eq!(book.retain(&is_known), 3);
        assert_eq!((book.retain(&is_known), book.0.lock().removable.len()), (2, 1));
        assert!(!book.addresses(node(1)).is_empty() && !book.addresses(node(2)).is_empty());
    }

    #[test]
    fn address_book_adds_no_peer_without_address_or_capacity() {
        let (book, peer) = (AddressBook::default(), node(1));
        book.set_verified(peer, Some(&[]));
        book.set_can_punch(peer, false);
        assert_eq!(book.peers(), []);
        let full = AddressBook::with_peers_max(0);
        full.add_seed(peer, &[at("10.0.0.1:7400")]);
        assert_eq!(full.peers(), []);
    }

    #[test]
    fn full_address_book_removes_oldest_reported_peer_first() {
        let book = AddressBook::with_peers_max(4);
        let address = [at("10.0.0.1:7400")];
        book.add(node(1), address);
        book.learn(node(2), at("10.0.0.2:7400"), &address);
        book.add_member(node(3), &address);
        for seed in 4..20 {
            book.add_hint(node(seed), &address);
        }
        let knows = |seeds: &[u8]| {
            let mut nodes: Vec<NodeId> = seeds.iter().map(|seed| node(*seed)).collect();
            nodes.sort_unstable();
            assert_eq!(book.peers(), nodes);
        };
        knows(&[1, 2, 3, 18, 19]);
        assert!(book.is_unverified(node(19)) && book.is_unverified(node(4)));
        assert!(
            !book.is_unverified(node(1))
                && !book.is_unverified(node(2))
                && !book.is_unverified(node(3))
        );
        // A reported peer that was connected stays.
        book.learn(node(18), at("10.0.0.2:7400"), &address);
        book.add_member(node(20), &address);
        knows(&[1, 2, 3, 18, 20]);
        // Without reported peers, the oldest one is removed for another that was connected, and for
        // no reported one.
        book.add_hint(node(21), &address);
        knows(&[1, 2, 3, 18, 20]);
        book.add_member(node(22), &address);
        knows(&[1, 3, 18, 20, 22]);
    }
}
