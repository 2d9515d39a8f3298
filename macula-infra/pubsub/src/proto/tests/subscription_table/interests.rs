//! Interests that publishers get for the local subscriptions.

use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock};

use super::super::entries::plain;
use super::super::scripted::interest;
use super::super::world::ms;
use super::{ONE, SubscriptionTable, TWO, capacity, publishers, spec, with_free};
use crate::proto::ids::SubId;
use crate::proto::message::InterestEntry;
use crate::proto::message::InterestState::{Gone, Open, Paused};
use crate::proto::subscribers::{COVER_AT, SubscriptionSpec};

#[test]
fn interest_lasts_from_first_to_last_subscription() {
    let mut table = SubscriptionTable::new(vec![spec("a.*", None); 3]);
    let prefixes = [Arc::<str>::from("a")];
    assert_eq!((table.subs.len(), table.changes()), (3, vec![Open]));
    assert_eq!(table.subs.take_new_prefixes(), prefixes);
    for (id, changes) in [(1, vec![]), (2, vec![]), (3, vec![Gone])] {
        assert_eq!(table.subs.prefixes(9), prefixes);
        table.subs.remove(SubId(id));
        assert_eq!(table.changes(), changes);
    }
    assert!(table.subs.prefixes(9).is_empty());
}

#[test]
fn interest_of_group_is_sent_for_each_change_of_members() {
    let mut table = SubscriptionTable::new(vec![spec("feed", Some("g")); 2]);
    assert_eq!((table.recipients().members("g"), table.changes()), (2, vec![Open, Open]));
    for (id, state, has_members) in [(ONE, Open, true), (TWO, Gone, false)] {
        table.subs.remove(id);
        assert_eq!((table.changes(), table.subs.has_members()), (vec![state], has_members));
    }
}

#[test]
fn interest_is_paused_only_while_all_subscriptions_are_short() {
    let (mut table, topic) =
        (SubscriptionTable::new(vec![with_free(3, None)]), "feed".parse().unwrap());
    assert_eq!((table.changes(), table.subs.keeps_up(&table.recipients())), (vec![Paused], false));
    table.subs.add(TWO, with_free(4, None));
    assert_eq!((table.changes(), table.subs.keeps_up(&table.recipients())), (vec![Open], true));
    assert!(table.subs.is_behind(&topic));
    table.subs.remove(ONE);
    assert_eq!((table.changes(), table.subs.is_behind(&topic)), (vec![], false));
    table.deliver_run(&plain(1, 2, 0));
    assert_eq!(table.changes(), [Paused]);
}

#[test]
fn interest_pauses_below_half_of_capacity_and_resumes_at_three_quarters() {
    for limit in [capacity(8, 800), capacity(800, 8)] {
        let sub = SubscriptionSpec { capacity: limit, free: limit, ..spec("feed", None) };
        let mut table = SubscriptionTable::new(vec![sub]);
        table.deliver_run(&plain(1, 4, 1));
        assert_eq!(table.changes(), [Open]);
        table.deliver(plain(5, 1, 1));
        assert_eq!(table.changes(), [Paused]);
        table.subs.on_consumed(ONE, capacity(2, 2));
        assert_eq!(table.changes(), []);
        table.subs.on_consumed(ONE, capacity(1, 1));
        assert_eq!(table.changes(), [Open]);
        table.deliver_run(&plain(6, 3, 1));
        assert_eq!(table.changes(), [Paused]);
    }
}

#[test]
fn drain_pauses_only_groups_and_hides_their_members() {
    let (start, member) = (TokioClock.now(), spec("feed", Some("g")));
    let oldest = SubscriptionSpec { since: Some(start), ..spec("feed", None) };
    let mut table = SubscriptionTable::new(vec![oldest, member.clone(), member]);
    table.changes();
    for (is_draining, state, members) in [(true, Paused, 0), (false, Open, 2)] {
        table.subs.set_draining(is_draining);
        assert_eq!((table.subs.is_draining(), table.changes()), (is_draining, vec![state]));
        let sent = table.subs.interests_in("feed").map(|(key, state)| {
            let mut entry = InterestEntry::new(key.clone(), state);
            table.subs.describe(start + ms(70), &mut entry);
            (entry.state, entry.members, entry.age_ms)
        });
        assert_eq!(
            sent.collect::<Vec<_>>(),
            [(Open, None, Some(70)), (state, Some(members), None)]
        );
    }
}

#[test]
fn new_patterns_of_crowded_prefix_are_covered_until_publisher_refuses_cover() {
    let specs = (0..COVER_AT).map(|number| spec(&format!("a.*.{number}"), None));
    let (mut table, cover) = (SubscriptionTable::new(specs.collect()), interest("a.**", None));
    assert_eq!(table.changes().len(), COVER_AT);
    let subs = &mut table.subs;
    subs.add(SubId(2_000), spec("a.*.7", None));
    assert_eq!(subs.poll_change(), None);
    subs.add(SubId(2_001), spec("a.*.job", Some("g")));
    assert_eq!(subs.poll_change(), Some((interest("a.*.job", Some("g")), Open)));
    subs.add(SubId(2_002), spec("a.*.new", None));
    assert_eq!(subs.poll_change(), Some((cover.clone(), Open)));
    subs.on_refused(table.origin.publisher, &cover.pattern);
    assert_eq!(subs.poll_change(), Some((interest("a.*.new", None), Open)));
    assert_eq!((subs.poll_change(), subs.poll_output()), (Some((cover, Gone)), None));
    subs.add(SubId(2_003), spec("a.*.later", None));
    assert_eq!(subs.poll_change(), Some((interest("a.*.later", None), Open)));
}

#[test]
fn subscription_is_notified_of_limited_refusals() {
    let (free, pattern) = (capacity(99, 99), interest("feed", None).pattern);
    let mut table = SubscriptionTable::new(vec![SubscriptionSpec {
        capacity: free,
        free,
        ..spec("feed", None)
    }]);
    publishers(65).into_iter().for_each(|publisher| table.subs.on_refused(publisher, &pattern));
    assert_eq!(table.runs(ONE).len(), 64);
}
