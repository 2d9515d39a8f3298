//! Name in a rule, with the meaning that `{name}` has for one requester.
//!
//! For a node with a certified name, a rule acts as if it were written with that name. A requester without one fails closed:
//! `{name}` matches nothing in an allowing rule, and any segment in a denying one. Nothing is copied for that, because each
//! request passes here.

use macula_core::network::PartPath;
use macula_core::topic::{NAME_PLACEHOLDER, Pattern, PatternInternals as _, Segment};

/// Characters that separate the segments of a name.
pub(super) const SEPARATORS: [char; 2] = ['.', '/'];

/// Value of `{name}` in the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameBinding<'a> {
    /// The requester has this name in its certificate.
    Certified(&'a str),
    /// The requester has no certified name.
    Unnamed,
    /// The name is unknown, or the question is whether a rule can apply to any requester.
    Anyone,
}

/// Pattern of a rule, in which `{name}` is replaced.
#[derive(Debug, Clone, Copy)]
pub(super) struct RuleName<'a> {
    pattern: &'a Pattern,
    /// Name in the place of `{name}`, or `None` for any segment.
    name: Option<&'a str>,
}

/// Relation of a key, or of a prefix of keys, to the prefix in a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PrefixMatch {
    /// All requested keys begin with the rule's prefix.
    Within,
    /// Some of the requested keys may begin with it.
    Overlapping,
    /// None of them does.
    Disjoint,
}

/// Returns true if a pattern has `{name}`. A pattern has no other braces.
pub(super) fn has_placeholder(pattern: &Pattern) -> bool {
    pattern.as_str().contains('{')
}

impl<'a> RuleName<'a> {
    /// Returns the pattern as it applies to a node with this name.
    pub(super) const fn for_node(pattern: &'a Pattern, name: &'a str) -> Self {
        Self { pattern, name: Some(name) }
    }

    /// Returns the pattern with a wildcard for `{name}`.
    pub(super) const fn for_anyone(pattern: &'a Pattern) -> Self {
        Self { pattern, name: None }
    }

    /// Returns the segments between dots.
    pub(super) fn dotted_segments(self) -> impl Iterator<Item = Segment<'a>> {
        self.pattern.as_str().split('.').map(move |text| self.segment(text))
    }

    /// Returns the segments between dots and slashes.
    pub(super) fn segments(self) -> impl Iterator<Item = Segment<'a>> {
        self.pattern.as_str().split(SEPARATORS).map(move |text| self.segment(text))
    }

    fn segment(self, text: &'a str) -> Segment<'a> {
        if text == NAME_PLACEHOLDER {
            self.name.map_or(Segment::Any, Segment::Exact)
        } else {
            Segment::from(text)
        }
    }

    /// Returns true if the pattern is this dotted name or one below it, without a wildcard in between.
    pub(super) fn mentions(self, name: &str) -> bool {
        let mut segments = self.segments();
        name.split('.').all(|segment| segments.next() == Some(Segment::Exact(segment)))
    }

    /// Compares parts of a service with a prefix such as `macula.kv.shop/**`. Returns `None` if the pattern is no prefix
    /// of that service.
    pub(super) fn match_prefix(self, service: &str, path: PartPath<'_>) -> Option<PrefixMatch> {
        let prefix = self.pattern.path_prefix()?.strip_prefix(service)?.strip_prefix('.')?;
        let mismatch = |wanted: &str, found: &[u8]| {
            let is_above =
                matches!(path, PartPath::Prefix(_)) && wanted.as_bytes().starts_with(found);
            if is_above { PrefixMatch::Overlapping } else { PrefixMatch::Disjoint }
        };

        let mut rest = path.bytes();
        for level in prefix.split_inclusive(SEPARATORS) {
            let pieces = match (level.strip_prefix(NAME_PLACEHOLDER), self.name) {
                (None, _) => ["", level],
                (Some(separator), Some(name)) => [name, separator],
                (Some(separator), None) => {
                    rest = after_segment(rest);
                    ["", separator]
                }
            };

            for wanted in pieces {
                let Some(after) = rest.strip_prefix(wanted.as_bytes()) else {
                    return Some(mismatch(wanted, rest));
                };
                rest = after;
            }
        }
        Some(PrefixMatch::Within)
    }
}

/// Returns the bytes from the first separator on.
fn after_segment(bytes: &[u8]) -> &[u8] {
    let end = bytes.iter().position(|byte| SEPARATORS.contains(&char::from(*byte)));
    end.and_then(|end| bytes.get(end..)).unwrap_or_default()
}

#[cfg(test)]
mod tests;
