//! Address of a client behind trusted proxies.

use std::net::{IpAddr, SocketAddr};

use axum::http::header::FORWARDED;
use axum::http::{HeaderMap, HeaderName};
use ipnet::IpNet;
use macula_workload::Result;

use crate::error::misconfigured;

/// Proxies whose header names the client.
#[derive(Debug)]
pub(crate) struct TrustedProxies {
    networks: Vec<IpNet>,
    header: HeaderName,
}

impl TrustedProxies {
    pub(crate) fn new(networks: &[String], header: &str) -> Result<Self> {
        let networks = networks.iter().map(|text| parse_network(text)).collect::<Result<_>>()?;
        let header = header.parse().map_err(|_invalid| {
            misconfigured(format!("the `address_header` {header:?} is no name of a header"))
        })?;
        Ok(Self { networks, header })
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// Returns the client of a request that has arrived from `peer`.
    ///
    /// Each proxy appends the address of its own peer to the header, and a client can send any beginning. So the entries are read
    /// from the end, and each is believed only if a trusted proxy has written it. Without a valid entry, that proxy is the client.
    pub(crate) fn client_of(&self, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
        // The lines are split as bytes, so that a beginning that is no UTF-8 cannot hide the entry of the proxy.
        let lines = headers.get_all(&self.header).iter();
        let mut entries = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));

        let mut client = peer;
        while self.contains(client)
            && let Some(entry) = entries.next_back()
            && let Some(address) = self.parse_entry(entry)
        {
            client = address;
        }
        client
    }

    /// Reads an address with or without a port, which in the header `Forwarded` is the parameter `for`.
    fn parse_entry(&self, entry: &[u8]) -> Option<IpAddr> {
        let mut text = str::from_utf8(entry).ok()?.trim();
        if self.header == FORWARDED {
            let mut parameters = text.split(';').filter_map(|pair| pair.trim().split_once('='));
            let (_, node) = parameters.find(|(name, _)| name.eq_ignore_ascii_case("for"))?;
            text = node.trim_matches('"');
        }

        match text.parse::<SocketAddr>() {
            Ok(with_port) => Some(with_port.ip()),
            Err(_) => text.trim_matches(['[', ']']).parse().ok(),
        }
    }
}

fn parse_network(text: &str) -> Result<IpNet> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(address.to_canonical().into());
    }
    text.parse().map_err(|_invalid| {
        misconfigured(format!(
            "the `trusted_proxy` {text:?} is neither an IP address nor a network such as 10.0.0.0/8"
        ))
    })
}
