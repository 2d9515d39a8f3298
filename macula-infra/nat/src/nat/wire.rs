//! Frames and datagrams of NAT traversal. Frames only ever gain fields, and a receiver ignores unknown variants.

use std::net::{IpAddr, SocketAddr};

use macula_core::identity::NodeId;
use macula_core::wire::MessageKind;
use serde::{Deserialize, Serialize};

use super::status::NatKind;

/// First frame type of NAT traversal.
pub(super) const FIRST_KIND: u8 = 0x70;

/// Frame on a direct connection. The body is a [`Report`].
pub(super) const REPORT: MessageKind = MessageKind(FIRST_KIND);

/// Frame on a relayed connection. The body is a [`Signal`].
pub(super) const SIGNAL: MessageKind = MessageKind(FIRST_KIND + 1);

/// Request to a relay, to tell a member that the sender cannot dial it. The body is [`Introduce`].
pub(super) const INTRODUCE: MessageKind = MessageKind(FIRST_KIND + 2);

/// Notice of a relay that a member cannot dial the receiver. The body is empty.
pub(super) const WANTED: MessageKind = MessageKind(FIRST_KIND + 3);

/// Notice that the sender is a relay. The body is empty.
///
/// A search in the DHT may wait for nodes that only a relay reaches.
pub(super) const RELAYING: MessageKind = MessageKind(FIRST_KIND + 4);

/// Length of each probe, in bytes. So a response is no longer than its request.
pub const PROBE_LEN: usize = 17;

/// Random number that ties probes and frames to one exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Token(pub u64);

/// Message about the addresses of a node, between nodes with a direct connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Report {
    /// Request for [`Observed`](Self::Observed).
    Observe,
    /// Address of the receiver, as the sender sees it.
    Observed {
        /// The address.
        address: SocketAddr,
    },
    /// Request to dial back from another port, and to name a second port for a [`ProbeKind::Reflect`].
    Check {
        /// Token of the probes.
        token: Token,
        /// Port to dial at the observed IP address. Without it, the receiver only names its port.
        port: Option<u16>,
    },
    /// Response to a check, after the probes.
    Checked {
        /// Token of the check.
        token: Token,
        /// Second port of the sender. `None` if the sender cannot take part.
        port: Option<u16>,
    },
    /// Address from which a [`ProbeKind::Reflect`] has arrived.
    Reflected {
        /// Token of the check.
        token: Token,
        /// The address.
        address: SocketAddr,
    },
    /// Request to a relay to confirm that a node is connected from an IP address. The relay responds only if it
    /// has a circuit between the sender and that node.
    Confirm {
        /// Token of the request.
        token: Token,
        /// The node.
        node: NodeId,
        /// Address that the node claims to have.
        ip: IpAddr,
    },
    /// Positive response to that request.
    Confirmed {
        /// Token of the request.
        token: Token,
    },
}

/// Message of hole punching, between nodes with a relayed connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Signal {
    /// Start of an attempt, from the node with the smaller id.
    Offer {
        /// Token of the attempt.
        token: Token,
        /// Addresses of the sender.
        candidates: Candidates,
        /// Number of failed attempts before this one.
        failures: u32,
    },
    /// Agreement to an attempt.
    Answer {
        /// Token of the attempt.
        token: Token,
        /// Addresses of the sender.
        candidates: Candidates,
    },
    /// Response to the answer: the first pings of the sender have opened its NAT.
    Opened {
        /// Token of the attempt.
        token: Token,
    },
    /// Request for an offer, from the node with the greater id.
    Retry,
    /// The sender does not take part now.
    Declined,
}

/// Addresses at which a node may be reached.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Candidates {
    /// The addresses, the most promising first.
    pub addresses: Vec<SocketAddr>,
    /// Kind of the node's network.
    pub nat: NatKind,
    /// Observed address, if the node agrees to port probing.
    #[serde(default)]
    pub probed: Option<SocketAddr>,
}

/// Body of [`INTRODUCE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Introduce {
    pub(super) node: NodeId,
}

/// Datagram beside QUIC: its kind, the token and the nonce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// Purpose of the probe.
    pub kind: ProbeKind,
    /// Token of the attempt or the check.
    pub token: Token,
    /// Number that a pong repeats.
    pub nonce: u64,
}

/// Purpose of a probe. The number is its first byte, which no QUIC packet has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeKind {
    /// Opens the NAT of the sender, and requests a pong.
    Ping = 0x21,
    /// Response to a ping.
    Pong = 0x22,
    /// Shows that the receiver can be dialled.
    DialBack = 0x23,
    /// Request for [`Report::Reflected`].
    Reflect = 0x24,
}

impl Probe {
    /// Encodes the probe.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [&[self.kind as u8][..], &self.token.0.to_be_bytes(), &self.nonce.to_be_bytes()].concat()
    }

    /// Decodes a datagram. `None` if it is no probe.
    #[must_use]
    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let (first, rest) = datagram.split_first()?;
        let kinds = [ProbeKind::Ping, ProbeKind::Pong, ProbeKind::DialBack, ProbeKind::Reflect];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == *first)?;
        let ([token, nonce], []) = rest.as_chunks() else { return None };
        Some(Self {
            kind,
            token: Token(u64::from_be_bytes(*token)),
            nonce: u64::from_be_bytes(*nonce),
        })
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;
    use macula_core::identity::Keypair;
    use macula_core::wire::{Limits, from_body, to_body};
    use serde::Serialize;

    use super::{
        Candidates, Introduce, NatKind, PROBE_LEN, Probe, ProbeKind, Report, Signal, Token,
    };

    fn golden<T: Serialize>(message: &T) -> String {
        HEXLOWER.encode(&to_body(message, 4_096).unwrap())
    }

    #[test]
    fn nat_message_encodings_are_stable() {
        let (token, address) = (Token(7), "192.0.2.7:7400".parse().unwrap());
        let node = Keypair::from_seed([1; 32]).node_id();
        let candidates =
            Candidates { addresses: vec![address], nat: NatKind::Cone, probed: Some(address) };
        let reports = [
            Report::Observe,
            Report::Observed { address },
            Report::Check { token, port: Some(7400) },
            Report::Checked { token, port: None },
            Report::Reflected { token, address },
            Report::Confirm { token, node, ip: address.ip() },
            Report::Confirmed { token },
        ];
        let offer = Signal::Offer { token, candidates: candidates.clone(), failures: 1 };
        let signals = [
            offer,
            Signal::Answer { token, candidates },
            Signal::Opened { token },
            Signal::Retry,
            Signal::Declined,
        ];
        let all = reports.iter().map(golden).chain(signals.iter().map(golden));
        let all: Vec<String> = all.chain([golden(&Introduce { node })]).collect();
        insta::assert_snapshot!(all.join("\n"));
    }

    #[test]
    fn probe_has_one_length_and_stable_encoding() {
        let probe = Probe { kind: ProbeKind::Pong, token: Token(1), nonce: 2 };
        let bytes = probe.encode();
        assert_eq!(HEXLOWER.encode(&bytes), "2200000000000000010000000000000002");
        assert_eq!((bytes.len(), Probe::decode(&bytes)), (PROBE_LEN, Some(probe)));
        assert_eq!(Probe::decode(&bytes[..PROBE_LEN - 1]), None);
        assert_eq!(Probe::decode(&[&bytes[..], &[0]].concat()), None);
    }

    #[test]
    fn kind_of_nat_from_later_release_is_unknown() {
        let kind = from_body(&to_body(&"sequential", 64).unwrap(), &Limits::default());
        assert_eq!(kind, Ok(NatKind::Unknown));
    }
}
