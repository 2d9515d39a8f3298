//! Patches between two versions of a view: RFC 6902, and two further operations for texts.
//!
//! Each operation repeats its whole path, so a long key above a long list gives a patch of their product. The comparison of a value
//! therefore stops as soon as its operations are longer than its replacement. It works on the texts of the values, and parses only
//! the parts that differ.

mod lists;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use self::lists::{ItemSource, ListAlignment};
use crate::json::JsonText;
use crate::wire::ProtocolRevision;

/// Level below which a changed value is replaced as a whole. Each level reads the text of its value again.
const DEPTH_MAX: usize = 32;

/// Steps that the alignments of all lists may take together, for each byte of the two versions.
const STEPS_PER_BYTE: usize = 4;

/// Length of a replacement without its path and its value, in bytes.
const REPLACEMENT_LEN: usize = r#",{"op":"replace","path":"","value":}"#.len();

/// Difference between two versions of a view.
#[derive(Debug)]
pub(crate) enum ViewChange {
    /// The values are equal, although their keys may have another order.
    None,
    /// Operations that are shorter than the new value.
    Patch(JsonText),
    /// The new value is the shortest description of the change.
    Whole,
}

/// Returns the change, in the operations that the clients of a revision know.
pub(crate) fn diff(old: &str, new: &str, revision: ProtocolRevision) -> ViewChange {
    if old == new {
        return ViewChange::None;
    }

    let mut writer = PatchWriter {
        revision,
        path: String::new(),
        text: Vec::new(),
        // The closing bracket takes one byte.
        len_max: new.len().saturating_sub(1),
        steps_left: STEPS_PER_BYTE * (old.len() + new.len()),
    };
    if writer.compare_parts(old, new, 0).is_break() {
        return ViewChange::Whole;
    }
    if writer.text.is_empty() {
        return ViewChange::None;
    }

    writer.text.push(b']');
    String::from_utf8(writer.text)
        .map_or(ViewChange::Whole, |it| ViewChange::Patch(JsonText::new(it)))
}

/// Returns one patch with the effect of several.
pub(crate) fn concat<'a>(patches: impl Iterator<Item = &'a JsonText>) -> Option<JsonText> {
    let operations = patches.map(|patch| patch.get().strip_prefix('[')?.strip_suffix(']'));
    let operations: Vec<_> = operations.collect::<Option<_>>()?;
    Some(JsonText::new(format!("[{}]", operations.join(","))))
}

/// Operation without its path. Positions and lengths in texts count code points.
#[derive(Serialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum PatchOperation<'a> {
    Add { value: &'a RawValue },
    Remove,
    Replace { value: &'a RawValue },
    Move { from: String },
    Append { value: &'a str },
    Splice { at: usize, remove: usize, value: &'a str },
}

#[derive(Serialize)]
struct OperationAtPath<'a> {
    #[serde(flatten)]
    operation: PatchOperation<'a>,
    path: &'a str,
}

type RawFields<'a> = BTreeMap<String, &'a RawValue>;

/// Writer whose methods break when the patch is too long.
struct PatchWriter {
    revision: ProtocolRevision,
    /// Pointer (RFC 6901) to the values that are being compared.
    path: String,
    /// List of the operations so far, without its closing bracket.
    text: Vec<u8>,
    /// Length from which that list is too long.
    len_max: usize,
    steps_left: usize,
}

impl PatchWriter {
    /// Writes the changes of the parts of a value, or its replacement if that is shorter.
    fn compare(&mut self, old: &RawValue, new: &RawValue, depth: usize) -> ControlFlow<()> {
        if old.get() == new.get() {
            return ControlFlow::Continue(());
        }

        let start = self.text.len();
        let outer_len_max = self.len_max;
        let len_if_replaced = start + REPLACEMENT_LEN + self.path.len() + new.get().len();
        self.len_max = outer_len_max.min(len_if_replaced);
        let parts = self.compare_parts(old.get(), new.get(), depth);
        self.len_max = outer_len_max;
        if parts.is_continue() {
            return parts;
        }

        self.text.truncate(start);
        self.write(PatchOperation::Replace { value: new })
    }

    /// Also breaks for values without comparable parts.
    fn compare_parts(&mut self, old: &str, new: &str, depth: usize) -> ControlFlow<()> {
        if depth >= DEPTH_MAX {
            return ControlFlow::Break(());
        }

        if let Some((old, new)) = parse_both::<RawFields<'_>>('{', old, new) {
            return self.compare_objects(old, new, depth);
        }
        if let Some((old, new)) = parse_both::<Vec<&RawValue>>('[', old, new) {
            return self.compare_lists(&old, &new, depth);
        }
        if self.revision >= ProtocolRevision::Second
            && let Some((old, new)) = parse_both::<String>('"', old, new)
        {
            return self.compare_texts(&old, &new);
        }
        ControlFlow::Break(())
    }

    fn compare_objects(
        &mut self,
        mut old: RawFields<'_>,
        new: RawFields<'_>,
        depth: usize,
    ) -> ControlFlow<()> {
        for (key, value) in new {
            self.at_key(&key, |writer| match old.remove(&key) {
                Some(old) => writer.compare(old, value, depth + 1),
                None => writer.write(PatchOperation::Add { value }),
            })?;
        }
        for key in old.keys() {
            self.at_key(key, |writer| writer.write(PatchOperation::Remove))?;
        }
        ControlFlow::Continue(())
    }

    fn compare_lists(
        &mut self,
        old: &[&RawValue],
        new: &[&RawValue],
        depth: usize,
    ) -> ControlFlow<()> {
        let finds_moves = self.revision >= ProtocolRevision::Second;
        let alignment = ListAlignment::new(old, new, finds_moves, &mut self.steps_left);

        // A removal shifts the later items, so the last one goes first.
        for index in alignment.removed().into_iter().rev() {
            self.at_key(&index.to_string(), |writer| writer.write(PatchOperation::Remove))?;
        }
        for step in alignment.moves() {
            let from = format!("{}/{}", self.path, step.from);
            self.at_key(&step.to.to_string(), |writer| {
                writer.write(PatchOperation::Move { from })
            })?;
        }

        // The remaining items are in their final order. So each index is final once the additions before it are made.
        for (index, (source, &value)) in alignment.sources().iter().zip(new).enumerate() {
            let earlier = match *source {
                ItemSource::Kept(_) | ItemSource::Moved(_) => continue,
                ItemSource::Changed(position) => old.get(position),
                ItemSource::Added => None,
            };
            self.at_key(&index.to_string(), |writer| match earlier {
                Some(old) => writer.compare(old, value, depth + 1),
                None => writer.write(PatchOperation::Add { value }),
            })?;
        }
        ControlFlow::Continue(())
    }

    /// Writes the part between the common beginning and the common end of two texts.
    fn compare_texts(&mut self, old: &str, new: &str) -> ControlFlow<()> {
        if let Some(value) = new.strip_prefix(old) {
            return self.write(PatchOperation::Append { value });
        }

        let head_len = common_len(old.chars(), new.chars());
        let (head, old) = old.split_at(head_len);
        let (_, new) = new.split_at(head_len);

        let tail_len = common_len(old.chars().rev(), new.chars().rev());
        let (removed, _) = old.split_at(old.len() - tail_len);
        let (value, _) = new.split_at(new.len() - tail_len);

        let at = head.chars().count();
        self.write(PatchOperation::Splice { at, remove: removed.chars().count(), value })
    }

    /// Runs a step with the path of a field or an item.
    fn at_key(
        &mut self,
        key: &str,
        step: impl FnOnce(&mut Self) -> ControlFlow<()>,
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

        let flow = step(self);
        self.path.truncate(parent_len);
        flow
    }

    fn write(&mut self, operation: PatchOperation<'_>) -> ControlFlow<()> {
        let separator = if self.text.is_empty() { b'[' } else { b',' };
        self.text.push(separator);
        let operation = OperationAtPath { operation, path: &self.path };
        let written = serde_json::to_writer(&mut self.text, &operation);

        if written.is_ok() && self.text.len() < self.len_max {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }
}

/// Returns the length in bytes of the characters with which both sequences begin.
fn common_len(one: impl Iterator<Item = char>, other: impl Iterator<Item = char>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).map(|(one, _)| one.len_utf8()).sum()
}

/// Parses the first level of two values, if both begin with this character.
fn parse_both<'a, T: Deserialize<'a>>(first: char, old: &'a str, new: &'a str) -> Option<(T, T)> {
    if !old.starts_with(first) || !new.starts_with(first) {
        return None;
    }
    let old = serde_json::from_str(old).ok()?;
    let new = serde_json::from_str(new).ok()?;
    Some((old, new))
}
