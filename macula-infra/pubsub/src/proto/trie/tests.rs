//! Tests of the trie against a check of each single pattern.

use std::collections::BTreeSet;

use macula_core::topic::{Pattern, Topic};
use proptest::collection::vec;
use proptest::prelude::*;

use super::Trie;

fn found(trie: &Trie<usize>, topic: &Topic) -> Vec<usize> {
    let mut found = Vec::new();
    trie.matches(topic, |value| found.push(*value));
    found.sort_unstable();
    found
}

fn pattern() -> impl Strategy<Value = Pattern> {
    let text = "(a|b|c|\\*)(\\.(a|b|c|\\*)){0,3}(\\.\\*\\*)?|\\*\\*";
    text.prop_map(|text: String| text.parse().unwrap())
}

proptest! {
    #[test]
    fn trie_finds_exactly_the_matching_patterns(
        steps in vec((any::<bool>(), pattern(), 0_usize..4), 0..40),
        topics in vec("(a|b|c)(\\.(a|b|c)){0,4}", 1..10),
    ) {
        let (mut trie, mut model) = (Trie::default(), BTreeSet::new());
        for (insert, pattern, value) in steps {
            if insert {
                let is_new = trie.insert(&pattern, value);
                prop_assert_eq!(is_new, model.insert((pattern, value)));
            } else {
                let was_there = trie.remove(&pattern, &value);
                prop_assert_eq!(was_there, model.remove(&(pattern, value)));
            }
            prop_assert_eq!(trie.len(), model.len());
        }
        for topic in topics {
            let topic: Topic = topic.parse().unwrap();
            let matching = model.iter().filter(|(pattern, _)| pattern.matches(&topic));
            let mut expected: Vec<usize> = matching.map(|(_, value)| *value).collect();
            expected.sort_unstable();
            prop_assert_eq!(found(&trie, &topic), expected);
        }
        for (pattern, value) in &model {
            prop_assert!(trie.remove(pattern, value));
        }
        prop_assert_eq!(trie.free.len() + 1, trie.nodes.len(), "nodes are left over");
    }
}

#[test]
fn trie_lookup_visits_only_nodes_that_match_a_part_of_the_topic() {
    let mut trie = Trie::default();
    trie.insert(&"game.*.chat".parse().unwrap(), 0);
    for other in 0..100_000 {
        let text = match other % 3 {
            0 => format!("game.room{other}.score"),
            1 => format!("sensor{other}.*.temp"),
            _ => format!("game.other{other}.**"),
        };
        trie.insert(&text.parse().unwrap(), other);
    }
    // A lookup reports `rest` for each node that it visits.
    for (index, node) in trie.nodes.iter_mut().enumerate() {
        (node.values, node.rest) = (BTreeSet::new(), BTreeSet::from([index]));
    }
    // The root, `game`, `game.*` and `game.*.chat`, and for the second topic also `game.room6`.
    assert_eq!(found(&trie, &"game.room7.chat".parse().unwrap()).len(), 4);
    assert_eq!(found(&trie, &"game.room6.chat".parse().unwrap()).len(), 5);
}

#[test]
fn trie_reuses_nodes_of_removed_patterns() {
    let mut trie = Trie::default();
    for text in ["a.b", "c.*", "d.e.**"] {
        let pattern: Pattern = text.parse().unwrap();
        assert!(trie.insert(&pattern, 1_usize) && trie.remove(&pattern, &1));
    }
    assert_eq!(trie.nodes.len(), 3);
}
