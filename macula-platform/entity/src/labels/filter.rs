//! Conditions of a search, and the ranges of keys that meet them.
//!
//! Operators give each value as text, and a release can change the type of a label. So a search reads each type that its values
//! can have. Outside of such a change, only one of these ranges has rows.

use std::ops::{Bound, Range};

use crate::error::Error;
use crate::key::LabelValue;
use crate::label_value::check_labels;
use crate::limits::LABEL_PARTS_MAX;
use crate::rows;

#[derive(Debug, Clone, Default)]
pub(super) struct LabelFilter {
    /// First parts of the values.
    pub(super) prefix: Vec<LabelValue>,
    /// Starts and ends for the parts after the prefix.
    pub(super) ranges: Vec<[Bound<LabelValue>; 2]>,
}

/// Keys that a search reads, without the prefix of their kind.
#[derive(Debug, Default)]
pub(super) struct LabelKeys {
    /// Disjoint ranges, in ascending order. Some may be empty.
    pub(super) ranges: Vec<Range<String>>,
    /// Prefixes of the integers that are left out, because a bound is no integer.
    pub(super) skipped_integers: Vec<String>,
}

impl LabelFilter {
    /// Returns the keys of the matching values of the label `name`.
    pub(super) fn keys(&self, name: &str) -> Result<LabelKeys, Error> {
        let bounds = self.ranges.iter().flatten().filter_map(|bound| match bound {
            Bound::Included(value) | Bound::Excluded(value) => Some(value),
            Bound::Unbounded => None,
        });
        let bounds: Vec<_> = bounds.collect();
        for value in self.prefix.iter().chain(bounds.iter().copied()) {
            check_labels([value.stored(name)].into())?;
        }

        let mut keys = LabelKeys::default();
        if bounds.is_empty() && self.prefix.is_empty() {
            keys.ranges.push(all_with(format!("{name}/")));
            return Ok(keys);
        }

        // Values with a single part.
        if self.prefix.is_empty() && !bounds.iter().any(|it| matches!(it, LabelValue::Parts(_))) {
            self.add_ranges(&mut keys, &format!("{name}/"), &|value| value.stored(name) + "\t");
        } else if let [only] = self.prefix.as_slice()
            && bounds.is_empty()
        {
            keys.ranges.extend(forms(only).iter().map(|form| all_with(form.stored(name) + "\t")));
        }

        for base in self.stored_prefixes(name) {
            if bounds.is_empty() {
                keys.ranges.push(all_with(base));
            } else {
                self.add_ranges(&mut keys, &base, &|value| {
                    format!("{base}{}", value.stored_parts())
                });
            }
        }
        keys.ranges.sort_by(|a, b| a.start.cmp(&b.start));
        Ok(keys)
    }

    /// Returns the stored forms that the prefix can have in a value with several parts.
    fn stored_prefixes(&self, name: &str) -> Vec<String> {
        if self.prefix.len() > LABEL_PARTS_MAX {
            return Vec::new();
        }

        let mut prefixes = vec![format!("{name}/p")];
        for part in &self.prefix {
            for base in std::mem::take(&mut prefixes) {
                prefixes.extend(
                    forms(part).iter().map(|form| format!("{base}{}", form.stored_parts())),
                );
            }
        }
        prefixes
    }

    /// Adds the ranges of the integers and of the texts that follow `base`. `stored` gives the prefix of the keys with a value.
    fn add_ranges(&self, keys: &mut LabelKeys, base: &str, stored: &dyn Fn(LabelValue) -> String) {
        for tag in ['i', 't'] {
            let first = format!("{base}{tag}");
            match self.narrow(all_with(first.clone()), |value| convert(value, tag).map(stored)) {
                Some(range) => keys.ranges.push(range),
                None => keys.skipped_integers.push(first),
            }
        }
    }

    /// Returns the part of some keys that is within all ranges; `None` if a bound has no key.
    fn narrow(
        &self,
        all: Range<String>,
        key: impl Fn(&LabelValue) -> Option<String>,
    ) -> Option<Range<String>> {
        let Range { start: mut from, end: mut to } = all;
        for [start, end] in &self.ranges {
            from = match start {
                Bound::Included(value) => from.max(key(value)?),
                Bound::Excluded(value) => from.max(rows::end_of(&key(value)?)),
                Bound::Unbounded => from,
            };
            to = match end {
                Bound::Included(value) => to.min(rows::end_of(&key(value)?)),
                Bound::Excluded(value) => to.min(key(value)?),
                Bound::Unbounded => to,
            };
        }
        Some(from..to)
    }
}

fn all_with(prefix: String) -> Range<String> {
    let end = rows::end_of(&prefix);
    prefix..end
}

/// Returns the values that a part of a prefix can stand for.
fn forms(part: &LabelValue) -> Vec<LabelValue> {
    let mut forms = vec![part.clone()];
    if matches!(part, LabelValue::Text(_)) {
        forms.extend(convert(part, 'i'));
    }
    forms
}

/// Converts a value, or the first of its parts, to the type whose stored form has this tag.
fn convert(value: &LabelValue, tag: char) -> Option<LabelValue> {
    match value {
        LabelValue::Parts(parts) => {
            let mut parts = parts.clone();
            if let Some(first) = parts.first_mut() {
                *first = convert(first, tag)?;
            }
            Some(LabelValue::Parts(parts))
        }
        _ if tag == 't' => Some(LabelValue::Text(value.to_string())),
        _ => value.to_string().parse().ok().map(LabelValue::Integer),
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use super::{LABEL_PARTS_MAX, LabelFilter, LabelValue};

    fn starts_of(filter: &LabelFilter) -> Vec<String> {
        filter.keys("x").unwrap().ranges.into_iter().map(|range| range.start).collect()
    }

    #[test]
    fn filter_reads_nothing_for_a_prefix_that_is_longer_than_any_value() {
        let prefix = vec![LabelValue::Integer(1); LABEL_PARTS_MAX + 1];
        assert!(starts_of(&LabelFilter { prefix, ranges: Vec::new() }).is_empty());
    }

    #[test]
    fn filter_reads_no_texts_for_a_prefix_that_is_an_integer() {
        let filter = LabelFilter { prefix: vec![LabelValue::Integer(1)], ranges: Vec::new() };
        let one = "i80000000000000000000000000000001";
        assert_eq!(starts_of(&filter), [format!("x/{one}\t"), format!("x/p{one} ")]);
    }

    #[test]
    fn filter_that_starts_at_no_parts_reads_all_values_with_parts() {
        let range = [Bound::Included(LabelValue::Parts(Vec::new())), Bound::Unbounded];
        let filter = LabelFilter { prefix: Vec::new(), ranges: vec![range] };
        assert_eq!(starts_of(&filter), ["x/pi", "x/pt"]);
    }
}
