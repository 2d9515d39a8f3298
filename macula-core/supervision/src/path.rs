//! Names in the tree: the id of a child among its siblings, and the path from the root.

use std::fmt::{Debug, Display};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The longest id, in bytes.
pub const ID_LEN_MAX: usize = 128;

/// Error for an invalid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidId {
    /// The text is empty.
    #[error("an id must not be empty")]
    Empty,
    /// Too many bytes.
    #[error("an id has at most {ID_LEN_MAX} bytes, found {0}")]
    TooLong(usize),
    /// A character outside the alphabet.
    #[error("invalid character {1:?} in id {0:?}: use letters, digits and `_ - . : # @`")]
    Character(String, char),
}

/// The name of a child, unique among its siblings.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ChildId(Arc<str>);

impl ChildId {
    /// Checks a text and makes it an id.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if it is empty, longer than [`ID_LEN_MAX`] bytes, or has an invalid character.
    pub fn new(text: impl Into<Arc<str>>) -> Result<Self, InvalidId> {
        let text = text.into();
        let legal = |c: char| c.is_alphanumeric() || "_-.:#@".contains(c);
        if text.is_empty() {
            return Err(InvalidId::Empty);
        }
        if text.len() > ID_LEN_MAX {
            return Err(InvalidId::TooLong(text.len()));
        }
        match text.chars().find(|&c| !legal(c)) {
            Some(c) => Err(InvalidId::Character(text.to_string(), c)),
            None => Ok(Self(text)),
        }
    }

    /// Returns a text as an id without a check: the text is known to be valid, or is only searched for.
    pub(crate) fn unchecked(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns the id that a dynamic supervisor gives to a child without one.
    #[doc(hidden)]
    pub fn numbered(number: u64) -> Self {
        Self(format!("#{number}").into())
    }

    /// Returns the number of an id that [`numbered`](Self::numbered) may have made.
    pub(crate) fn number(&self) -> Option<u64> {
        self.0.strip_prefix('#')?.parse().ok()
    }

    /// Returns the id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ChildId {
    type Error = InvalidId;

    fn try_from(text: String) -> Result<Self, InvalidId> {
        Self::new(text)
    }
}

impl From<ChildId> for String {
    fn from(id: ChildId) -> Self {
        id.0.to_string()
    }
}

impl std::borrow::Borrow<str> for ChildId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl Display for ChildId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl Debug for ChildId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Debug::fmt(&*self.0, f)
    }
}

/// Part of a pattern that stands for any one id.
pub(crate) const ANY: &str = "*";

/// Position of an actor in the supervision tree: the ids below the root, joined by `/`. The root is
/// empty.
///
/// ```
/// # use macula_supervision::path::Path;
/// let rooms = Path::parse("workload/rooms")?;
/// assert!(rooms.contains(&Path::parse("workload/rooms/blue")?));
/// assert_eq!(rooms.name(), "rooms");
/// # Ok::<(), macula_supervision::path::InvalidId>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Path(Arc<str>);

impl Path {
    /// Returns the root of a tree.
    #[doc(hidden)]
    pub fn root() -> Self {
        Self::default()
    }

    /// Reads a path, checking each of its ids. The root is `root` or empty, and a path may begin with `root/`.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] for the first part that is not an id.
    pub fn parse(text: &str) -> Result<Self, InvalidId> {
        Self::parse_with(text, |_part| false)
    }

    /// Reads a path in which `*` may stand for any one id, such as `workload/matches/*`.
    ///
    /// # Errors
    ///
    /// As [`parse`](Self::parse).
    #[doc(hidden)]
    pub fn parse_pattern(text: &str) -> Result<Self, InvalidId> {
        Self::parse_with(text, |part| part == ANY)
    }

    fn parse_with(text: &str, is_wildcard: fn(&str) -> bool) -> Result<Self, InvalidId> {
        if text.is_empty() || text == "root" {
            return Ok(Self::root());
        }

        let text = text.strip_prefix("root/").unwrap_or(text);
        for part in text.split('/').filter(|part| !is_wildcard(part)) {
            ChildId::new(part)?;
        }
        Ok(Self(text.into()))
    }

    /// Returns the number of `*` in a [pattern](Self::parse_pattern).
    pub(crate) fn wildcards(&self) -> usize {
        self.0.matches(ANY).count()
    }

    /// Returns the path of a child.
    #[must_use]
    pub fn join(&self, id: &ChildId) -> Self {
        if self.0.is_empty() {
            Self(Arc::clone(&id.0))
        } else {
            Self([&*self.0, "/", &*id.0].concat().into())
        }
    }

    /// Returns the path of the supervisor, or `None` for the root.
    #[must_use]
    pub fn parent(&self) -> Option<Self> {
        let parent = self.0.rsplit_once('/').map_or("", |(parent, _id)| parent);
        (!self.0.is_empty()).then(|| Self(parent.into()))
    }

    /// Returns the path as text; empty for the root.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `true` if `other` is the same path or below it.
    #[doc(hidden)]
    pub fn contains(&self, other: &Self) -> bool {
        if self.0.is_empty() {
            return true;
        }
        let Some(rest) = other.0.strip_prefix(&*self.0) else { return false };
        rest.is_empty() || rest.starts_with('/')
    }

    /// Returns the last id, or `root`.
    #[must_use]
    pub fn name(&self) -> &str {
        match self.0.rsplit('/').next() {
            Some("") | None => "root",
            Some(name) => name,
        }
    }
}

/// Methods of [`Path`] for the other crates of Macula.
#[doc(hidden)]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub trait PathInternals {
    /// Returns `true` if `path` is the same, or fits this [pattern](Path::parse_pattern).
    fn matches(&self, path: &Self) -> bool;
}

impl PathInternals for Path {
    fn matches(&self, path: &Self) -> bool {
        let mut ids = path.0.split('/');
        for part in self.0.split('/') {
            let Some(id) = ids.next() else { return false };
            // The root splits into one empty id, for which `*` does not stand.
            let fits = id == part || (part == ANY && !id.is_empty());
            if !fits {
                return false;
            }
        }
        ids.next().is_none()
    }
}

impl AsRef<str> for Path {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl Display for Path {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_empty() { "root" } else { &self.0 })
    }
}

impl Debug for Path {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Debug::fmt(&*self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::{ChildId, ID_LEN_MAX, InvalidId, Path, PathInternals as _};

    #[test]
    fn child_id_refuses_empty_long_and_invalid_text() {
        assert_eq!(ChildId::new("").unwrap_err(), InvalidId::Empty);
        assert_eq!(ChildId::new("a/b").unwrap_err(), InvalidId::Character("a/b".into(), '/'));
        assert_eq!(ChildId::new("x".repeat(ID_LEN_MAX + 1)).unwrap_err(), InvalidId::TooLong(129));
        assert_eq!(ChildId::new("room-7").unwrap().as_str(), "room-7");
    }

    #[test]
    fn root_is_a_path_and_may_begin_one() {
        assert_eq!(Path::parse("root"), Ok(Path::root()));
        assert_eq!(Path::parse("root/workload"), Path::parse("workload"));
        assert!(Path::parse("root/").is_err());
    }

    #[test]
    fn wildcard_of_pattern_matches_one_whole_id() {
        let matches = |pattern, path| {
            Path::parse_pattern(pattern).unwrap().matches(&Path::parse(path).unwrap())
        };
        assert!(matches("a/*", "a/b") && matches("a/*/c", "a/b/c") && matches("a", "a"));
        assert!(
            !matches("a/*", "a")
                && !matches("a/*", "a/b/c")
                && !matches("a/*", "b/b")
                && !matches("*", "")
        );
        assert!(Path::parse_pattern("a/b*").is_err() && Path::parse("a/*").is_err());
    }

    #[test]
    fn path_contains_only_its_descendants() {
        let rooms = Path::parse("workload/rooms").unwrap();
        assert!(rooms.contains(&Path::parse("workload/rooms/7").unwrap()));
        assert!(!rooms.contains(&Path::parse("workload/rooms7").unwrap()));
        assert!(Path::root().contains(&rooms));
        assert_eq!(rooms.name(), "rooms");
        assert_eq!(Path::root().to_string(), "root");
        assert!(Path::parse("a//b").is_err());
    }

    #[test]
    fn child_id_is_checked_text_in_json() {
        let id = ChildId::new("a-7").unwrap();
        assert_eq!(serde_json::to_value(&id).unwrap(), "a-7");
        assert_eq!(serde_json::from_value::<ChildId>("a-7".into()).unwrap(), id);
        let refused = serde_json::from_value::<ChildId>("".into()).unwrap_err();
        assert_eq!(refused.to_string(), InvalidId::Empty.to_string());
    }
}
