//! Reservations, circuits and quotas of a relay, without I/O.
//!
//! A node that cannot be dialled makes a *reservation* at a relay. Others may then send datagrams
//! to it. The first one opens a *circuit* between the two, over which both send, until it is idle
//! for a while or its lifetime ends. Each sender has a quota of bytes, and so have all nodes whose
//! certificates one authority has issued. All resources have bounds, so that a relay gives only
//! what it can spare.
//!
//! No traffic crosses realms. To a node that another authority vouches for, or that uses the names
//! of another realm, a reservation seems not to exist. Quotas apply to authorities, because a node
//! chooses itself which names it claims to use. With quotas by name, another name would bring
//! another quota.

mod config;
mod refusal;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::rate_limit::TokenBucket;

pub use config::{Config, KIB_PER_S_MAX};
pub use refusal::{ForwardError, ReservationRefused};

/// Time for which a reservation remains after the node's connection has ended. A node that has lost
/// or replaced a connection reserves again.
pub const GRACE: Duration = Duration::from_secs(10);

/// Authority and realm of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayTenant {
    /// Name of the authority that vouches for the node. Empty for a node without one.
    authority: Arc<str>,
    /// Hash of the name of the realm whose names the node claims to use.
    names: [u8; 32],
}

impl RelayTenant {
    /// Creates the tenant from the authority that vouches for a node, and the names that the node
    /// claims to use.
    #[must_use]
    pub const fn new(authority: Arc<str>, names: [u8; 32]) -> Self {
        Self { authority, names }
    }
}

/// Two nodes, the lesser first.
type CircuitKey = (NodeId, NodeId);

fn pair(one: NodeId, other: NodeId) -> CircuitKey {
    (one.min(other), one.max(other))
}

/// Reservation or circuit that ends at a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Reservation(NodeId),
    Circuit(CircuitKey),
}

/// Reservation, circuits and quota of a node.
#[derive(Debug)]
struct RelayNodeUsage {
    realm: RelayTenant,
    is_reserved: bool,
    circuits: usize,
    sent: Option<TokenBucket>,
}

/// Reservations, circuits and quota of the nodes of an authority.
#[derive(Debug, Default)]
struct RealmUsage {
    reservations: usize,
    circuits: usize,
    sent: Option<TokenBucket>,
}

#[derive(Debug)]
struct Circuit {
    since: Instant,
    /// Time of the last datagram. The timer may be earlier, and is then set again.
    used: Instant,
}

/// Reservations, circuits and quotas. Only nodes and realms with reservations or circuits are
/// stored.
#[derive(Debug, Default)]
pub struct ReservationTable {
    config: Config,
    nodes: BTreeMap<NodeId, RelayNodeUsage>,
    realms: BTreeMap<Arc<str>, RealmUsage>,
    circuits: BTreeMap<CircuitKey, Circuit>,
    timers: TimerQueue<Timer>,
}

impl ReservationTable {
    /// Creates an empty table.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self { config, ..Self::default() }
    }

    /// Returns the number of nodes that have a reservation.
    #[must_use]
    pub fn reservations(&self) -> usize {
        self.realms.values().map(|realm| realm.reservations).sum()
    }

    /// Returns the number of circuits.
    #[must_use]
    pub fn circuits(&self) -> usize {
        self.circuits.len()
    }

    /// Returns true if two nodes have a circuit.
    pub(super) fn has_circuit(&mut self, now: Instant, one: NodeId, other: NodeId) -> bool {
        self.expire(now);
        self.circuits.contains_key(&pair(one, other))
    }

    /// Creates or renews the reservation of a node of a realm, and returns its lifetime.
    ///
    /// # Errors
    ///
    /// [`ReservationRefused`]; nothing changed.
    pub fn reserve(
        &mut self,
        now: Instant,
        node: NodeId,
        realm: &RelayTenant,
    ) -> Result<Duration, ReservationRefused> {
        self.expire(now);
        let Config { serve, reservations_max, reservations_per_realm_max, lifetime, .. } =
            self.config;
        if !serve {
            return Err(ReservationRefused::Off);
        }

        let realm = &self.realm_of(node, realm);
        if !self.nodes.get(&node).is_some_and(|usage| usage.is_reserved) {
            if self.reservations() >= reservations_max {
                return Err(ReservationRefused::Full);
            }
            let of_realm = self.realms.get(&realm.authority).map_or(0, |usage| usage.reservations);
            if of_realm >= reservations_per_realm_max {
                return Err(ReservationRefused::RealmFull);
            }
            let (usage, of_realm) = self.usage(node, realm);
            usage.is_reserved = true;
            of_realm.reservations += 1;
        }

        self.timers.set(Timer::Reservation(node), now + lifetime);
        Ok(lifetime)
    }

    /// Handles the end of a connection to a node. Its reservation remains for [`GRACE`].
    pub fn lapse(&mut self, now: Instant, node: NodeId) {
        let timer = Timer::Reservation(node);
        let until = now + GRACE;
        if self.timers.get(timer).is_some_and(|at| at > until) {
            self.timers.set(timer, until);
        }
    }

    /// Removes the reservation of a node that has departed, or no longer needs it.
    pub fn release(&mut self, node: NodeId) {
        self.timers.clear(Timer::Reservation(node));
        let Some(usage) = self.nodes.get_mut(&node) else { return };
        if let Some(realm) = self.realms.get_mut(&usage.realm.authority)
            && usage.is_reserved
        {
            realm.reservations -= 1;
        }
        usage.is_reserved = false;

        self.remove_unused(node);
    }

    /// Checks whether a datagram of `len` bytes may be forwarded from a node, of a realm, to
    /// another.
    ///
    /// # Errors
    ///
    /// [`ForwardError`]; the quota of the sender is unchanged.
    pub fn carry(
        &mut self,
        now: Instant,
        (from, realm): (NodeId, &RelayTenant),
        to: NodeId,
        len: usize,
    ) -> Result<(), ForwardError> {
        self.expire(now);
        let pair = pair(from, to);
        let realm = &self.realm_of(from, realm);
        match self.circuits.get_mut(&pair) {
            // The circuit may become idle, so that another one can follow after a pause.
            Some(circuit) if self.config.has_expired(now, circuit.since) => {
                return Err(ForwardError::Time);
            }
            Some(circuit) => circuit.used = now,
            None => self.open(now, from, realm, to)?,
        }

        let rate = self.config.rate();
        let rate_realm = self.config.rate_of_realm();
        let (sender, of_realm) = self.usage(from, realm);
        let cost = u32::try_from(len).unwrap_or(u32::MAX);

        // The sender's bucket is a copy until the realm has paid too, so that a refusal costs the sender nothing.
        let mut sent = sender.sent.unwrap_or_else(|| TokenBucket::full(now, rate));
        sent.take(now, rate, cost).map_err(|_wait| ForwardError::Quota)?;
        let sent_realm = of_realm.sent.get_or_insert_with(|| TokenBucket::full(now, rate_realm));
        sent_realm.take(now, rate_realm, cost).map_err(|_wait| ForwardError::RealmQuota)?;
        sender.sent = Some(sent);
        Ok(())
    }

    /// Returns true if a node of one realm sends to a node with a reservation of another.
    #[must_use]
    pub fn crosses(&self, (from, realm): (NodeId, &RelayTenant), to: NodeId) -> bool {
        let own = self.realm_of(from, realm);
        self.nodes.get(&to).is_some_and(|usage| usage.is_reserved && usage.realm != own)
    }

    fn open(
        &mut self,
        now: Instant,
        from: NodeId,
        realm: &RelayTenant,
        to: NodeId,
    ) -> Result<(), ForwardError> {
        let has_reservation = |usage: &RelayNodeUsage| usage.is_reserved && usage.realm == *realm;
        if from == to || !self.nodes.get(&to).is_some_and(has_reservation) {
            return Err(ForwardError::Absent);
        }

        let Config { circuits_max, circuits_per_node_max, circuits_per_realm_max, .. } =
            self.config;
        let circuits_of = |node| self.nodes.get(&node).map_or(0, |usage| usage.circuits);
        let of_realm = self.realms.get(&realm.authority).map_or(0, |usage| usage.circuits);
        if self.circuits.len() >= circuits_max
            || circuits_of(from).max(circuits_of(to)) >= circuits_per_node_max
            || of_realm >= circuits_per_realm_max
        {
            return Err(ForwardError::Circuits);
        }

        let pair = pair(from, to);
        self.circuits.insert(pair, Circuit { since: now, used: now });
        self.timers.set(Timer::Circuit(pair), now + self.config.circuit_idle);
        for node in [from, to] {
            let (usage, _of_realm) = self.usage(node, realm);
            usage.circuits += 1;
        }
        self.realms.entry(Arc::clone(&realm.authority)).or_default().circuits += 1;
        Ok(())
    }

    /// Returns the realm of a node. The realm stays the same as long as the node has a reservation or a
    /// circuit.
    fn realm_of(&self, node: NodeId, shown: &RelayTenant) -> RelayTenant {
        self.nodes.get(&node).map_or(shown, |usage| &usage.realm).clone()
    }

    /// Returns the usage of a node and of its realm, which are stored from now on.
    fn usage(
        &mut self,
        node: NodeId,
        realm: &RelayTenant,
    ) -> (&mut RelayNodeUsage, &mut RealmUsage) {
        let usage = self.nodes.entry(node).or_insert_with(|| RelayNodeUsage {
            realm: realm.clone(),
            is_reserved: false,
            circuits: 0,
            sent: None,
        });
        let of_realm = self.realms.entry(Arc::clone(&usage.realm.authority)).or_default();
        (usage, of_realm)
    }

    /// Ends the reservations and circuits whose time has passed.
    pub fn expire(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Reservation(node) => self.release(node),
                Timer::Circuit(pair) => self.close_if_idle(now, pair),
            }
        }
    }

    fn close_if_idle(&mut self, now: Instant, pair: CircuitKey) {
        let Some(circuit) = self.circuits.get(&pair) else { return };
        let idle_at = circuit.used + self.config.circuit_idle;
        if idle_at > now {
            return self.timers.set(Timer::Circuit(pair), idle_at);
        }

        self.circuits.remove(&pair);
        let (one, other) = pair;
        // Both nodes of a circuit have the same realm, which counts it once.
        let realm = self.nodes.get(&one).map(|usage| &usage.realm.authority);
        let realm = realm.and_then(|realm| self.realms.get_mut(realm));
        realm.expect("a realm with a circuit is stored").circuits -= 1;

        for node in [one, other] {
            self.nodes.get_mut(&node).expect("a node with a circuit is stored").circuits -= 1;
            self.remove_unused(node);
        }
    }

    /// Removes a node without reservation and circuits, and a realm without them.
    fn remove_unused(&mut self, node: NodeId) {
        let Entry::Occupied(usage) = self.nodes.entry(node) else { return };
        if usage.get().is_reserved || usage.get().circuits > 0 {
            return;
        }

        let authority = usage.remove().realm.authority;
        let is_unused = |realm: &RealmUsage| realm.reservations == 0 && realm.circuits == 0;
        if self.realms.get(&authority).is_some_and(is_unused) {
            self.realms.remove(&authority);
        }
    }
}

#[cfg(test)]
mod tests;
