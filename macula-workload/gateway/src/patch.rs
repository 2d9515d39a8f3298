//! Patches (RFC 6902) between two versions of a view, within a limit of length.
//!
//! Each operation repeats its whole path, so a long key above a long list gives a patch of their product. The comparison therefore
//! stops as soon as the patch is longer than the new value. It works on the texts, and parses only the parts that differ.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// Level below which a changed value is replaced as a whole. Each level reads the text of its value again.
const DEPTH_MAX: usize = 32;

/// Difference between two versions of a view.
#[derive(Debug)]
pub(crate) enum ViewChange {
    /// The values are equal, although their keys may have another order.
    None,
    /// Operations that are shorter than the new value.
    Patch(Box<RawValue>),
    /// The new value is the shortest description of the change.
    Whole,
}

pub(crate) fn diff(old: &RawValue, new: &RawValue) -> ViewChange {
    let mut writer =
        PatchWriter { path: String::new(), text: Vec::new(), len_max: new.get().len() };
    if writer.compare(old, new, 0).is_break() {
        return ViewChange::Whole;
    }
    if writer.text.is_empty() {
        return ViewChange::None;
    }

    writer.text.push(b']');
    serde_json::from_slice(&writer.text).map_or(ViewChange::Whole, ViewChange::Patch)
}

#[derive(Serialize)]
struct PatchOperation<'a> {
    op: &'static str,
    path: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a RawValue>,
}

type RawFields<'a> = BTreeMap<String, &'a RawValue>;

/// Writer whose methods break when the patch is too long.
struct PatchWriter {
    /// Pointer (RFC 6901) to the values that are being compared.
    path: String,
    /// List of the operations so far, without its closing bracket.
    text: Vec<u8>,
    len_max: usize,
}

impl PatchWriter {
    fn compare(&mut self, old: &RawValue, new: &RawValue, depth: usize) -> ControlFlow<()> {
        if old.get() == new.get() {
            return ControlFlow::Continue(());
        }

        if depth < DEPTH_MAX {
            if let Some((old, new)) = parse_both::<RawFields<'_>>('{', old, new) {
                return self.compare_objects(old, new, depth);
            }
            if let Some((old, new)) = parse_both::<Vec<&RawValue>>('[', old, new) {
                return self.compare_lists(&old, &new, depth);
            }
        }
        self.write("replace", Some(new))
    }

    fn compare_objects(
        &mut self,
        mut old: RawFields<'_>,
        new: RawFields<'_>,
        depth: usize,
    ) -> ControlFlow<()> {
        for (key, value) in new {
            self.compare_child(&key, old.remove(&key), Some(value), depth)?;
        }
        for (key, removed) in old {
            self.compare_child(&key, Some(removed), None, depth)?;
        }
        ControlFlow::Continue(())
    }

    fn compare_lists(
        &mut self,
        old: &[&RawValue],
        new: &[&RawValue],
        depth: usize,
    ) -> ControlFlow<()> {
        for index in 0..old.len().max(new.len()) {
            // A removal moves the later items forward, so all removals are at the end of the new list.
            let position = index.min(new.len()).to_string();
            self.compare_child(&position, old.get(index).copied(), new.get(index).copied(), depth)?;
        }
        ControlFlow::Continue(())
    }

    /// Compares a field or an item, which one of the versions may lack.
    fn compare_child(
        &mut self,
        key: &str,
        old: Option<&RawValue>,
        new: Option<&RawValue>,
        depth: usize,
    ) -> ControlFlow<()> {
        let parent_len = self.path.len();
        self.path.push('/');
        for character in key.chars() {
            match character {
                '~' => self.path.push_str("~0"),
                '/' => self.path.push_str("~1"),
                other => self.path.push(other),
            }
        }

        match (old, new) {
            (Some(old), Some(new)) => self.compare(old, new, depth + 1)?,
            (None, Some(_)) => self.write("add", new)?,
            (_, None) => self.write("remove", None)?,
        }

        self.path.truncate(parent_len);
        ControlFlow::Continue(())
    }

    fn write(&mut self, op: &'static str, value: Option<&RawValue>) -> ControlFlow<()> {
        let separator = if self.text.is_empty() { b'[' } else { b',' };
        self.text.push(separator);
        let operation = PatchOperation { op, path: &self.path, value };
        let written = serde_json::to_writer(&mut self.text, &operation);

        let closed_len = self.text.len() + 1;
        if written.is_ok() && closed_len < self.len_max {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }
}

/// Parses the first level of two values, if both begin with this bracket.
fn parse_both<'a, T: Deserialize<'a>>(
    bracket: char,
    old: &'a RawValue,
    new: &'a RawValue,
) -> Option<(T, T)> {
    if !old.get().starts_with(bracket) || !new.get().starts_with(bracket) {
        return None;
    }
    let old = serde_json::from_str(old.get()).ok()?;
    let new = serde_json::from_str(new.get()).ok()?;
    Some((old, new))
}
