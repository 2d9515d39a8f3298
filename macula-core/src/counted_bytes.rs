//! Bytes that count against a limit for as long as they take memory.

use bytes::Bytes;

/// Returns the bytes of a text. The permit is dropped with the last reference to them.
///
/// An HTTP server keeps the bytes of a response until the socket has taken them, which can be long after the handler has
/// returned and the body is dropped. With its permit in the bytes, a response that the client does not read still counts.
#[must_use]
pub fn new(text: String, permit: impl Send + 'static) -> Bytes {
    Bytes::from_owner(CountedText { text, _permit: permit })
}

struct CountedText<P> {
    text: String,
    _permit: P,
}

impl<P> AsRef<[u8]> for CountedText<P> {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}
