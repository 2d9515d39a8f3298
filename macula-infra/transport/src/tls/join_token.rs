//! Join tokens: secrets that admit unknown nodes, and the proof that a node knows one.
//!
//! A dialler proves that it has the token, and does not send it. The proof is a MAC with the token over both
//! node ids and the channel binding of the connection (RFC 9266). So the acceptor cannot use the proof for
//! another connection. But it can test guesses with the proof, so a token has to be random.
//!
//! Nodes of release 546fc10 know only the token itself. The dialler knows them by the application protocol
//! (ALPN) that they agree to, before it sends its hello.

use std::collections::BTreeSet;

use macula_core::identity::{NodeId, derive_key, digest, keyed_digest};
use macula_core::text::{BYTE_ORDER_MARK, unmarked};
use zeroize::Zeroizing;

/// Purpose of the key that the proof is made with.
const PROOF: &str = "macula 2026-12-24 proof of a join token";

/// Secret that admits an unknown node. Its text is never logged, and is wiped from memory on drop.
#[derive(derive_more::Debug, Clone)]
#[debug("JoinToken(..)")]
pub struct JoinToken {
    text: Zeroizing<String>,
    is_revealed: bool,
}

/// Invalid length of a join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the join token has {len} bytes, and must have 16 to 256")]
pub struct InvalidJoinToken {
    /// Length of the text, in bytes.
    len: usize,
}

/// Value that only the two ends of a TLS connection know, and that no other connection has.
pub(crate) type ChannelBinding = [u8; 32];

/// Connection for which a join token is proved.
#[derive(Debug, Clone, Copy)]
pub(crate) struct JoinContext {
    /// Channel binding. `None` if the acceptor does not verify proofs.
    pub(crate) binding: Option<ChannelBinding>,
    pub(crate) dialler: NodeId,
    pub(crate) acceptor: NodeId,
}

/// Part of a dialler's hello that admits it to an acceptor which does not know it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct JoinCredential {
    pub(crate) proof: Option<[u8; 32]>,
    /// Token itself.
    pub(crate) token: Option<Zeroizing<String>>,
    /// True if the acceptor may need the token itself, and does not get it.
    pub(crate) is_withheld: bool,
}

impl JoinToken {
    /// Creates a join token from its text.
    ///
    /// Acceptors ignore a byte order mark at its beginning. A dialler keeps the mark in its proof, because acceptors up to
    /// release 0.2.0 take the mark of their own file as a part of the token.
    ///
    /// # Errors
    ///
    /// [`InvalidJoinToken`] unless it has 16 to 256 bytes.
    pub fn new(text: impl Into<String>) -> Result<Self, InvalidJoinToken> {
        let text = Zeroizing::new(text.into());
        match unmarked(&text).len() {
            ..=256 if text.len() >= 16 => Ok(Self { text, is_revealed: false }),
            len => Err(InvalidJoinToken { len }),
        }
    }

    /// Sets whether each dialled node of release 546fc10 gets the token itself. Such a node can admit others
    /// with it. By default only nodes on the allow-list get it.
    #[must_use]
    pub fn revealed(self, is_revealed: bool) -> Self {
        Self { is_revealed, ..self }
    }

    /// Compares a text with the token, in a time that does not depend on where they differ.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        digest(unmarked(&self.text).as_bytes()) == digest(unmarked(text).as_bytes())
    }

    /// Returns what a dialler presents for a connection.
    pub(super) fn credential(
        &self,
        allow: &BTreeSet<NodeId>,
        connection: &JoinContext,
    ) -> JoinCredential {
        let proof = Self::proof(&self.text, connection);
        let is_known = self.is_revealed || allow.contains(&connection.acceptor);
        let token = (proof.is_none() && is_known).then(|| self.text.clone());
        JoinCredential { proof, is_withheld: proof.is_none() && token.is_none(), token }
    }

    /// Returns true if a dialler has proved for this connection that it has the token.
    pub(crate) fn verify(&self, proof: &[u8; 32], connection: &JoinContext) -> bool {
        ["", BYTE_ORDER_MARK].into_iter().any(|mark| {
            let text = Zeroizing::new([mark, unmarked(&self.text)].concat());
            // The time of a comparison of hashes reveals nothing.
            Self::proof(&text, connection)
                .is_some_and(|expected| digest(&expected) == digest(proof))
        })
    }

    fn proof(text: &str, connection: &JoinContext) -> Option<[u8; 32]> {
        let JoinContext { binding, dialler, acceptor } = connection;
        let key = derive_key(PROOF, text.as_bytes());
        let message = [&binding.as_ref()?[..], dialler.as_bytes(), acceptor.as_bytes()].concat();
        Some(keyed_digest(&key, &message))
    }
}

impl PartialEq for JoinToken {
    fn eq(&self, other: &Self) -> bool {
        self.matches(&other.text)
    }
}

impl Eq for JoinToken {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use macula_core::identity::{Keypair, NodeId};

    use super::{JoinContext, JoinToken};

    fn node(seed: u8) -> NodeId {
        Keypair::from_seed([seed; 32]).node_id()
    }

    fn connection() -> JoinContext {
        JoinContext { binding: Some([7; 32]), dialler: node(1), acceptor: node(2) }
    }

    #[test]
    fn join_proof_is_valid_for_one_connection_and_one_token() {
        let token = JoinToken::new("the right join token").unwrap();
        let proof = token.credential(&BTreeSet::new(), &connection()).proof.unwrap();
        assert!(token.verify(&proof, &connection()));
        for other in [
            JoinContext { binding: Some([8; 32]), ..connection() },
            JoinContext { binding: None, ..connection() },
            JoinContext { dialler: node(3), ..connection() },
            JoinContext { acceptor: node(3), ..connection() },
            JoinContext { dialler: node(2), acceptor: node(1), ..connection() },
        ] {
            assert!(!token.verify(&proof, &other), "{other:?}");
        }
        let wrong = JoinToken::new("the wrong join token").unwrap();
        assert!(!wrong.verify(&proof, &connection()));
    }

    #[test]
    fn byte_order_mark_stays_in_proof_and_is_ignored_by_acceptor() {
        let texts = ["the right join token", "\u{feff}the right join token"];
        let tokens = texts.map(|text| JoinToken::new(text).unwrap());
        let proof = |token: &JoinToken| token.credential(&BTreeSet::new(), &connection()).proof;
        let proofs = tokens.each_ref().map(|token| proof(token).unwrap());
        assert_ne!(proofs[0], proofs[1]);
        for token in &tokens {
            assert!(proofs.iter().all(|proof| token.verify(proof, &connection())));
            assert!(texts.iter().all(|text| token.matches(text)));
        }
    }

    #[test]
    fn join_token_is_revealed_only_to_known_nodes_without_proofs() {
        let token = JoinToken::new("the right join token").unwrap();
        let older = JoinContext { binding: None, ..connection() };
        let (nobody, acceptor) = (BTreeSet::new(), BTreeSet::from([node(2)]));
        for (allow, is_revealed, connection, told) in [
            (&nobody, false, older, false),
            (&nobody, true, older, true),
            (&acceptor, false, older, true),
            (&acceptor, true, connection(), false),
        ] {
            let credential = token.clone().revealed(is_revealed).credential(allow, &connection);
            let is_told = credential.token.is_some_and(|text| token.matches(&text));
            assert_eq!(is_told, told, "{allow:?}, {is_revealed}, {connection:?}");
            let has_proof = connection.binding.is_some();
            assert_eq!(credential.proof.is_some(), has_proof);
            assert_eq!(credential.is_withheld, !told && !has_proof);
        }
    }
}
