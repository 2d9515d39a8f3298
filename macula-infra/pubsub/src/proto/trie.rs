//! Trie of patterns with values, which finds the patterns that match a topic without checking the
//! others.
//!
//! Each segment of a pattern is one level. A lookup follows the topic segment by segment, through
//! all nodes whose patterns match so far. So its cost depends on the number of patterns that match
//! a part of the topic, and not on the total.

use std::collections::{BTreeSet, HashMap};

use macula_core::topic::{Pattern, Segment, Topic};

/// Index of the root node, which is the empty pattern.
const ROOT: usize = 0;

/// Patterns with their values. A pattern can have several, each once.
#[derive(Debug, Clone)]
pub(crate) struct Trie<T> {
    nodes: Vec<PatternTrieNode<T>>,
    /// Indices of unused nodes.
    free: Vec<usize>,
}

#[derive(Debug, Clone)]
struct PatternTrieNode<T> {
    /// Accessed by key only, never iterated.
    exact: HashMap<Box<str>, usize>,
    any: Option<usize>,
    /// Values of the pattern that ends here.
    values: BTreeSet<T>,
    /// Values of the pattern that ends with `**` here.
    rest: BTreeSet<T>,
}

impl<T> Default for PatternTrieNode<T> {
    fn default() -> Self {
        Self { exact: HashMap::new(), any: None, values: BTreeSet::new(), rest: BTreeSet::new() }
    }
}

impl<T> PatternTrieNode<T> {
    fn is_empty(&self) -> bool {
        let Self { exact, any, values, rest } = self;
        exact.is_empty() && any.is_none() && values.is_empty() && rest.is_empty()
    }
}

impl<T> Default for Trie<T> {
    fn default() -> Self {
        Self { nodes: vec![PatternTrieNode::default()], free: Vec::new() }
    }
}

impl<T: Ord + Clone> Trie<T> {
    /// Returns the number of values.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.nodes.iter().map(|node| node.values.len() + node.rest.len()).sum()
    }

    /// Adds a value to a pattern. Returns `true` if it is new.
    pub(crate) fn insert(&mut self, pattern: &Pattern, value: T) -> bool {
        let mut at = ROOT;
        let mut is_rest = false;
        for segment in pattern.segments() {
            match segment {
                Segment::Rest => is_rest = true,
                Segment::Any | Segment::Exact(_) => at = self.child_or_insert(at, segment),
            }
        }

        let Some(node) = self.nodes.get_mut(at) else { return false };
        let values = if is_rest { &mut node.rest } else { &mut node.values };
        values.insert(value)
    }

    /// Removes a value from a pattern. Returns `true` if it existed.
    pub(crate) fn remove(&mut self, pattern: &Pattern, value: &T) -> bool {
        let mut at = ROOT;
        let mut is_rest = false;
        let mut path = Vec::new();
        for segment in pattern.segments() {
            if segment == Segment::Rest {
                is_rest = true;
                continue;
            }
            path.push((at, segment));
            let Some(next) = self.child(at, segment) else { return false };
            at = next;
        }

        let Some(node) = self.nodes.get_mut(at) else { return false };
        let values = if is_rest { &mut node.rest } else { &mut node.values };
        let existed = values.remove(value);

        // Nodes that have become empty are freed, from the end of the pattern towards the root.
        while let Some((parent, segment)) = path.pop() {
            if self.nodes.get(at).is_none_or(|node| !node.is_empty()) {
                break;
            }
            if let Some(node) = self.nodes.get_mut(parent) {
                match segment {
                    Segment::Exact(text) => drop(node.exact.remove(text)),
                    Segment::Any | Segment::Rest => node.any = None,
                }
            }
            self.free.push(at);
            at = parent;
        }
        existed
    }

    /// Calls `found` with the values of all patterns that match a topic. A value that several of
    /// them have is found several times.
    pub(crate) fn matches<'a>(&'a self, topic: &Topic, mut found: impl FnMut(&'a T)) {
        let mut current = vec![ROOT];
        let mut next = Vec::new();
        for segment in topic.segments() {
            for node in current.drain(..).filter_map(|at| self.nodes.get(at)) {
                node.rest.iter().for_each(&mut found);
                next.extend(node.exact.get(segment).copied());
                next.extend(node.any);
            }
            std::mem::swap(&mut current, &mut next);
        }

        for node in current.into_iter().filter_map(|at| self.nodes.get(at)) {
            node.rest.iter().chain(&node.values).for_each(&mut found);
        }
    }

    fn child(&self, at: usize, segment: Segment<'_>) -> Option<usize> {
        let node = self.nodes.get(at)?;
        match segment {
            Segment::Exact(text) => node.exact.get(text).copied(),
            Segment::Any | Segment::Rest => node.any,
        }
    }

    fn child_or_insert(&mut self, at: usize, segment: Segment<'_>) -> usize {
        if let Some(next) = self.child(at, segment) {
            return next;
        }

        let next = self.free.pop().unwrap_or_else(|| {
            self.nodes.push(PatternTrieNode::default());
            self.nodes.len() - 1
        });
        if let Some(node) = self.nodes.get_mut(at) {
            match segment {
                Segment::Exact(text) => drop(node.exact.insert(text.into(), next)),
                Segment::Any | Segment::Rest => node.any = Some(next),
            }
        }
        next
    }
}

#[cfg(test)]
mod tests;
