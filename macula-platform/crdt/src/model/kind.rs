//! Name of a type, which is stored with each key.

use std::cmp::Ordering;
use std::sync::Arc;

/// The longest name of a kind, in bytes.
pub(crate) const KIND_LEN_CAP: usize = 128;

/// Name of the CRDT type of a key, such as `or-set` or `or-map(pn-counter)`.
///
/// All nodes must use a name for the same type. So a user-defined type needs a unique name, and a
/// new one when its encoding changes: `shop.cart/2`. Clones are cheap.
#[derive(Clone, derive_more::Debug, derive_more::Display)]
#[debug("{self}")]
#[display("{}", self.as_str())]
pub struct Kind(NameRepr);

#[derive(Clone)]
enum NameRepr {
    Constant(&'static str),
    Owned(Arc<str>),
}

impl Kind {
    /// Creates a kind. The name must be 1 to 128 bytes of printable ASCII without spaces. A kind
    /// with any other name works on this node, but other nodes refuse it.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self(NameRepr::Constant(name))
    }

    /// Returns the kind of maps to values of this one.
    #[must_use]
    pub fn mapped(&self) -> Self {
        Self(NameRepr::Owned(format!("or-map({self})").into()))
    }

    /// Returns the kind of pairs of this one and another.
    #[must_use]
    pub fn paired(&self, other: &Self) -> Self {
        Self(NameRepr::Owned(format!("pair({self},{other})").into()))
    }

    /// Parses a received name. Returns `None` if the name is invalid.
    pub(crate) fn checked(name: &[u8]) -> Option<Self> {
        if name.is_empty() || !name.iter().all(u8::is_ascii_graphic) {
            return None;
        }
        let name = std::str::from_utf8(name).ok()?;
        Some(Self(NameRepr::Owned(name.into())))
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match &self.0 {
            NameRepr::Constant(name) => name,
            NameRepr::Owned(name) => name,
        }
    }
}

impl PartialEq for Kind {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Kind {}

impl PartialOrd for Kind {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Kind {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}
