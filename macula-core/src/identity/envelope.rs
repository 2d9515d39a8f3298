//! A body that its author has signed.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::keypair::Keypair;
use super::node_id::{BadSignature, NodeId, Signature};

/// Prefix of the signed bytes of every envelope, so that the signature is valid for nothing else.
const DOMAIN: &[u8] = b"macula envelope 1\0";

/// Payload with its author's signature over it and its context.
///
/// An envelope opens only for the same context: a record that was signed for one purpose is invalid
/// for another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    author: NodeId,
    body: Bytes,
    signature: Signature,
}

impl Envelope {
    /// Signs a body for a context.
    #[must_use]
    pub fn sign(keypair: &Keypair, context: &str, body: impl Into<Bytes>) -> Self {
        let body = body.into();
        let signature = keypair.sign(&signed_bytes(context, &body));
        Self { author: keypair.node_id(), body, signature }
    }

    /// Returns the claimed author. The claim is proven only once the envelope was
    /// [opened](Self::verify).
    #[must_use]
    pub const fn author(&self) -> NodeId {
        self.author
    }

    /// Returns the body, if its author has signed it for this context.
    ///
    /// # Errors
    ///
    /// [`BadSignature`] if not.
    pub fn verify(&self, context: &str) -> Result<&Bytes, BadSignature> {
        self.author.verify(&signed_bytes(context, &self.body), &self.signature)?;
        Ok(&self.body)
    }

    /// Returns the body without a check of the signature. Use it only for an envelope that was
    /// [verified](Self::verify) before.
    #[must_use]
    pub const fn unverified_body(&self) -> &Bytes {
        &self.body
    }
}

fn signed_bytes(context: &str, body: &[u8]) -> Vec<u8> {
    let len = u64::try_from(context.len()).unwrap_or(u64::MAX).to_be_bytes();
    [DOMAIN, &len, context.as_bytes(), body].concat()
}
