//! Comparison of the name in a rule with each spelling of a requested name.
//!
//! Actors and keys separate their segments by slashes, and may have dots within one. Topics and procedures do the opposite.
//! The author of a rule cannot know which spelling a request will use, so `bank.ledger` and `bank/ledger` are one name here,
//! in a rule and in a request. A rule applies if it matches the name as written, or with both characters as separators.
//!
//! A denial applies to a doubtful spelling, and a permission does not: see [`covers`] and [`meets`].

use std::borrow::Cow;

use macula_core::topic::Segment;

use super::principal::ProtectedResource;
use super::rule_name::{RuleName, SEPARATORS};

/// Beginning of the names of entities. Such a name has a colon for each dot in the id.
const ENTITIES: &str = "macula.entity.";

/// Part of the requested names that a rule matches. A request has many names if it has a wildcard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Overlap {
    None,
    Some,
    All,
}

/// Returns true if an allowing rule with this pattern applies to a name, or to all names of a requested pattern.
///
/// In a name with both separators, a dot before a slash is usually a part of a domain. So a wildcard does not begin there:
/// `tool.acme.**` covers `tool/acme/run`, but not `tool/acme.com/run`.
pub(super) fn covers(pattern: RuleName<'_>, name: ProtectedResource<'_>) -> bool {
    if overlap_as_written(pattern, name) == Overlap::All {
        return true;
    }

    let name = name.text();
    let levels = name.rsplit_once('/').map_or("", |(levels, _last)| levels);
    overlap(pattern.segments(), segments(name)) == Overlap::All
        && !splits_level(pattern, 0, levels.as_bytes())
}

/// Returns true if a denying rule with this pattern applies to a name, or to any name of a requested pattern.
///
/// Empty segments do not count, so that `/bank//ledger` is a spelling of `bank.ledger` too.
pub(super) fn meets(pattern: RuleName<'_>, name: ProtectedResource<'_>) -> bool {
    if overlap_as_written(pattern, name) != Overlap::None {
        return true;
    }

    let name = with_dots_of_rule(pattern, name.text());
    let is_filled = |segment: &Segment<'_>| *segment != Segment::Exact("");
    let found = segments(&name).filter(is_filled);
    overlap(pattern.segments().filter(is_filled), found) != Overlap::None
}

/// Returns true if a subscription could get a topic that a denying rule with this pattern protects.
///
/// The rules see only the pattern of a subscription, and its `*` matches a segment with slashes. For example, the denial of
/// `bank.ledger` does not apply to a subscription to `*`, which would get the topic `bank/ledger`.
pub(super) fn escapes_through_wildcard(pattern: RuleName<'_>, topic: &str) -> bool {
    let name = ProtectedResource::Dotted(topic);
    let Some(first_with_slash) = topic.split('.').position(|segment| segment.contains('/')) else {
        return false;
    };
    if overlap_as_written(pattern, name) != Overlap::None || !meets(pattern, name) {
        return false;
    }

    // A rule that says nothing about the segments after that one applies to each subscription that gets the topic.
    let rest = pattern.segments().position(|segment| segment == Segment::Rest);
    rest.is_none_or(|rest| rest > first_with_slash + 1)
}

/// Returns true if a wildcard of a pattern follows a dot within `levels`, as it does for `shop.**` and `shop.eu/`.
///
/// `levels` is the part of a name up to its last slash. The first segment of that name has the index `first` in the pattern.
pub(super) fn splits_level(pattern: RuleName<'_>, first: usize, levels: &[u8]) -> bool {
    let separators = levels.iter().filter(|byte| b"./".contains(byte));
    let mut after_separators = separators.zip(pattern.segments().skip(first + 1));
    after_separators.any(|(byte, segment)| *byte == b'.' && !matches!(segment, Segment::Exact(_)))
}

/// Returns the segments of a requested name or pattern, between dots and slashes.
fn segments(text: &str) -> impl Iterator<Item = Segment<'_>> {
    text.split(SEPARATORS).map(Segment::from)
}

fn overlap_as_written(pattern: RuleName<'_>, name: ProtectedResource<'_>) -> Overlap {
    overlap(pattern.dotted_segments(), name.segments())
}

fn overlap<'a>(
    wanted: impl Iterator<Item = Segment<'a>>,
    mut found: impl Iterator<Item = Segment<'a>>,
) -> Overlap {
    let mut overlap = Overlap::All;
    for wanted in wanted {
        match (wanted, found.next()) {
            (Segment::Rest, _) => return overlap,
            (_, None) => return Overlap::None,
            (_, Some(Segment::Rest)) => return Overlap::Some,
            (Segment::Any, Some(_)) => {}
            (Segment::Exact(_), Some(Segment::Any)) => overlap = Overlap::Some,
            (Segment::Exact(wanted), Some(Segment::Exact(found))) if wanted == found => {}
            (Segment::Exact(_), Some(Segment::Exact(_))) => return Overlap::None,
        }
    }

    match found.next() {
        None => overlap,
        Some(Segment::Rest) => Overlap::Some,
        Some(Segment::Exact(_) | Segment::Any) => Overlap::None,
    }
}

/// Returns the name of an entity with a dot for each colon that the rule writes as a dot. Other names stay as they are.
///
/// So `match.acme.com.**` denies the tenant `acme.com`, whose entities have names such as `match.acme:com.7`. That pattern allows only
/// the ids below `acme/com/`. A wildcard does not begin at a colon, because `match.acme.**` stands for the tenant `acme` alone.
fn with_dots_of_rule<'a>(pattern: RuleName<'_>, name: &'a str) -> Cow<'a, str> {
    if !(name.starts_with(ENTITIES) && name.contains(':')) {
        return Cow::Borrowed(name);
    }

    let mut respelled = String::with_capacity(name.len());
    let mut rest = name;
    let followers = pattern.segments().skip(1);
    for (segment, follower) in pattern.segments().zip(followers) {
        let split_at_colon = match (segment, follower) {
            (Segment::Exact(text), Segment::Exact(_)) => {
                rest.strip_prefix(text).and_then(|after| Some((text, after.strip_prefix(':')?)))
            }
            _ => None,
        };
        let Some((head, after)) = split_at_colon.or_else(|| rest.split_once('.')) else { break };
        respelled.push_str(head);
        respelled.push('.');
        rest = after;
    }
    respelled.push_str(rest);
    Cow::Owned(respelled)
}

#[cfg(test)]
mod tests;
