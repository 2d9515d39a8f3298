//! Table of the newest audit entries, shared fairly by the sources of the entries.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Instant;

use macula_core::identity::NodeId;
use macula_core::rate_limit::{TokenBucket, TokenRate};

use super::AUDITED_MAX;

/// Rate limit of logged entries, so that a flood of them does not fill the log.
const LOGGED: TokenRate = TokenRate { per_s: 100, burst: 1_000 };

/// Rate limit of logged entries of one source: an eighth of [`LOGGED`].
const LOGGED_OF_SOURCE: TokenRate = TokenRate { per_s: 12, burst: 125 };

/// Maximum number of entries of one source in a full table, if other sources need the space.
const SHARE_MAX: usize = AUDITED_MAX / 8;

/// Source of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EntrySource {
    /// Node with a proven identity.
    Node(NodeId),
    /// Peer without one, by its address. An IPv6 host has 2^64 addresses, and counts as one source.
    Network(IpAddr),
    /// Operators, and peers whose address is unknown.
    Other,
}

impl EntrySource {
    /// Returns the source of a failed handshake, whose label ends with the address of the peer.
    pub(super) fn of_label(label: &str) -> Self {
        let address = label.rsplit(' ').next().and_then(|last| last.parse::<SocketAddr>().ok());
        match address.map(|address| address.ip().to_canonical()) {
            Some(IpAddr::V6(ip)) => {
                let network = ip.to_bits() & !u128::from(u64::MAX);
                Self::Network(Ipv6Addr::from_bits(network).into())
            }
            Some(ip) => Self::Network(ip),
            None => Self::Other,
        }
    }
}

struct SourceState {
    entries: usize,
    log_limit: TokenBucket,
}

/// The newest entries of one kind, at most [`AUDITED_MAX`].
pub(super) struct AuditRing<T> {
    entries: VecDeque<(EntrySource, T)>,
    /// The sources of these entries.
    sources: BTreeMap<EntrySource, SourceState>,
    log_limit: TokenBucket,
}

impl<T> AuditRing<T> {
    pub(super) fn new(now: Instant) -> Self {
        let log_limit = TokenBucket::full(now, LOGGED);
        Self { entries: VecDeque::new(), sources: BTreeMap::new(), log_limit }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the entries, the oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.entries.iter().map(|(_, entry)| entry)
    }

    /// Stores an entry. Returns true if the entry is within the rate limits of the log.
    pub(super) fn push(&mut self, now: Instant, source: EntrySource, entry: T) -> bool {
        if self.entries.len() >= AUDITED_MAX {
            self.drop_one();
        }
        self.entries.push_back((source, entry));

        let new =
            || SourceState { entries: 0, log_limit: TokenBucket::full(now, LOGGED_OF_SOURCE) };
        let state = self.sources.entry(source).or_insert_with(new);
        state.entries += 1;
        state.log_limit.take(now, LOGGED_OF_SOURCE, 1).is_ok()
            && self.log_limit.take(now, LOGGED, 1).is_ok()
    }

    /// Drops the oldest entry of the source with the most entries, if that source exceeds its share.
    /// Otherwise drops the oldest entry.
    fn drop_one(&mut self) {
        let largest = self.sources.iter().max_by_key(|(_, state)| state.entries);
        let largest = largest.filter(|(_, state)| state.entries > SHARE_MAX);
        let at = largest
            .and_then(|(largest, _)| self.entries.iter().position(|(source, _)| source == largest));
        let Some((source, _)) = self.entries.remove(at.unwrap_or(0)) else { return };

        if let Some(state) = self.sources.get_mut(&source) {
            state.entries -= 1;
            if state.entries == 0 {
                self.sources.remove(&source);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::identity::Keypair;

    use super::{AUDITED_MAX, AuditRing, EntrySource, SHARE_MAX};

    fn node(number: u8) -> EntrySource {
        EntrySource::Node(Keypair::from_seed([number; 32]).node_id())
    }

    #[test]
    fn audit_ring_keeps_entries_of_others_when_one_source_floods() {
        let now = TokioClock.now();
        let mut ring = AuditRing::new(now);
        for _ in 0..AUDITED_MAX * 2 {
            ring.push(now, node(1), "flood");
        }
        assert_eq!(ring.len(), AUDITED_MAX, "no other source needs the space");
        for _ in 0..SHARE_MAX {
            ring.push(now, node(2), "rare");
        }
        for _ in 0..AUDITED_MAX * 2 {
            ring.push(now, node(1), "flood");
        }
        let rare = ring.iter().filter(|entry| **entry == "rare").count();
        assert_eq!((ring.len(), rare), (AUDITED_MAX, SHARE_MAX));
    }

    #[test]
    fn audit_ring_logs_entries_of_others_when_one_source_floods() {
        let now = TokioClock.now();
        let mut ring = AuditRing::new(now);
        let logged = (0..AUDITED_MAX).filter(|_| ring.push(now, node(1), ())).count();
        assert_eq!(logged, 125);
        assert!(ring.push(now, node(2), ()));
    }

    #[test]
    fn audit_source_of_handshake_is_the_network_of_its_address() {
        let of = EntrySource::of_label;
        assert_eq!(of("abc at [2001:db8::1]:7"), of("[2001:db8::ffff:2]:9"));
        assert_ne!(of("[2001:db8::1]:7"), of("[2001:db8:0:1::1]:7"));
        assert_eq!(of("192.0.2.1:7"), of("abc at [::ffff:192.0.2.1]:8"));
        assert_ne!(of("192.0.2.1:7"), of("192.0.2.2:7"));
        assert_eq!(of("unknown"), EntrySource::Other);
    }

    #[test]
    fn audit_ring_forgets_source_with_its_last_entry() {
        let now = TokioClock.now();
        let mut ring = AuditRing::new(now);
        for number in (0_u32..).take(AUDITED_MAX + 5) {
            ring.push(now, EntrySource::Network(number.to_be_bytes().into()), number);
        }
        assert_eq!((ring.sources.len(), ring.iter().next()), (AUDITED_MAX, Some(&5)));
    }
}
