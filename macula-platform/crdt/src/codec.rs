//! Binary encoding of states and contexts: one canonical form for each, the same on every node.
//!
//! | part | bytes |
//! |---|---|
//! | version | 1: [`VERSION`] |
//! | replicas | their number, then for each: 8 for the node (big-endian), a number for the incarnation |
//! | body | the encoded data, in which a replica is its index among those above |
//!
//! Numbers are LEB128 in their shortest form, except those of [`put_ordered`], which counters use.
//! A text, an element and a value is its length in bytes and its bytes. Replicas are listed in the
//! order in which the body first names them. A dot is its replica and its counter.
//!
//! The name of a kind is its index among the names that came before. The next free index introduces
//! a new name, whose text follows.
//!
//! A state is a tree of *nodes*, whatever its type. So a program that does not know the type can
//! still read, join, store and forward the state. A node begins with the number `8 * n + tag`:
//!
//! | tag | node | what follows, `n` times in strictly ascending order |
//! |---|---|---|
//! | 0 | dots | a dot |
//! | 1 | dots with payloads | a dot, a payload as its length and its bytes |
//! | 2 | map | a key as its length and its bytes, a node that is not bottom |
//! | 3 | part of a map | the same, but a node may be bottom |
//! | 4 | range of a map | its first key; 0, or 1 and the key before which it ends; then as in a map |
//!
//! Bottom, of whatever type, is the number 0. Otherwise `n` is at least 1, except in a range. A
//! context is the number of its replicas, then each replica with the number of its spans. Each span
//! is the gap before it less one, and its length less one.
//!
//! Any other form is rejected, so two states are equal if and only if their bytes are. A reader
//! allocates in proportion to the bytes that it has read, never by a number in them. A message of
//! another node also has a limit on its elements, since an element of two bytes takes far more memory.

mod cursor;
mod decoder;
mod encoder;
mod error;
mod format;

pub use cursor::ByteCursor;
pub use decoder::Decoder;
pub use encoder::{Encoder, RewindPoint};
pub use error::InvalidEncoding;
pub use format::{StateDigest, VERSION, put_number, put_ordered};
pub(crate) use format::{Tag, count, hash};

#[cfg(test)]
mod tests;
