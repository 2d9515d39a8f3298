//! Wire format of connections: the types of streams, and the frames of the control lane.
//!
//! Wire types are separate from domain types, and only ever gain fields.

use std::net::SocketAddr;

use macula_core::identity::NodeId;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

/// Kind of traffic with a long-lived stream of its own. The number is the first byte of the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Lane {
    /// The connection itself, and short messages that must not wait behind others, such as heartbeats.
    Control = 0,
    /// Calls and their responses.
    Rpc = 1,
    /// Published messages of high priority.
    PubsubHigh = 2,
    /// Published messages of normal priority.
    PubsubNormal = 3,
    /// Published messages of low priority.
    PubsubLow = 4,
    /// Relayed packets.
    Relay = 5,
}

impl Lane {
    /// All lanes, in the order of their numbers.
    pub const ALL: [Self; 6] = [
        Self::Control,
        Self::Rpc,
        Self::PubsubHigh,
        Self::PubsubNormal,
        Self::PubsubLow,
        Self::Relay,
    ];

    /// Returns the first byte of the lane's stream.
    #[must_use]
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// Returns the lane of a number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|lane| lane.number() == number)
    }
}

/// The first byte of a stream that carries one long body.
pub const BULK: u8 = 0x40;

/// The kinds of frames on the control lane: 0x01 to 0x0f.
pub mod kind {
    use macula_core::wire::MessageKind;

    /// First frame of the dialler, with its identity.
    pub const HELLO: MessageKind = MessageKind(0x01);
    /// Acceptance of the connection, with the acceptor's identity.
    pub const WELCOME: MessageKind = MessageKind(0x02);
    /// Rejection of the connection by the acceptor.
    pub const TURNED_AWAY: MessageKind = MessageKind(0x03);
    /// Request for no new work on this connection, which is closed once it is quiet.
    pub const GOODBYE: MessageKind = MessageKind(0x04);
    /// Report of a side that it has no more work on this connection.
    pub const QUIET: MessageKind = MessageKind(0x05);
    /// Liveness probe.
    pub const PING: MessageKind = MessageKind(0x06);
    /// Response to a probe, with the same correlation id.
    pub const PONG: MessageKind = MessageKind(0x07);
    /// Notice that a frame's kind is unknown, with the correlation id of the frame.
    pub const UNSUPPORTED: MessageKind = MessageKind(0x08);
    /// Warning that another process has dialled with the identity of the receiver.
    pub const TWIN: MessageKind = MessageKind(0x09);
    /// The only request of an applicant for a certificate, and the response to it.
    pub(crate) const APPLICATION: MessageKind = MessageKind(0x0a);
}

pub use kind::UNSUPPORTED;

/// The first frame of a dialler.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) node: NodeId,
    /// Incarnation of the node. Grows with each start of its process.
    pub(super) incarnation: u64,
    /// Addresses at which the node expects to be dialled.
    #[serde(default)]
    pub(super) listen: Vec<SocketAddr>,
    /// Join token, for acceptors of release 546fc10.
    #[serde(default)]
    pub(super) token: Option<String>,
    /// Proof that the dialler has the join token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) proof: Option<ByteArray<32>>,
    /// Realm whose names the node uses, as the hash of the realm's name.
    #[serde(default)]
    pub(super) realm: ByteArray<32>,
}

/// The first frame of an acceptor that takes a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Welcome {
    pub(super) node: NodeId,
    pub(super) incarnation: u64,
    #[serde(default)]
    pub(super) listen: Vec<SocketAddr>,
    #[serde(default)]
    pub(super) realm: ByteArray<32>,
}

/// The only frame of an acceptor that does not take a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HandshakeRejected {
    /// True if a later attempt may succeed.
    #[serde(default)]
    pub(super) busy: bool,
    #[serde(rename = "why")]
    pub(super) reason: String,
}

/// Notice that the connection is going to be closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Goodbye {
    /// Reason to close.
    pub why: String,
}

/// Notice that a frame type is not supported. Correlation ids are specific to a service, so the
/// frame type identifies the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unsupported {
    /// The frame's kind.
    pub kind: u8,
}

/// Warning that another process uses the identity of the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Twin {
    /// Address from which the other process has dialled.
    pub address: SocketAddr,
}

/// Advice for the operator if another process has the same identity.
pub const TWIN_HINT: &str = "stop one of the two processes. A second node needs its own directory: create one with `macula init DIR --join REALM_DIR`, where REALM_DIR has the realm's key";

/// Empty body of frames that need only a type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EmptyBody {}

/// Maximum number of announced addresses that are stored for a peer.
pub(super) const LISTEN_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::{EmptyBody, Goodbye, HandshakeRejected, Hello, Twin, Unsupported, Welcome};
    use data_encoding::HEXLOWER;
    use macula_core::identity::Keypair;
    use macula_core::wire::{Limits, from_body, to_body};
    use serde::{Deserialize, Serialize};

    fn hello() -> Hello {
        Hello {
            node: Keypair::from_seed([1; 32]).node_id(),
            incarnation: 7,
            listen: vec!["127.0.0.1:7400".parse().unwrap()],
            token: Some("join".to_owned()),
            proof: None,
            realm: [7; 32].into(),
        }
    }

    fn golden<T: Serialize>(message: &T) -> String {
        HEXLOWER.encode(&to_body(message, 4096).unwrap())
    }

    #[test]
    fn transport_message_encodings_are_stable() {
        let Hello { node, incarnation, listen, realm, .. } = hello();
        let all = [
            golden(&hello()),
            golden(&Welcome { node, incarnation, listen, realm }),
            golden(&HandshakeRejected { busy: true, reason: "full".to_owned() }),
            golden(&Goodbye { why: "idle".to_owned() }),
            golden(&EmptyBody {}),
            golden(&Unsupported { kind: 0x10 }),
            golden(&Twin { address: "127.0.0.1:7400".parse().unwrap() }),
        ];
        insta::assert_snapshot!(all.join("\n"));
    }

    #[test]
    fn transport_messages_are_compatible_with_older_and_newer_versions() {
        #[derive(Serialize, Deserialize)]
        struct Newer {
            node: macula_core::identity::NodeId,
            incarnation: u64,
            colour: String,
        }
        let node = hello().node;
        let newer = Newer { node, incarnation: 9, colour: "red".to_owned() };
        let read: Hello = from_body(&to_body(&newer, 4096).unwrap(), &Limits::default()).unwrap();
        assert_eq!((read.node, read.incarnation, read.listen.len()), (node, 9, 0));
        let read: Welcome =
            from_body(&to_body(&hello(), 4096).unwrap(), &Limits::default()).unwrap();
        assert_eq!(read.listen, hello().listen);
    }
}
