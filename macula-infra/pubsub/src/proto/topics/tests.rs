//! Recipients of open topics, and the lookups of their prefixes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Keypair, NodeId};

use super::{FOUND_TTL, Interested, SPLIT_AT, TopicId, TopicTable};

const ID: TopicId = TopicId(1);

fn node(number: u8) -> NodeId {
    Keypair::from_seed([number; 32]).node_id()
}

fn texts(keys: &[Arc<str>]) -> Vec<&str> {
    keys.iter().map(|key| &**key).collect()
}

/// Returns a table with topic `a`. The empty prefix has no nodes, and the lookup of `a` is pending.
fn seeking() -> (TopicTable, Instant) {
    let (mut table, now) = (TopicTable::default(), TokioClock.now());
    assert!(table.open(ID, "a".parse().unwrap()));
    assert_eq!(texts(&table.search(ID, now)), ["", "a"]);
    table.on_found(now, "", Some(0));
    (table, now)
}

#[test]
fn topic_table_reserves_id_and_name_until_topic_is_closed() {
    let (mut table, _) = seeking();
    assert!(!table.open(ID, "b".parse().unwrap()));
    assert!(!table.open(TopicId(2), "a".parse().unwrap()));
    assert_eq!((table.id_of(&"a".parse().unwrap()), table.has_prefix("a")), (Some(ID), true));
    table.close(ID);
    assert_eq!((table.id_of(&"a".parse().unwrap()), table.has_prefix("a")), (None, false));
}

#[test]
fn recipients_separate_plain_subscribers_groups_and_vacant_groups() {
    let ((mut table, _), pattern) = (seeking(), "a".parse().unwrap());
    for (number, group) in [(1, None), (2, Some("staffed".into()))] {
        table.interests.insert(&pattern, Interested { node: node(number), group, is_open: true });
    }
    for group in ["staffed", "empty"] {
        table.vacancies.insert(&pattern, group.into());
    }
    table.update_recipients(ID, node(0), <_>::default());
    let recipients = &table.get(ID).unwrap().recipients;
    assert_eq!((recipients.len(), texts(&recipients.vacant)), (2, vec!["empty"]));
    assert!(recipients.has_plain(node(1)) && !recipients.has_plain(node(2)));
}

#[test]
fn topic_table_collects_nodes_of_all_prefixes_and_returns_new_ones() {
    let (mut table, _) = seeking();
    assert_eq!(table.add_nodes("", [node(1)]), (vec![node(1)], vec![ID]));
    assert_eq!(table.add_nodes("", [node(1), node(2)]), (vec![node(2)], vec![ID]));
    assert_eq!(table.add_nodes("a", [node(3)]), (vec![node(3)], vec![ID]));
    assert_eq!(table.add_nodes("b", [node(4)]), (vec![], vec![]));
    assert_eq!(table.nodes_of(ID), BTreeSet::from([1, 2, 3].map(node)));
}

#[test]
fn lookup_is_repeated_sooner_after_empty_result_and_never_while_pending() {
    let (mut table, now) = seeking();
    table.add_nodes("a", [node(1)]);
    table.on_found(now, "a", Some(1));
    for (at_ms, sought) in [(999, vec![]), (1_000, vec![""]), (14_999, vec![]), (15_000, vec!["a"])]
    {
        assert_eq!(texts(&table.search(ID, now + Duration::from_millis(at_ms))), sought);
    }
}

#[test]
fn crowded_prefix_is_answered_once_lookups_of_both_halves_succeed() {
    for last in [Some(0), None] {
        let (mut table, now) = seeking();
        assert_eq!(texts(&table.on_found(now, "a", Some(SPLIT_AT))), ["a~0", "a~1"]);
        assert!(table.on_found(now, "a~0", Some(SPLIT_AT - 1)).is_empty());
        assert!(!table.is_answered(ID));
        table.on_found(now, "a~1", last);
        assert_eq!(table.is_answered(ID), last.is_some());
    }
}

#[test]
fn lookup_result_is_outdated_at_end_of_its_validity() {
    let (mut table, now) = seeking();
    table.on_found(now, "a", Some(0));
    for (age, is_answered) in [(FOUND_TTL - Duration::from_millis(1), true), (FOUND_TTL, false)] {
        table.outdate(ID, now + age);
        assert_eq!(table.is_answered(ID), is_answered);
    }
}
