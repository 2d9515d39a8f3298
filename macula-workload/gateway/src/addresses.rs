//! Limits for each IP address, which apply before any token is checked.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use macula_workload::Result;
use parking_lot::Mutex;

use crate::error::{ClientFailure, ClientResult, misconfigured};
use crate::rate::ClientRates;

/// Default for the open connections of an address. A whole office can have one address.
const CONNECTIONS_MAX: usize = 1_024;

/// Default for the requests of an address in a second.
const RATE_MAX: u32 = 1_000;

/// Refused connections of an address that are told the reason in a second. Each may cost a TLS handshake.
const EXPLANATIONS_MAX: u32 = 32;

/// Length of the IPv6 networks that count as one address, in bits. Providers give such a network to a single customer.
const IPV6_PREFIX_LEN: u32 = 56;

/// Limits that the program has set, which apply to all addresses.
///
/// The defaults apply only to public addresses. Any other one may be that of a proxy which the program has not named, and all
/// clients would then share one limit.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AddressLimits {
    pub(crate) connections_max: Option<usize>,
    pub(crate) rate_max: Option<u32>,
}

/// Open connections and rates of all addresses.
#[derive(Debug)]
pub(crate) struct AddressUsage {
    limits: AddressLimits,
    connections: Mutex<HashMap<IpAddr, usize>>,
    requests: ClientRates<IpAddr>,
    handshakes: ClientRates<IpAddr>,
    explanations: ClientRates<IpAddr>,
}

/// Connection that counts for its address until this is dropped.
#[derive(Debug)]
pub(crate) struct AddressPermit {
    usage: Arc<AddressUsage>,
    network: IpAddr,
}

impl AddressUsage {
    pub(crate) fn new(limits: AddressLimits) -> Result<Arc<Self>> {
        if limits.connections_max == Some(0) || limits.rate_max == Some(0) {
            return Err(misconfigured(
                "the gateway needs an `address_connections_max` and an `address_rate_max` above zero",
            ));
        }

        let rate_max = limits.rate_max.unwrap_or(RATE_MAX);
        Ok(Arc::new(Self {
            limits,
            connections: Mutex::default(),
            requests: ClientRates::new("address_rate_max", rate_max),
            handshakes: ClientRates::new("address_rate_max", rate_max),
            explanations: ClientRates::new("explanations", EXPLANATIONS_MAX),
        }))
    }

    pub(crate) fn take_connection(
        self: &Arc<Self>,
        address: IpAddr,
    ) -> ClientResult<AddressPermit> {
        let default = if is_public(address) { CONNECTIONS_MAX } else { usize::MAX };
        let max = self.limits.connections_max.unwrap_or(default);

        let network = network_of(address);
        let mut connections = self.connections.lock();
        let open = connections.entry(network).or_default();
        if *open >= max {
            return Err(ClientFailure::overloaded("address_connections_max", max));
        }
        *open += 1;
        Ok(AddressPermit { usage: Arc::clone(self), network })
    }

    pub(crate) fn take_request(&self, address: IpAddr) -> ClientResult<()> {
        self.take_rate(&self.requests, address)
    }

    /// Counts a TLS handshake, which costs time also if no request follows.
    pub(crate) fn take_handshake(&self, address: IpAddr) -> ClientResult<()> {
        self.take_rate(&self.handshakes, address)
    }

    /// Returns true if a refused connection may get a response before it is closed.
    pub(crate) fn take_explanation(&self, address: IpAddr) -> bool {
        self.explanations.try_take(network_of(address))
    }

    fn take_rate(&self, rates: &ClientRates<IpAddr>, address: IpAddr) -> ClientResult<()> {
        let is_limited = self.limits.rate_max.is_some() || is_public(address);
        if is_limited { rates.take(network_of(address)) } else { Ok(()) }
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut connections = self.usage.connections.lock();
        let Some(open) = connections.get_mut(&self.network) else { return };
        *open -= 1;
        if *open == 0 {
            connections.remove(&self.network);
        }
    }
}

/// Returns the address under which a client counts. A socket for both families reports IPv4 clients in the form of IPv6.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => {
            let mask = u128::MAX << (Ipv6Addr::BITS - IPV6_PREFIX_LEN);
            Ipv6Addr::from_bits(address.to_bits() & mask).into()
        }
    }
}

fn is_public(address: IpAddr) -> bool {
    let is_internal = match address.to_canonical() {
        IpAddr::V4(ip) => {
            // Clusters also use 100.64.0.0/10, the space for the NATs of providers.
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            ip.is_loopback() || ip.is_private() || ip.is_link_local() || is_shared
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    };
    !is_internal
}
