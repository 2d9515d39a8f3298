//! Values of labels, and their stored form: `NAME/tTEXT` or `NAME/iHEX`, whose order is that of the values.
//!
//! A value with several parts is `NAME/p`, and then each part in that form with a space after it. The space is the least character
//! of a label, so a text sorts before its extensions. Within such a part, a space is `!0` and `!` is `!1`. No control character
//! separates the parts, and that cannot change, because rows of this form are stored.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::error::Error;
use crate::limits::{LABEL_LEN_MAX, LABEL_PARTS_MAX, LABEL_SUMMARY_LEN_MAX, LABELS_MAX};

/// Labels of an entity, in their stored form.
pub(crate) type EntityLabels = BTreeSet<String>;

/// Encoded summaries, by the names of their labels.
pub(crate) type LabelSummaries = BTreeMap<String, Bytes>;

/// Labels that one state has, with their summaries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StateLabels {
    pub(crate) values: EntityLabels,
    pub(crate) summaries: LabelSummaries,
}

impl StateLabels {
    /// Adds a value of the label `name`.
    pub fn insert(&mut self, name: &str, value: &LabelValue) {
        self.values.insert(value.stored(name));
    }

    /// Sets the encoded summary that is stored with each value of the label `name`.
    pub fn set_summary(&mut self, name: &str, summary: Bytes) {
        self.summaries.insert(name.to_owned(), summary);
    }

    /// Checks the limits of the values and of the summaries.
    pub(crate) fn checked(self) -> Result<Self, Error> {
        for (name, summary) in &self.summaries {
            let len = summary.len();
            if len > LABEL_SUMMARY_LEN_MAX {
                return Err(Error::Invalid(format!(
                    "the summary of the label {name:?} has {len} bytes, and at most {LABEL_SUMMARY_LEN_MAX} are allowed: shorten its texts"
                )));
            }
        }
        Ok(Self { values: check_labels(self.values)?, summaries: self.summaries })
    }

    /// Returns the values and the summaries that are within the limits.
    pub(crate) fn into_valid(mut self) -> Self {
        let values = valid_labels(self.values);
        self.summaries.retain(|name, summary| {
            summary.len() <= LABEL_SUMMARY_LEN_MAX
                && values.iter().any(|label| name_of(label) == name.as_str())
        });
        Self { values, summaries: self.summaries }
    }
}

/// Value of a label. Texts, integers and tuples of them convert into it. All values of a label must be of the same variant.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
pub enum LabelValue {
    /// Text without control characters. Texts have the order of their bytes.
    Text(String),
    /// Integer. Integers have their numeric order.
    Integer(i128),
    /// Several parts, which are ordered as a tuple is.
    #[display("{}", _0.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))]
    Parts(Vec<Self>),
}

macro_rules! conversions {
    ($variant:ident: $($from:ty),*) => {$(
        impl From<$from> for LabelValue {
            fn from(value: $from) -> Self {
                Self::$variant(value.into())
            }
        }
    )*};
}

conversions!(Text: String, &String, &str);
conversions!(Integer: u8, u16, u32, u64, i8, i16, i32, i64);

macro_rules! tuple_conversion {
    ($($part:ident: $from:ident),*) => {
        impl<$($from: Into<Self>),*> From<($($from),*)> for LabelValue {
            fn from(($($part),*): ($($from),*)) -> Self {
                Self::Parts(vec![$($part.into()),*])
            }
        }
    };
}

tuple_conversion!(a: A, b: B);
tuple_conversion!(a: A, b: B, c: C);
tuple_conversion!(a: A, b: B, c: C, d: D);
tuple_conversion!(a: A, b: B, c: C, d: D, e: E);
tuple_conversion!(a: A, b: B, c: C, d: D, e: E, f: F);

impl From<usize> for LabelValue {
    fn from(value: usize) -> Self {
        (value as u64).into()
    }
}

impl LabelValue {
    /// Returns the stored form of the label `name` with this value.
    pub(crate) fn stored(&self, name: &str) -> String {
        match self {
            Self::Text(text) => format!("{name}/t{text}"),
            Self::Integer(number) => format!("{name}/i{:032x}", number ^ i128::MIN),
            Self::Parts(_) => format!("{name}/p{}", self.stored_parts()),
        }
    }

    /// Returns the stored form that this value has within a value with several parts.
    pub(crate) fn stored_parts(&self) -> String {
        match self {
            Self::Text(text) => format!("t{} ", text.replace('!', "!1").replace(' ', "!0")),
            Self::Integer(number) => format!("i{:032x} ", number ^ i128::MIN),
            Self::Parts(parts) => parts.iter().map(Self::stored_parts).collect(),
        }
    }

    /// Returns the texts and integers of which the value consists.
    pub(crate) fn into_parts(self) -> Vec<Self> {
        match self {
            Self::Parts(parts) => parts.into_iter().flat_map(Self::into_parts).collect(),
            Self::Text(_) | Self::Integer(_) => vec![self],
        }
    }

    /// Returns the parts of a stored form without its name.
    pub(crate) fn parse_parts(stored: &str) -> Option<Vec<Self>> {
        let Some(parts) = stored.strip_prefix('p') else { return Some(vec![Self::parse(stored)?]) };
        let parse = |part: &str| Self::parse(&part.replace("!0", " ").replace("!1", "!"));
        parts.split_terminator(' ').map(parse).collect()
    }

    fn parse(stored: &str) -> Option<Self> {
        if let Some(text) = stored.strip_prefix('t') {
            return Some(text.into());
        }
        let bits = u128::from_str_radix(stored.strip_prefix('i')?, 16).ok()?;
        Some(Self::Integer(bits.cast_signed() ^ i128::MIN))
    }
}

/// Returns the name in the stored form of a label.
pub(crate) fn name_of(label: &str) -> &str {
    label.split('/').next().unwrap_or_default()
}

/// Checks the limits of the labels of one entity.
pub(crate) fn check_labels(labels: EntityLabels) -> Result<EntityLabels, Error> {
    if let Some(label) = labels.iter().find(|label| !is_valid(label)) {
        let name = name_of(label);
        return Err(Error::Invalid(format!(
            "the label {name:?} has a control character, more than {LABEL_PARTS_MAX} parts, or more than {LABEL_LEN_MAX} bytes with its value"
        )));
    }
    if labels.len() > LABELS_MAX {
        let count = labels.len();
        return Err(Error::Invalid(format!(
            "an entity may have {LABELS_MAX} labels, and not {count}"
        )));
    }
    Ok(labels)
}

/// Returns the labels that are within the limits. Those with the fewest values come first, so that one label displaces no other.
fn valid_labels(labels: EntityLabels) -> EntityLabels {
    let valid: Vec<_> = labels.into_iter().filter(|label| is_valid(label)).collect();
    let mut by_name: Vec<_> = valid.chunk_by(|a, b| name_of(a) == name_of(b)).collect();
    by_name.sort_by_key(|values| values.len());
    by_name.into_iter().flatten().take(LABELS_MAX).cloned().collect()
}

fn is_valid(label: &str) -> bool {
    let parts = label.split_once('/').and_then(|(_, value)| value.strip_prefix('p'));
    if parts.is_some_and(|parts| parts.matches(' ').count() > LABEL_PARTS_MAX) {
        return false;
    }

    // The stored form adds a slash and a tag.
    label.len() <= LABEL_LEN_MAX + 2 && !label.contains(char::is_control)
}
