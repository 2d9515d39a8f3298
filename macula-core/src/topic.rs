//! Names in segments, such as `game.room7.chat`, and patterns that match many of them.
//!
//! Topics and procedures have such names. In a pattern, `*` matches exactly one segment, and `**`
//! at the end matches all remaining ones, or none. `game.*.chat` matches the chats of all rooms,
//! and `game.**` matches `game` and everything below it.

use std::fmt::{Debug, Display};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The longest topic or pattern, in bytes.
pub const TOPIC_LEN_MAX: usize = 255;

/// The most segments of a topic or pattern.
pub const SEGMENTS_MAX: usize = 16;

/// The longest result of [`Topic::segment`], in bytes. The rest of a topic is left for its other segments.
const ESCAPED_LEN_MAX: usize = 128;

/// Separator between segments.
const SEPARATOR: char = '.';

/// Wildcard for exactly one segment.
const ANY: &str = "*";

/// Wildcard for all remaining segments.
const REST: &str = "**";

/// Segment of an access rule that stands for the name in the certificate of the requesting node.
#[doc(hidden)]
pub const NAME_PLACEHOLDER: &str = "{name}";

/// Error for an invalid topic or pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub enum InvalidTopic {
    /// The text is empty.
    #[error("a topic must not be empty")]
    Empty,
    /// Too many bytes.
    #[error("a topic has at most {TOPIC_LEN_MAX} bytes, found {0}")]
    TooLong(usize),
    /// Too many segments.
    #[error("a topic has at most {SEGMENTS_MAX} segments, {0:?} has {1}")]
    TooDeep(String, usize),
    /// Empty segment before, between or after separators.
    #[error("{0:?} has an empty segment")]
    EmptySegment(String),
    /// A character outside the alphabet.
    #[error(
        "invalid character {:?} in topic {:?}: use letters, digits and `_ - : # @ /` between dots{}",
        .1, .0, hint(.0)
    )]
    Character(String, char),
    /// Wildcard in a topic.
    #[error("{0:?} is a pattern, and a single topic is needed: replace each `*`")]
    Wildcard(String),
    /// A wildcard that is only a part of a segment.
    #[error("`*` has to be a whole segment between dots, and is not in {0:?}")]
    PartialWildcard(String),
    /// `**` before the end.
    #[error("`**` has to be the last segment, and is not in {0:?}")]
    RestNotLast(String),
}

/// Returns a hint for a pattern of NATS or MQTT, and for a misplaced `{name}`. Other texts have none.
fn hint(text: &str) -> String {
    if let Some(translated) = pattern_here(text) {
        format!("; as a pattern, write {translated:?}")
    } else if text.contains(NAME_PLACEHOLDER) {
        format!(
            "; only an access rule can have `{NAME_PLACEHOLDER}`, as a whole segment between dots"
        )
    } else {
        String::new()
    }
}

/// Name of a single topic or procedure.
///
/// ```
/// # use macula_core::topic::Topic;
/// let topic = Topic::new("home.kitchen.light")?;
/// assert_eq!(topic.segments().count(), 3);
/// # Ok::<(), macula_core::topic::InvalidTopic>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[doc(alias = "subject")]
pub struct Topic(Arc<str>);

/// A pattern of topics. Each topic is the pattern that matches only itself.
///
/// ```
/// # use macula_core::topic::{Pattern, Topic};
/// let light = Topic::new("home.kitchen.light")?;
/// assert!(Pattern::new("home.*.light")?.matches(&light));
/// assert!(Pattern::new("home.**")?.matches(&light));
/// assert!(!Pattern::new("home.*")?.matches(&light));
/// # Ok::<(), macula_core::topic::InvalidTopic>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[doc(alias = "wildcard")]
pub struct Pattern(Arc<str>);

/// A segment of a pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Segment<'a> {
    /// Exactly this segment.
    Exact(&'a str),
    /// Any single segment.
    Any,
    /// All remaining segments, or none.
    Rest,
}

impl<'a> From<&'a str> for Segment<'a> {
    fn from(text: &'a str) -> Self {
        match text {
            ANY => Self::Any,
            REST => Self::Rest,
            text => Self::Exact(text),
        }
    }
}

impl Topic {
    /// Returns a valid segment for any text, such as the id of a user. Different texts have different segments.
    ///
    /// ASCII letters, digits and `_ - : @ /` stay. Each other byte becomes `#` and two hexadecimal digits. An empty text, and
    /// one whose segment would exceed 128 bytes, become `##` and a hash.
    ///
    /// ```
    /// # use macula_core::topic::Topic;
    /// let inbox = Topic::new(&format!("inbox.{}", Topic::segment("auth0|64f1")))?;
    /// assert_eq!(inbox.as_str(), "inbox.auth0#7c64f1");
    /// # Ok::<(), macula_core::topic::InvalidTopic>(())
    /// ```
    #[must_use]
    #[doc(alias = "escape")]
    pub fn segment(text: &str) -> String {
        let mut segment = String::with_capacity(text.len());
        for byte in text.bytes() {
            if byte.is_ascii_alphanumeric() || b"_-:@/".contains(&byte) {
                segment.push(byte.into());
            } else {
                segment.push_str(&format!("#{byte:02x}"));
            }
        }

        if (1..=ESCAPED_LEN_MAX).contains(&segment.len()) {
            segment
        } else {
            format!("##{}", blake3::hash(text.as_bytes()).to_hex())
        }
    }

    /// Returns the topic as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the segments.
    pub fn segments(&self) -> impl Iterator<Item = &str> {
        self.0.split(SEPARATOR)
    }

    /// Returns the topic and its ancestors, the shortest first: `a`, `a.b`, `a.b.c`.
    #[doc(hidden)]
    pub fn prefixes(&self) -> impl Iterator<Item = &str> {
        let ends = self.0.match_indices(SEPARATOR).map(|(at, _)| at);
        ends.chain([self.0.len()]).filter_map(|end| self.0.get(..end))
    }
}

/// A topic is accepted wherever a name is taken as `&str`.
impl std::ops::Deref for Topic {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Pattern {
    /// Checks the name of an access rule: a pattern, or a prefix of keys or buckets such as `macula.kv.shop/**`.
    ///
    /// A segment `{name}` stands for the name in the certificate of the node that makes a request, as in `device.{name}.**` or
    /// `macula.kv.config/{name}/**`. Other patterns cannot have it.
    ///
    /// # Errors
    ///
    /// [`InvalidTopic`].
    pub fn for_rule(text: &str) -> Result<Self, InvalidTopic> {
        match text.strip_suffix("/**") {
            Some(prefix) => check(prefix, NameSyntax::RulePrefix)?,
            None => check(text, NameSyntax::RulePattern)?,
        }
        Ok(Self(text.into()))
    }

    /// Returns the pattern as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the segments.
    #[doc(hidden)]
    pub fn segments(&self) -> impl Iterator<Item = Segment<'_>> {
        self.0.split(SEPARATOR).map(Segment::from)
    }

    /// Returns the common prefix of all matching topics: the segments before the first wildcard.
    #[doc(hidden)]
    pub fn prefix(&self) -> &str {
        match self.0.find('*') {
            // The prefix ends before the separator that precedes the wildcard.
            Some(at) => self.0.get(..at.saturating_sub(1)).unwrap_or_default(),
            None => &self.0,
        }
    }

    /// Returns `true` if the pattern matches a topic.
    #[must_use]
    pub fn matches(&self, topic: &Topic) -> bool {
        self.covers_all(topic.segments().map(Segment::Exact))
    }

    /// Returns `true` if the pattern matches each topic that `other` matches.
    #[doc(hidden)]
    pub fn covers(&self, other: &Self) -> bool {
        self.covers_all(other.segments())
    }

    /// As [`covers`](Self::covers), for a pattern or a name that is given by its segments.
    #[doc(hidden)]
    pub fn covers_all<'a>(&self, mut others: impl Iterator<Item = Segment<'a>>) -> bool {
        for segment in self.segments() {
            match (segment, others.next()) {
                (Segment::Rest, _) => return true,
                (Segment::Any, Some(Segment::Exact(_) | Segment::Any)) => {}
                (Segment::Exact(wanted), Some(Segment::Exact(found))) if wanted == found => {}
                _ => return false,
            }
        }
        others.next().is_none()
    }

    /// Returns `true` if a topic exists that matches both this pattern and the one with these
    /// segments.
    #[doc(hidden)]
    pub fn meets<'a>(&self, mut others: impl Iterator<Item = Segment<'a>>) -> bool {
        for segment in self.segments() {
            match (segment, others.next()) {
                (Segment::Rest, _) | (_, Some(Segment::Rest)) => return true,
                (Segment::Exact(one), Some(Segment::Exact(other))) if one != other => return false,
                (_, Some(_)) => {}
                (_, None) => return false,
            }
        }
        matches!(others.next(), None | Some(Segment::Rest))
    }
}

/// Methods of [`Pattern`] for the other crates of Macula.
#[doc(hidden)]
pub trait PatternInternals {
    /// Returns the prefix that the [name of a rule](Pattern::for_rule) stands for, with its last slash.
    fn path_prefix(&self) -> Option<&str>;
}

impl PatternInternals for Pattern {
    fn path_prefix(&self) -> Option<&str> {
        self.0.strip_suffix(REST).filter(|prefix| prefix.ends_with('/'))
    }
}

impl From<Topic> for Pattern {
    fn from(topic: Topic) -> Self {
        Self(topic.0)
    }
}

/// Kind of text that [`check`] accepts.
#[derive(Debug, Clone, Copy)]
enum NameSyntax {
    Topic,
    Pattern,
    /// Pattern of an access rule.
    RulePattern,
    /// Prefix of keys or buckets in an access rule, without its `/**`.
    RulePrefix,
}

impl NameSyntax {
    const fn has_wildcards(self) -> bool {
        matches!(self, Self::Pattern | Self::RulePattern)
    }

    /// Returns the first character that a segment without a wildcard must not have.
    fn illegal_character(self, segment: &str) -> Option<char> {
        let is_illegal = |c: &char| !(c.is_alphanumeric() || "_-:#@/".contains(*c));
        match self {
            Self::RulePattern if segment == NAME_PLACEHOLDER => None,
            Self::RulePrefix => {
                let levels = segment.split('/').filter(|level| *level != NAME_PLACEHOLDER);
                levels.flat_map(str::chars).find(is_illegal)
            }
            Self::Topic | Self::Pattern | Self::RulePattern => segment.chars().find(is_illegal),
        }
    }
}

/// Checks what topics and patterns have in common.
fn check(text: &str, syntax: NameSyntax) -> Result<(), InvalidTopic> {
    let owned = || text.to_owned();
    if text.is_empty() {
        return Err(InvalidTopic::Empty);
    }
    if text.len() > TOPIC_LEN_MAX {
        return Err(InvalidTopic::TooLong(text.len()));
    }
    let count = text.split(SEPARATOR).count();
    if count > SEGMENTS_MAX {
        return Err(InvalidTopic::TooDeep(owned(), count));
    }

    for (index, segment) in text.split(SEPARATOR).enumerate() {
        match Segment::from(segment) {
            Segment::Any | Segment::Rest if !syntax.has_wildcards() => {
                return Err(InvalidTopic::Wildcard(owned()));
            }
            Segment::Rest if index + 1 < count => return Err(InvalidTopic::RestNotLast(owned())),
            Segment::Any | Segment::Rest => {}
            Segment::Exact("") => return Err(InvalidTopic::EmptySegment(owned())),
            Segment::Exact(exact) => match syntax.illegal_character(exact) {
                Some('*') => return Err(InvalidTopic::PartialWildcard(owned())),
                Some(c) => return Err(InvalidTopic::Character(owned(), c)),
                None => {}
            },
        }
    }
    Ok(())
}

macro_rules! text {
    ($type:ident, $syntax:expr) => {
        impl $type {
            /// Checks a text and converts it.
            ///
            /// # Errors
            ///
            /// [`InvalidTopic`].
            pub fn new(text: &str) -> Result<Self, InvalidTopic> {
                check(text, $syntax)?;
                Ok(Self(text.into()))
            }
        }

        impl FromStr for $type {
            type Err = InvalidTopic;

            fn from_str(text: &str) -> Result<Self, InvalidTopic> {
                Self::new(text)
            }
        }

        impl TryFrom<String> for $type {
            type Error = InvalidTopic;

            fn try_from(text: String) -> Result<Self, InvalidTopic> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(named: $type) -> Self {
                named.0.as_ref().to_owned()
            }
        }

        impl Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                Debug::fmt(&self.0, f)
            }
        }
    };
}

text!(Topic, NameSyntax::Topic);
text!(Pattern, NameSyntax::Pattern);

/// Converts a pattern of MQTT, NATS or AMQP. Returns `None` for any other text. `**` is valid only
/// at the end, so the part after `#` is left out, and the pattern matches more.
#[must_use]
pub fn pattern_here(text: &str) -> Option<String> {
    let is_separator = |of: char| of == '/' || of == '.';
    let segments = || text.split(is_separator).filter(|segment| !segment.is_empty());
    let is_partial = |segment: &str| segment.contains("/*") || segment.contains("*/");
    let is_foreign = segments().any(|segment| ["#", ">", "+"].contains(&segment))
        || text.split('.').any(is_partial);
    if !is_foreign {
        return None;
    }

    let translated = |segment| match segment {
        "#" | ">" => "**",
        "+" => "*",
        other => other,
    };
    let mut pattern: Vec<&str> = segments().map(translated).collect();
    if let Some(any) = pattern.iter().position(|segment| *segment == "**") {
        pattern.truncate(any + 1);
    }
    Some(pattern.join("."))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{InvalidTopic, Pattern, SEGMENTS_MAX, TOPIC_LEN_MAX, Topic, pattern_here};

    fn matches(pattern: &str, topic: &str) -> bool {
        pattern.parse::<Pattern>().unwrap().matches(&topic.parse().unwrap())
    }

    #[test]
    fn each_text_has_its_own_valid_segment() {
        let long = "é".repeat(1_000);
        let longer = format!("{long}!");
        let texts = ["ada", "a.b", "a#2eb", "a|b", "*", "**", "", "#", "##", "a b", &long, &longer];

        let segments = std::collections::BTreeSet::from(texts.map(Topic::segment));
        assert_eq!(segments.len(), texts.len(), "{segments:?}");
        for segment in &segments {
            assert!(matches("inbox.*", &format!("inbox.{segment}")), "{segment}");
        }
        assert_eq!(Topic::segment("user_2a-B"), "user_2a-B");
    }

    #[test]
    fn pattern_error_has_pattern_for_wildcards_of_nats_and_mqtt() {
        let error = |text: &str| text.parse::<Pattern>().unwrap_err().to_string();
        assert!(error("orders.>").ends_with("; as a pattern, write \"orders.**\""));
        assert!(error("a b").ends_with("between dots"));
    }

    #[test]
    fn pattern_wildcards_match_one_segment_or_the_rest() {
        for (pattern, topic, expected) in [
            ("sensor.temp.room1", "sensor.temp.room1", true),
            ("sensor.temp.room1", "sensor.temp.room2", false),
            ("sensor.*.room1", "sensor.humidity.room1", true),
            ("sensor.*.room1", "sensor.room1", false),
            ("sensor.*.room1", "sensor.a.b.room1", false),
            ("sensor.*", "sensor", false),
            ("sensor.**", "sensor", true),
            ("sensor.**", "sensor.temp.room1.extra", true),
            ("sensor.**", "sensors.temp", false),
            ("**", "anything.at.all", true),
            ("*", "anything", true),
            ("*", "anything.more", false),
            ("*.b.**", "a.b", true),
            ("*.b.**", "a.c.b", false),
        ] {
            assert_eq!(matches(pattern, topic), expected, "{pattern} {topic}");
        }
    }

    #[test]
    fn pattern_parser_reports_reason_for_invalid_text() {
        let error = |text: &str| text.parse::<Pattern>().unwrap_err();
        assert_eq!(error(""), InvalidTopic::Empty);
        assert_eq!(error(&"a".repeat(TOPIC_LEN_MAX + 1)), InvalidTopic::TooLong(256));
        let deep = vec!["a"; SEGMENTS_MAX + 1].join(".");
        assert_eq!(error(&deep), InvalidTopic::TooDeep(deep.clone(), 17));
        for text in [".a", "a.", "a..b", "."] {
            assert_eq!(error(text), InvalidTopic::EmptySegment(text.to_owned()));
        }
        assert_eq!(error("a b"), InvalidTopic::Character("a b".to_owned(), ' '));
        assert_eq!(error("a.b*"), InvalidTopic::PartialWildcard("a.b*".to_owned()));
        assert_eq!(error("a.***"), InvalidTopic::PartialWildcard("a.***".to_owned()));
        assert_eq!(error("a.**.b"), InvalidTopic::RestNotLast("a.**.b".to_owned()));
        let wildcard = "a.*".parse::<Topic>().unwrap_err();
        assert_eq!(wildcard, InvalidTopic::Wildcard("a.*".to_owned()));
    }

    #[test]
    fn topic_prefixes_are_whole_segments() {
        let topic: Topic = "a.bc.d".parse().unwrap();
        assert_eq!(topic.prefixes().collect::<Vec<_>>(), ["a", "a.bc", "a.bc.d"]);
        let prefix = |text: &str| text.parse::<Pattern>().unwrap().prefix().to_owned();
        assert_eq!(prefix("a.bc.d"), "a.bc.d");
        assert_eq!(prefix("a.bc.*"), "a.bc");
        assert_eq!(prefix("a.*.d"), "a");
        assert_eq!(prefix("**"), "");
    }

    proptest! {
        #[test]
        fn pattern_matches_only_topics_with_its_prefix(
            pattern in "(a|b|\\*)(\\.(a|b|\\*)){0,3}(\\.\\*\\*)?",
            topic in "(a|b)(\\.(a|b)){0,4}",
        ) {
            let pattern: Pattern = pattern.parse().unwrap();
            let topic: Topic = topic.parse().unwrap();
            let prefix = pattern.prefix();
            if pattern.matches(&topic) {
                prop_assert!(prefix.is_empty() || topic.prefixes().any(|of| of == prefix));
            }
            prop_assert!(Pattern::from(topic.clone()).matches(&topic));
        }

        #[test]
        fn pattern_covers_and_meets_agree_with_matching_topics(
            one in "(a|b|\\*)(\\.(a|b|\\*)){0,2}(\\.\\*\\*)?",
            other in "(a|b|\\*)(\\.(a|b|\\*)){0,2}(\\.\\*\\*)?",
        ) {
            let (one, other): (Pattern, Pattern) = (one.parse().unwrap(), other.parse().unwrap());
            // With a third letter, and one segment more than any of them, these are all that differ.
            let mut topics = vec![String::new()];
            let mut both = 0;
            let mut only_other = 0;
            for _ in 0..4 {
                let longer = topics.iter().flat_map(|topic| {
                    ["a", "b", "c"].map(|last| format!("{topic}.{last}"))
                });
                topics = longer.collect();
                for topic in &topics {
                    let topic: Topic = topic.trim_start_matches('.').parse().unwrap();
                    let (one, other) = (one.matches(&topic), other.matches(&topic));
                    both += u32::from(one && other);
                    only_other += u32::from(!one && other);
                }
            }
            prop_assert_eq!(one.covers(&other), only_other == 0, "{} covers {}", &one, &other);
            prop_assert_eq!(one.meets(other.segments()), both > 0, "{} meets {}", &one, &other);
        }

        #[test]
        fn topic_and_pattern_parsers_do_not_panic(text in ".{0,300}") {
            drop(text.parse::<Pattern>());
            drop(text.parse::<Topic>());
        }
    }

    #[test]
    fn pattern_of_other_systems_is_translated() {
        for (theirs, translated) in [
            ("#", "**"),
            (">", "**"),
            ("home/#", "home.**"),
            ("home.#", "home.**"),
            ("home.>", "home.**"),
            ("+/kitchen/+", "*.kitchen.*"),
            ("/home/*", "home.*"),
            ("#.home", "**"),
            ("a/#/b", "a.**"),
        ] {
            assert_eq!(pattern_here(theirs).as_deref(), Some(translated), "{theirs}");
        }
        for own in ["node/ping.*", "home.*", "home.**", "home/kitchen", "room#1.a+b", "home"] {
            assert_eq!(pattern_here(own), None, "{own}");
        }
    }

    #[test]
    fn pattern_is_exact_only_without_wildcards() {
        let exact = ["a.b", "*.b", "a.**"].map(|text| Pattern::new(text).unwrap().is_exact());
        assert_eq!(exact, [true, false, false]);
    }
}
