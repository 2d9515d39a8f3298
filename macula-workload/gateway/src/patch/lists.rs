//! Alignment of two versions of a list: which items have stayed, moved or changed, and which are new.
//!
//! Items are equal if their texts are. The items that stay are a longest common subsequence, by the greedy algorithm of Myers.
//! Users choose the content of lists, so the search has a budget of steps. Without a result, items are compared by position.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;

use serde_json::value::RawValue;

/// Maximum number of additions and removals that the search considers. Its memory grows with the square of this number.
const EDITS_MAX: usize = 512;

/// Origin of an item of the new list, by its index in the old one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ItemSource {
    Kept(usize),
    Moved(usize),
    /// The item takes the position of another one, of which it may be a new version.
    Changed(usize),
    Added,
}

/// Removal of an item, and its insertion into the rest of the list.
#[derive(Debug, Clone, Copy)]
pub(super) struct ItemMove {
    pub(super) from: usize,
    pub(super) to: usize,
}

/// Items that are not moved have the same order in both lists.
#[derive(Debug)]
pub(super) struct ListAlignment {
    /// Source of each new item.
    sources: Vec<ItemSource>,
    /// For each old item, true if it is such a source.
    is_used: Vec<bool>,
}

/// Item that both lists have. Equal items have the same token.
#[derive(Debug, Clone, Copy)]
struct SharedItem {
    index: usize,
    token: usize,
}

/// Indices of an item in both lists.
#[derive(Debug, Clone, Copy)]
struct ItemPair {
    old: usize,
    new: usize,
}

impl ItemSource {
    const fn old_index(self) -> Option<usize> {
        match self {
            Self::Kept(index) | Self::Moved(index) | Self::Changed(index) => Some(index),
            Self::Added => None,
        }
    }
}

impl ListAlignment {
    pub(super) fn new(
        old: &[&RawValue],
        new: &[&RawValue],
        finds_moves: bool,
        steps_left: &mut usize,
    ) -> Self {
        let mut alignment =
            Self { sources: vec![ItemSource::Added; new.len()], is_used: vec![false; old.len()] };

        // Most changes leave both ends of a list alone, and those need no search.
        let head = equal_count(old.iter(), new.iter());
        let tail = equal_count(old.iter().skip(head).rev(), new.iter().skip(head).rev());
        for index in 0..head {
            alignment.set(index, ItemSource::Kept(index));
        }
        for from_end in 1..=tail {
            alignment.set(new.len() - from_end, ItemSource::Kept(old.len() - from_end));
        }

        // An item that only one list has cannot stay. Without those, the search has nothing to do unless items repeat or move.
        let mut tokens = HashMap::new();
        let mut old_items = tokenize(old, head..old.len() - tail, &mut tokens);
        let mut new_items = tokenize(new, head..new.len() - tail, &mut tokens);
        retain_shared(&mut old_items, &new_items);
        retain_shared(&mut new_items, &old_items);

        if let Some(pairs) = common_subsequence(&old_items, &new_items, steps_left) {
            for pair in pairs {
                alignment.set(pair.new, ItemSource::Kept(pair.old));
            }
            if finds_moves {
                alignment.find_moves(&old_items, &new_items, steps_left);
            }
        }

        alignment.pair_changed(old, new);
        alignment
    }

    pub(super) fn sources(&self) -> &[ItemSource] {
        &self.sources
    }

    /// Returns the indices of the old items that are gone, in ascending order.
    pub(super) fn removed(&self) -> Vec<usize> {
        self.unused(0..self.is_used.len())
    }

    /// Returns the moves that bring the remaining old items into their new order.
    pub(super) fn moves(&self) -> Vec<ItemMove> {
        let mut items: Vec<_> = (0..self.is_used.len()).filter(|at| self.uses(*at)).collect();
        let position = |items: &[usize], item| items.iter().position(|other| *other == item);

        // Each moved item goes behind its predecessor, which has stayed or has already moved.
        let mut moves = Vec::new();
        let mut predecessor = None;
        for source in &self.sources {
            if let ItemSource::Moved(item) = *source
                && let Some(from) = position(&items, item)
            {
                items.remove(from);
                let to = predecessor.and_then(|it| position(&items, it)).map_or(0, |at| at + 1);
                items.insert(to, item);
                moves.push(ItemMove { from, to });
            }
            predecessor = source.old_index().or(predecessor);
        }
        moves
    }

    fn set(&mut self, new_index: usize, source: ItemSource) {
        if let Some(slot) = self.sources.get_mut(new_index) {
            *slot = source;
        }
        if let Some(is_used) = source.old_index().and_then(|index| self.is_used.get_mut(index)) {
            *is_used = true;
        }
    }

    fn uses(&self, old_index: usize) -> bool {
        self.is_used.get(old_index) == Some(&true)
    }

    fn unused(&self, old_indices: Range<usize>) -> Vec<usize> {
        old_indices.filter(|index| !self.uses(*index)).collect()
    }

    fn is_added(&self, new_index: usize) -> bool {
        self.sources.get(new_index) == Some(&ItemSource::Added)
    }

    /// Finds the items that have left one position and have appeared at another.
    fn find_moves(&mut self, old: &[SharedItem], new: &[SharedItem], steps_left: &mut usize) {
        let mut left = HashMap::<usize, VecDeque<usize>>::new();
        for item in old.iter().filter(|item| !self.uses(item.index)) {
            left.entry(item.token).or_default().push_back(item.index);
        }

        for item in new {
            if self.is_added(item.index)
                && let Some(from) = left.get_mut(&item.token).and_then(VecDeque::pop_front)
            {
                // A move shifts the list, here and in each client.
                let Some(steps) = steps_left.checked_sub(self.is_used.len()) else { return };
                *steps_left = steps;
                self.set(item.index, ItemSource::Moved(from));
            }
        }
    }

    /// Pairs the removed and the added items in each gap between two items that have stayed.
    fn pair_changed(&mut self, old: &[&RawValue], new: &[&RawValue]) {
        let mut gap = ItemPair { old: 0, new: 0 };
        for new_end in 0..=new.len() {
            let old_end = match self.sources.get(new_end) {
                Some(ItemSource::Kept(index)) => *index,
                Some(_) => continue,
                None => old.len(),
            };
            let mut removed = self.unused(gap.old..old_end);
            let mut added = Vec::from_iter((gap.new..new_end).filter(|at| self.is_added(*at)));
            gap = ItemPair { old: old_end + 1, new: new_end + 1 };

            // An item may have changed while another one was added before it. Then the ends of the gap are more alike.
            let likeness = |from: Option<&usize>, to: Option<&usize>| {
                Some(equal_count_of_bytes(old.get(*from?)?, new.get(*to?)?))
            };
            if likeness(removed.last(), added.last()) > likeness(removed.first(), added.first()) {
                removed.reverse();
                added.reverse();
            }

            for (from, to) in removed.into_iter().zip(added) {
                self.set(to, ItemSource::Changed(from));
            }
        }
    }
}

/// Returns the number of equal items with which two sequences begin.
fn equal_count<'a>(
    one: impl Iterator<Item = &'a &'a RawValue>,
    other: impl Iterator<Item = &'a &'a RawValue>,
) -> usize {
    one.zip(other).take_while(|(one, other)| one.get() == other.get()).count()
}

/// Returns the number of equal bytes with which two items begin. Most items begin with their id.
fn equal_count_of_bytes(one: &RawValue, other: &RawValue) -> usize {
    one.get().bytes().zip(other.get().bytes()).take_while(|(one, other)| one == other).count()
}

fn tokenize<'a>(
    list: &[&'a RawValue],
    indices: Range<usize>,
    tokens: &mut HashMap<&'a str, usize>,
) -> Vec<SharedItem> {
    let mut items = Vec::new();
    for (index, item) in list.iter().enumerate().take(indices.end).skip(indices.start) {
        let next_token = tokens.len();
        items.push(SharedItem { index, token: *tokens.entry(item.get()).or_insert(next_token) });
    }
    items
}

fn retain_shared(items: &mut Vec<SharedItem>, others: &[SharedItem]) {
    let tokens: HashSet<_> = others.iter().map(|item| item.token).collect();
    items.retain(|item| tokens.contains(&item.token));
}

/// Returns a longest common subsequence, in any order; `None` if the lists differ too much for the budget.
///
/// A path edits the old list from its front. Round `n` has the paths with `n` edits, by their number of removals. Of the paths with
/// equal numbers, only the one counts that has passed the most old items, and a round stores that count.
fn common_subsequence(
    old: &[SharedItem],
    new: &[SharedItem],
    steps_left: &mut usize,
) -> Option<Vec<ItemPair>> {
    let mut rounds: Vec<Vec<usize>> = Vec::new();
    for edits in 0..=EDITS_MAX {
        let mut round = Vec::with_capacity(edits + 1);
        for removals in 0..=edits {
            let start = PathEnd::after_edit(rounds.last(), edits, removals);
            let old_rest = old.get(start.old..).unwrap_or_default();
            let new_rest = new.get(start.new..).unwrap_or_default();
            let equal = old_rest.iter().zip(new_rest).take_while(|(a, b)| a.token == b.token);
            let run = equal.count();
            *steps_left = steps_left.saturating_sub(1 + run);
            round.push(start.old + run);

            if run == old_rest.len() && run == new_rest.len() {
                rounds.push(round);
                return trace_back(&rounds, removals, old, new);
            }
            if *steps_left == 0 {
                return None;
            }
        }
        rounds.push(round);
    }
    None
}

/// Returns the equal items along the path of the last round that has this number of removals.
fn trace_back(
    rounds: &[Vec<usize>],
    mut removals: usize,
    old: &[SharedItem],
    new: &[SharedItem],
) -> Option<Vec<ItemPair>> {
    let mut pairs = Vec::new();
    for (edits, round) in rounds.iter().enumerate().rev() {
        let earlier = edits.checked_sub(1).and_then(|before| rounds.get(before));
        let start = PathEnd::after_edit(earlier, edits, removals);
        for offset in 0..round.get(removals)? - start.old {
            let old = old.get(start.old + offset)?.index;
            pairs.push(ItemPair { old, new: new.get(start.new + offset)?.index });
        }
        removals -= usize::from(start.is_removal);
    }
    Some(pairs)
}

/// Numbers of the old and of the new items that a path has passed.
struct PathEnd {
    old: usize,
    new: usize,
    /// True if the last edit of the path is a removal.
    is_removal: bool,
}

impl PathEnd {
    /// Returns the better one of the two paths of the earlier round that one more edit brings to these numbers.
    fn after_edit(earlier: Option<&Vec<usize>>, edits: usize, removals: usize) -> Self {
        let by_addition = earlier.and_then(|round| round.get(removals)).copied();
        let by_removal = earlier.and_then(|round| Some(round.get(removals.checked_sub(1)?)? + 1));
        let old = by_addition.max(by_removal).unwrap_or(0);

        let kept = old - removals;
        let additions = edits - removals;
        Self { old, new: kept + additions, is_removal: by_removal > by_addition }
    }
}
