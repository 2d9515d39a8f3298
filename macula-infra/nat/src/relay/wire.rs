//! The frames of relaying.

use bytes::{Bytes, BytesMut};
use macula_core::identity::NodeId;
use macula_core::wire::MessageKind;
use macula_infra_transport::contact::Contact;
use macula_infra_transport::overlay::Datagram;
use serde::{Deserialize, Serialize};

use super::server::{ForwardError, ReservationRefused};

/// First frame type of relaying.
pub(super) const FIRST_KIND: u8 = 0x60;

/// Request for a new or renewed reservation. The body is empty.
pub(super) const RESERVE: MessageKind = MessageKind(FIRST_KIND);

/// Grant of a reservation. The body is [`Reserved`].
pub(super) const RESERVED: MessageKind = MessageKind(FIRST_KIND + 1);

/// Refusal of a reservation. The body is [`Denied`].
pub(super) const DENIED: MessageKind = MessageKind(FIRST_KIND + 2);

/// Datagram for a node, to its relay.
pub(super) const CARRY: MessageKind = MessageKind(FIRST_KIND + 3);

/// Datagram from a node, from its relay.
pub(super) const CARRIED: MessageKind = MessageKind(FIRST_KIND + 4);

/// Report of a datagram that was not forwarded. The body is [`Uncarried`].
pub(super) const UNCARRIED: MessageKind = MessageKind(FIRST_KIND + 5);

/// Current relays of the sender. The body is its [`ReachabilityRecord`].
pub(super) const REACHED: MessageKind = MessageKind(FIRST_KIND + 6);

/// Length of the header before the payload of a datagram, in bytes: the node, and two ports.
const HEAD_LEN: usize = 36;

/// Maximum length of a [`ReachabilityRecord`], in bytes.
pub(super) const RECORD_LEN_MAX: usize = 4_096;

/// Relays of a node that cannot be dialled, as listed in its own DHT record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReachabilityRecord {
    /// Relays at which the node has a reservation.
    pub(super) relays: Vec<Contact>,
}

/// Request for a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reserve {}

/// Granted reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reserved {
    /// Lifetime of the reservation, in milliseconds.
    pub(super) lifetime_ms: u64,
}

/// Refused reservation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Denied {
    /// Reason of the refusal.
    #[serde(rename = "why")]
    pub(super) reason: ReservationRefused,
}

/// Datagram that was not forwarded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Uncarried {
    /// Receiver of the datagram.
    pub(super) node: NodeId,
    /// Reason of the failure.
    #[serde(rename = "why")]
    pub(super) reason: ForwardError,
}

/// Encodes a datagram, with the node that it is for or from.
pub(super) fn encode(node: NodeId, datagram: &Datagram) -> Bytes {
    let mut bytes = BytesMut::with_capacity(HEAD_LEN + datagram.payload.len());
    bytes.extend_from_slice(node.as_bytes());
    bytes.extend_from_slice(&datagram.from.to_be_bytes());
    bytes.extend_from_slice(&datagram.to.to_be_bytes());
    bytes.extend_from_slice(&datagram.payload);
    bytes.freeze()
}

/// Decodes a datagram, with the node that it is for or from. `None` if it is malformed.
pub(super) fn decode(bytes: &Bytes) -> Option<Datagram> {
    let (node, rest) = bytes.split_first_chunk::<32>()?;
    let (from, rest) = rest.split_first_chunk::<2>()?;
    let (to, _payload) = rest.split_first_chunk::<2>()?;
    let node = NodeId::from_bytes(*node).ok()?;
    let payload = bytes.slice(HEAD_LEN..);
    Some(Datagram { node, from: u16::from_be_bytes(*from), to: u16::from_be_bytes(*to), payload })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use macula_core::identity::Keypair;
    use macula_core::wire::{Limits, from_body, to_body};
    use macula_infra_transport::overlay::Datagram;
    use proptest::prelude::*;

    use super::{Denied, ForwardError, HEAD_LEN, ReservationRefused, Uncarried, decode, encode};

    proptest! {
        #[test]
        fn datagram_round_trips(
            seed in any::<[u8; 32]>(),
            from: u16,
            to: u16,
            payload in proptest::collection::vec(any::<u8>(), 0..2_000),
        ) {
            let node = Keypair::from_seed(seed).node_id();
            let datagram = Datagram { node, from, to, payload: payload.into() };
            let bytes = encode(node, &datagram);
            prop_assert_eq!(decode(&bytes), Some(datagram));
        }

        #[test]
        fn decoding_random_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let len = bytes.len();
            if let Some(datagram) = decode(&Bytes::from(bytes)) {
                prop_assert_eq!(datagram.payload.len() + HEAD_LEN, len);
            }
        }
    }

    #[test]
    fn refusal_encodings_are_stable() {
        let denied = to_body(&Denied { reason: ReservationRefused::RealmFull }, 64).unwrap();
        assert_eq!(denied.as_ref(), b"\x81\xa3why\xaarealm_full");
        let node = Keypair::from_seed([7; 32]).node_id();
        let uncarried = Uncarried { node, reason: ForwardError::RealmQuota };
        let bytes = to_body(&uncarried, 128).unwrap();
        assert_eq!(from_body::<Uncarried>(&bytes, &Limits::for_body(128)), Ok(uncarried));
        // A node that does not know a new reason still detects that there is one.
        assert!(from_body::<Denied>(b"\x81\xa3why\xa3new", &Limits::for_body(128)).is_err());
    }

    #[test]
    fn datagram_encoding_is_stable() {
        let node = Keypair::from_seed([7; 32]).node_id();
        let datagram = Datagram { node, from: 2, to: 1, payload: Bytes::from("hi") };
        let bytes = encode(node, &datagram);
        assert_eq!(bytes.get(..32), Some(node.as_bytes().as_slice()));
        assert_eq!(bytes.get(32..), Some(&[0, 2, 0, 1, b'h', b'i'][..]));
    }
}
