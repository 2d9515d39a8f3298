//! Connection ids that tell which of the two endpoints on a socket a packet is for, and their reset tokens.
//!
//! An id is 12 random bytes and 4 bytes of a keyed hash of them and the side. So an observer cannot link two ids. The
//! keys follow from the node's key, and outlive restarts.

use std::convert::Infallible;

use macula_core::identity::{Keypair, keyed_digest};
use s2n_quic::provider::connection_id::{self, ConnectionInfo, LocalId, Validator, default};
use s2n_quic::provider::stateless_reset_token;
use zeroize::Zeroizing;

use super::close::Side;

/// Length of an id, in bytes.
pub(super) const ID_LEN: usize = 16;

/// Length of the tag at the end of an id, in bytes.
const TAG_LEN: usize = 4;

/// Key of the tags.
#[derive(Debug, Clone)]
pub(super) struct IdKey(Zeroizing<[u8; 32]>);

impl IdKey {
    pub(super) fn new(keypair: &Keypair) -> Self {
        Self(keypair.derive_secret("macula connection ids"))
    }

    /// Returns an id with the tag of a side in place of its end.
    pub(super) fn tagged(&self, mut id: [u8; ID_LEN], side: Side) -> [u8; ID_LEN] {
        let (random, tag) = id.split_at_mut(ID_LEN - TAG_LEN);
        let hash = keyed_digest(&self.0, random);
        // Each side takes its tag from another part of the hash.
        let skipped = if side == Side::Dialler { 0 } else { TAG_LEN };
        tag.iter_mut().zip(hash.into_iter().skip(skipped)).for_each(|(to, from)| *to = from);
        id
    }

    /// Returns the side of this node that has issued an id.
    pub(super) fn side_of(&self, id: &[u8; ID_LEN]) -> Option<Side> {
        [Side::Dialler, Side::Acceptor].into_iter().find(|side| self.tagged(*id, *side) == *id)
    }
}

/// Generator of the ids of one side.
#[derive(Debug)]
pub(super) struct TaggedIds {
    key: IdKey,
    side: Side,
    random: default::Format,
}

impl TaggedIds {
    pub(super) fn new(key: IdKey, side: Side) -> Self {
        Self { key, side, random: default::Format::default() }
    }
}

impl connection_id::Generator for TaggedIds {
    fn generate(&mut self, info: &ConnectionInfo<'_>) -> LocalId {
        let random = self.random.generate(info);
        let tagged = random.as_ref().try_into().map(|id| self.key.tagged(id, self.side));
        tagged.ok().and_then(|id| LocalId::try_from_bytes(&id)).unwrap_or(random)
    }
}

impl Validator for TaggedIds {
    /// Accepts ids without a tag too. A stateless reset has such an id.
    fn validate(&self, info: &ConnectionInfo<'_>, buffer: &[u8]) -> Option<usize> {
        ID_LEN.validate(info, buffer)
    }
}

/// Stateless reset tokens, by which a peer learns at once that a restarted endpoint does not know its
/// connection any more (RFC 9000, section 10.3).
///
/// The key follows from the node's key and the name of the endpoint. With a shared key, another
/// endpoint of the node would answer a stray packet with the token that ends the connection (RFC 9000,
/// section 21.11).
#[derive(Debug, Clone)]
pub(super) struct ResetTokens(Zeroizing<[u8; 32]>);

impl ResetTokens {
    pub(super) fn new(keypair: &Keypair, endpoint: &str) -> Self {
        let purpose = format!("macula stateless reset, {endpoint}");
        Self(keypair.derive_secret(&purpose))
    }
}

impl stateless_reset_token::Generator for ResetTokens {
    const ENABLED: bool = true;

    fn generate(&mut self, id: &[u8]) -> s2n_quic_core::stateless_reset::Token {
        let mut token = [0_u8; 16];
        let hash = keyed_digest(&self.0, id);
        token.iter_mut().zip(hash).for_each(|(to, from)| *to = from);
        token.into()
    }
}

impl stateless_reset_token::Provider for ResetTokens {
    type Generator = Self;
    type Error = Infallible;

    fn start(self) -> Result<Self, Self::Error> {
        Ok(self)
    }
}
