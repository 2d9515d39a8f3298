//! Values of labels, and their stored form: `NAME/tTEXT` or `NAME/iHEX`, whose order is that of the values.

use std::collections::BTreeSet;

use crate::error::Error;
use crate::limits::{LABEL_LEN_MAX, LABELS_MAX};

/// Labels of an entity, in their stored form.
pub(crate) type EntityLabels = BTreeSet<String>;

/// Value of a label. Texts and integers convert into it. All values of a label must be of the same variant.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
pub enum LabelValue {
    /// Text without control characters. Texts have the order of their bytes.
    Text(String),
    /// Integer. Integers have their numeric order.
    Integer(i128),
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
        }
    }
}

/// Checks the limits of the labels of one entity.
pub(crate) fn check_labels(labels: EntityLabels) -> Result<EntityLabels, Error> {
    if let Some(label) = labels.iter().find(|label| !is_valid(label)) {
        let name = label.split('/').next().unwrap_or_default();
        return Err(Error::Invalid(format!(
            "the label {name:?} has a control character, or more than {LABEL_LEN_MAX} bytes with its value"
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
pub(crate) fn valid_labels(labels: EntityLabels) -> EntityLabels {
    let valid: Vec<_> = labels.into_iter().filter(|label| is_valid(label)).collect();
    let mut by_name: Vec<_> =
        valid.chunk_by(|a, b| a.split('/').next() == b.split('/').next()).collect();
    by_name.sort_by_key(|values| values.len());
    by_name.into_iter().flatten().take(LABELS_MAX).cloned().collect()
}

fn is_valid(label: &str) -> bool {
    // The stored form adds a slash and a tag.
    label.len() <= LABEL_LEN_MAX + 2 && !label.contains(char::is_control)
}
