//! A peer: a contact with its key, shared by all parts that know of it.

use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;

use macula_core::identity::NodeId;
use macula_infra_transport::contact::{ADDRESSES_MAX, Contact};

use crate::dht::key::KademliaId;

/// Contact with its key, which is hashed only once. A clone costs one reference count.
#[derive(derive_more::Debug, Clone)]
#[debug("{:?}@{:?}", self.0.contact.node, self.address())]
pub struct KeyedContact(Arc<Inner>);

struct Inner {
    key: KademliaId,
    contact: Contact,
}

impl KeyedContact {
    /// Creates a contact with its key.
    #[must_use]
    pub fn new(contact: Contact) -> Self {
        Self(Arc::new(Inner { key: KademliaId::of_node(contact.node), contact }))
    }

    /// Returns the peer's key.
    #[must_use]
    pub fn key(&self) -> KademliaId {
        self.0.key
    }

    /// Returns the peer's node id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.contact.node
    }

    /// Returns the node and its addresses.
    #[must_use]
    pub fn contact(&self) -> &Contact {
        &self.0.contact
    }

    /// Returns the first address, by which the limits of networks apply.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.contact.addresses.first().copied()
    }

    /// Returns true if the peer can be dialled at all: it has 1 to [`ADDRESSES_MAX`] addresses, and
    /// a single node can have each of them.
    #[must_use]
    pub fn is_dialable(&self) -> bool {
        let addresses = &self.0.contact.addresses;
        let is_of_one_node = |address: &SocketAddr| {
            address.port() != 0 && !address.ip().is_unspecified() && !address.ip().is_multicast()
        };
        (1..=ADDRESSES_MAX).contains(&addresses.len()) && addresses.iter().all(is_of_one_node)
    }

    /// Returns the same node with the addresses of both, alternately. False addresses from a
    /// malicious node therefore do not displace the true ones.
    #[must_use]
    pub fn merged(&self, other: &Self) -> Self {
        let ours = &self.0.contact.addresses;
        let theirs = &other.0.contact.addresses;
        if theirs.iter().all(|address| ours.contains(address)) {
            return self.clone();
        }

        let mut both: Vec<SocketAddr> = Vec::with_capacity(ADDRESSES_MAX);
        for turn in 0..ADDRESSES_MAX {
            for address in [ours.get(turn), theirs.get(turn)].into_iter().flatten() {
                if !both.contains(address) {
                    both.push(*address);
                }
            }
        }
        let contact = Contact::new(self.node(), both);
        Self(Arc::new(Inner { key: self.key(), contact }))
    }
}

impl From<Contact> for KeyedContact {
    fn from(contact: Contact) -> Self {
        Self::new(contact)
    }
}

impl PartialEq for KeyedContact {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.contact == other.0.contact
    }
}

impl Eq for KeyedContact {}

/// Hashes the key only, which is itself a hash: its first bytes suffice.
impl Hash for KeyedContact {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let (first, _rest) = self.0.key.as_bytes().split_first_chunk().unwrap_or((&[0; 8], &[]));
        u64::from_be_bytes(*first).hash(state);
    }
}
