//! Addresses of this node, and the checks of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::rate_limit::TokenBucket;
use macula_infra_peers::link::ConnId;
use macula_infra_transport::contact::is_public;
use macula_infra_transport::{Side, SocketId};

use super::super::status::{NatKind, Reachability};
use super::super::wire::Token;
use super::api::Link;

/// Maximum number of reported addresses that the node offers or announces.
const OBSERVED_MAX: usize = 3;

/// Time after a change of the network in which a stalled path counts as its effect.
const CHANGE_WINDOW: Duration = Duration::from_secs(15);

/// Knowledge of the node about its addresses.
#[derive(Debug, Default)]
pub(super) struct OwnAddresses {
    /// Addresses on the interfaces of the machine. `None` until they are first read.
    pub(super) local: Option<Vec<SocketAddr>>,
    /// Reports of peers since the last change of the network.
    pub(super) observations: BTreeMap<ConnId, ObservedAddress>,
    /// Addresses at which peers have reached this node.
    pub(super) dialled: Vec<SocketAddr>,
    /// Checks since the last change of the network, by the observed address.
    pub(super) checks: BTreeMap<IpAddr, ReachabilityCheck>,
    pub(super) changed_at: Option<Instant>,
    pub(super) changes: Option<TokenBucket>,
    /// Peer that has last reported another address than before.
    pub(super) moved: Option<(NodeId, Instant)>,
    /// Time at which the node has last asked for a connection over IPv4.
    pub(super) ipv4_requested_at: Option<Instant>,
    /// True while a member wants a relay to this node.
    pub(super) is_wanted: bool,
    pub(super) mapped: Option<SocketAddr>,
    /// Last result.
    pub(super) current: Reachability,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ObservedAddress {
    pub(super) link: Link,
    pub(super) socket: SocketId,
    /// Port of the socket, if the node listens there.
    pub(super) port: Option<u16>,
    pub(super) address: SocketAddr,
}

#[derive(Debug)]
pub(super) struct ReachabilityCheck {
    pub(super) token: Token,
    pub(super) observation: ObservedAddress,
    /// Address that the peer dials back.
    pub(super) dialled: Option<SocketAddr>,
    pub(super) is_dialled_back: bool,
    /// Address that the peer has seen on its second port.
    pub(super) reflected: Option<SocketAddr>,
    pub(super) stage: CheckStage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckStage {
    Requested,
    /// The peer has responded with its second port, to which so many probes were sent.
    Reflecting {
        port: u16,
        sent: u32,
    },
    Done,
    /// The peer has not taken part.
    NoResponse,
}

impl ReachabilityCheck {
    /// Returns true if the peer has dialled back in vain.
    pub(super) const fn has_failed(&self) -> bool {
        let has_waited =
            matches!(self.stage, CheckStage::Done | CheckStage::Reflecting { sent: 1.., .. });
        has_waited && self.dialled.is_some() && !self.is_dialled_back
    }

    pub(super) const fn is_running(&self) -> bool {
        matches!(self.stage, CheckStage::Requested | CheckStage::Reflecting { .. })
    }
}

impl OwnAddresses {
    pub(super) fn local(&self) -> &[SocketAddr] {
        self.local.as_deref().unwrap_or_default()
    }

    pub(super) fn has_changed_lately(&self, now: Instant) -> bool {
        self.changed_at.is_some_and(|at| now < at + CHANGE_WINDOW)
    }

    /// Returns the kind of NAT that the reports show.
    pub(super) fn nat(&self) -> NatKind {
        let has_evidence = !self.observations.is_empty() || self.is_dialled_locally();
        if self.local.is_none() || !has_evidence {
            return NatKind::Unknown;
        }

        let translated = self
            .observations
            .values()
            .filter(|observation| !self.local().contains(&observation.address));
        let mut kind = NatKind::None;
        for observation in translated {
            let is_comparable = |other: &&ObservedAddress| {
                // A peer may have dialled a forwarded port, which outgoing packets do not use.
                observation.link.side == Side::Dialler
                    && other.link.side == Side::Dialler
                    && other.socket == observation.socket
                    && other.address.ip() == observation.address.ip()
                    && other.link.remote != observation.link.remote
            };
            let others = self
                .observations
                .values()
                .filter(is_comparable)
                .map(|other| other.address == observation.address);
            let check = self.checks.get(&observation.address.ip());
            let reflected =
                check.and_then(|check| Some(check.reflected? == check.observation.address));

            // Each item tells whether another destination has seen the same address. One difference proves a symmetric
            // NAT, and `None` means that there was nothing to compare.
            match others.chain(reflected).reduce(|all_same, is_same| all_same && is_same) {
                Some(false) => return NatKind::Symmetric,
                Some(true) => kind = NatKind::Cone,
                None if kind == NatKind::None => kind = NatKind::Unclassified,
                None => {}
            }
        }
        kind
    }

    /// Returns the reported addresses, one for each IP address, the public one of a NAT first.
    pub(super) fn observed(&self) -> Vec<SocketAddr> {
        let mut observations: Vec<&ObservedAddress> = self.observations.values().collect();
        // Of several, the latest connection that this node has dialled counts.
        observations.sort_by_key(|observation| observation.link.side == Side::Dialler);
        let by_ip: BTreeMap<IpAddr, SocketAddr> = observations
            .into_iter()
            .map(|observation| (observation.address.ip(), observation.address))
            .collect();

        let mut observed: Vec<SocketAddr> = by_ip.into_values().collect();
        observed.sort_by_key(|address| (self.local().contains(address), !is_public(*address)));
        observed.truncate(OBSERVED_MAX);
        observed
    }

    /// Returns the number of peers with a matching report.
    pub(super) fn peers(&self, matches: impl Fn(&&ObservedAddress) -> bool) -> usize {
        self.observations
            .values()
            .filter(matches)
            .map(|observation| observation.link.peer)
            .collect::<BTreeSet<_>>()
            .len()
    }

    pub(super) fn add_dialled(&mut self, address: SocketAddr) {
        if self.dialled.len() < OBSERVED_MAX && !self.dialled.contains(&address) {
            self.dialled.push(address);
        }
    }

    pub(super) fn is_dialled_locally(&self) -> bool {
        self.dialled.iter().any(|address| self.local().contains(address))
    }

    /// Returns true while a reachability check runs.
    pub(super) fn is_checking(&self) -> bool {
        self.checks.values().any(ReachabilityCheck::is_running)
    }

    pub(super) fn check_with(&mut self, token: Token) -> Option<&mut ReachabilityCheck> {
        self.checks.values_mut().find(|check| check.token == token)
    }
}
