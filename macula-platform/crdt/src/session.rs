//! Sessions: the updates that a client has seen and made, on any node.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::codec::{Decoder, Encoder, InvalidEncoding};
use super::config::BUCKET_LEN_MAX;
use super::replication::CausalToken;

/// Updates that one client has seen and made, on any nodes. A read of a
/// [key](super::ReplicatedKey::in_session) waits until all of them have arrived, so that the client never
/// sees an older state.
///
/// Clones are the same session. To use a session on another node, transfer its bytes.
#[derive(Debug, Clone, Default)]
pub struct Session(Arc<Mutex<BTreeMap<Arc<str>, CausalToken>>>);

impl Session {
    pub(super) fn token(&self, bucket: &str) -> Option<CausalToken> {
        self.0.lock().get(bucket).cloned()
    }

    pub(super) fn add(&self, bucket: &Arc<str>, token: &CausalToken) {
        self.0.lock().entry(Arc::clone(bucket)).or_default().join(token);
    }

    /// Records a read at a replica that had seen `now`, after it had waited for `before`.
    pub(super) fn record_read(
        &self,
        bucket: &Arc<str>,
        before: Option<&CausalToken>,
        now: CausalToken,
    ) {
        let mut tokens = self.0.lock();
        let token = tokens.entry(Arc::clone(bucket)).or_default();
        match before {
            // Updates that were collected in between are no longer required.
            Some(before) if before == token => *token = now,
            _ => token.join(&now),
        }
    }

    /// Encodes the session.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let tokens = self.0.lock().clone();
        let mut out = Encoder::default();
        out.list(&tokens, |out, (bucket, token)| {
            out.bytes(bucket.as_bytes());
            token.encode(out);
        });
        out.finish()
    }

    /// Decodes a session.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not one.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidEncoding> {
        let mut from = Decoder::new(bytes)?;
        let read = |from: &mut Decoder<'_>| {
            Ok((from.text("a bucket", BUCKET_LEN_MAX)?, CausalToken::decode(from)?))
        };
        let tokens = from.list(read)?.into_iter().collect();
        from.finish()?;
        Ok(Self(Arc::new(Mutex::new(tokens))))
    }
}
