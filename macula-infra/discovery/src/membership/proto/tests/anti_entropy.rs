//! Comparison of views: checksums, pages, records, and the time of the next comparison.

use std::sync::Arc;

use macula_core::identity::NodeId;
use macula_core::sim::Address;

use super::super::swim::Timer;
use super::super::table::{ViewChecksums, bucket};
use super::super::{BUCKETS, DigestEntry, GossipBody, ViewPage};
use super::directed::{claim, events};
use super::fixture::{LocalNode, alive, ask_for, bodies, certified, id, ping_to, unproven, update};
use super::{
    Config, Contact, Event, MembershipViolation, Output, acquaint, ms, presence, secs, unsigned,
};
use crate::membership::update::{AccusedStatus, NodeRecord, RecordVersion, Update};

/// Returns a whole bucket that has a single entry.
fn page(number: u32, incarnation: u64, gone: bool) -> ViewPage {
    let (node, stamp) = (id(number), RecordVersion { life: incarnation, version: 0 });
    let entries = vec![DigestEntry { node, stamp, gone }];
    ViewPage { bucket: bucket(node), after: None, upto: None, entries }
}

fn records(updates: Vec<Update>) -> GossipBody {
    GossipBody::Tell { updates }
}

/// Starts a comparison. Returns true if the next one follows after a second, and false if after the usual interval.
fn syncs_soon(local: &mut LocalNode) -> bool {
    local.fire(Timer::Sync);
    let wait = local.due_in(Timer::Sync).unwrap();
    let is_soon = (ms(800)..=ms(1_200)).contains(&wait);
    assert!(is_soon || (secs(24)..=secs(36)).contains(&wait), "{wait:?}");
    is_soon
}

/// Returns a node that has just met member 1, and the number of the ping that follows its digest.
fn awaiting_first_view() -> (LocalNode, u64) {
    let mut local = LocalNode::idle(Config::default());
    local.join(&[]);
    let sent = bodies(&local.gossip(1, vec![alive(1, 1, 0)]), 1);
    let [GossipBody::Digest { .. }, GossipBody::Ping { nonce }] = sent[..] else {
        panic!("{sent:?}")
    };
    (local, nonce)
}

/// Digests carry the checksums, so all releases must compute the same ones.
#[test]
fn view_checksum_of_record_is_stable_and_reversible() {
    let mut base_point = [0x66; 32];
    base_point[0] = 0x58;
    let node = NodeId::from_bytes(base_point).unwrap();
    let (mut checksums, mut expected) = (ViewChecksums::default(), [0_u64; BUCKETS]);
    for sum in [0x2724_7421_8160_3b43, 0] {
        checksums.toggle(node, RecordVersion { life: 5, version: 7 });
        expected[22] = sum;
        assert_eq!(*checksums.all(), expected);
    }
}

#[test]
fn page_entry_moves_record_to_side_with_older_state() {
    let (own, member, down, unknown) = (0, 2, 3, 4);
    let own_record = Some(records(vec![alive(own, 5, 0)]));
    let member_record = Some(records(vec![alive(member, 1, 0)]));
    let down_record =
        Some(records(vec![alive(down, 1, 0), claim(down, 0, AccusedStatus::Down, own)]));
    for (number, incarnation, gone, expected) in [
        (own, 4, false, own_record),
        (own, 5, false, None),
        (own, 6, true, Some(ask_for(own))),
        (member, 0, false, member_record.clone()),
        (member, 0, true, member_record),
        (member, 1, false, None),
        (member, 2, false, Some(ask_for(member))),
        (down, 0, true, down_record.clone()),
        (down, 1, false, down_record),
        (down, 1, true, None),
        (down, 2, false, Some(ask_for(down))),
        (down, 2, true, None),
        (unknown, 1, false, Some(ask_for(unknown))),
        (unknown, 1, true, Some(ask_for(unknown))),
    ] {
        let mut local = LocalNode::new(3);
        local.declare_down(down);
        let outputs = local.receive(1, GossipBody::Page(page(number, incarnation, gone)));
        let case = (number, incarnation, gone);
        assert_eq!(bodies(&outputs, 1), expected.as_slice(), "{case:?}");
        assert_eq!(events(&outputs), [], "{case:?}");
        assert_eq!(syncs_soon(&mut local), expected.is_some(), "{case:?}");
    }
}

#[test]
fn page_that_lists_member_as_gone_starts_suspicion() {
    let outputs = LocalNode::new(2).receive(1, GossipBody::Page(page(2, 1, true)));
    assert_eq!(events(&outputs), [Event::Suspected { node: id(2), life: 1 }]);
}

#[test]
fn page_is_answered_with_omitted_members_of_its_range() {
    let (bound, record) = (Some(id(2)), Some(records(vec![alive(2, 1, 0)])));
    for (after, upto, expected) in
        [(None, None, &record), (None, bound, &record), (bound, None, &None)]
    {
        let page = ViewPage { bucket: bucket(id(2)), after, upto, entries: Vec::new() };
        let outputs = LocalNode::new(2).receive(1, GossipBody::Page(page));
        assert_eq!(bodies(&outputs, 1), expected.as_slice(), "{after:?} to {upto:?}");
    }
}

#[test]
fn large_bucket_is_cut_into_adjacent_valid_pages() {
    let in_first_bucket = |number: u16| {
        let mut bytes = [1; 32];
        bytes[1..3].copy_from_slice(&number.to_be_bytes());
        let contact = Contact::new(NodeId::from_bytes(bytes).ok()?, []);
        Some(Arc::new(unsigned(NodeRecord { contact, ..presence(Address(1), 1, 0) })))
    };
    let members: Vec<_> = (0..u16::MAX).filter_map(in_first_bucket).take(257).collect();
    let mut local = LocalNode::new(1);
    let sums = local.swim.checksums.all().to_vec();
    acquaint(&mut local.swim, &members);
    let mut ranges = Vec::new();
    for body in bodies(&local.receive(1, GossipBody::Digest { sums }), 1) {
        let GossipBody::Page(page) = &body else { panic!("{body:?}") };
        ranges.push((page.after, page.upto, page.entries.len()));
        assert_eq!(local.receive(1, body), [], "a page of an equal view needs no response");
    }
    ranges.sort_unstable();
    let cut = Some(members[255].node());
    assert_eq!(ranges, [(None, cut, 256), (cut, None, 1)]);
}

#[test]
fn records_are_split_after_32_kib_of_certificates() {
    let mut local = LocalNode::new(1);
    let large = |number| update(certified(presence(Address(number), 1, 0), 4_096));
    local.gossip(1, (2..=10).map(large).collect());
    let outputs = local.receive(1, GossipBody::Ask { nodes: (2..=10).map(id).collect() });
    assert_eq!(
        bodies(&outputs, 1),
        [records((2..=9).map(large).collect()), records(vec![large(10)])]
    );
}

#[test]
fn records_are_accepted_up_to_64_in_one_message() {
    let mut local = LocalNode::new(1);
    assert_eq!(local.receive(1, records(vec![alive(1, 1, 0); 64])), []);
    let violation = Output::Misbehaved { peer: id(1), reason: MembershipViolation::TooMany };
    assert_eq!(local.receive(1, records(vec![alive(1, 1, 0); 65])), [violation]);
}

#[test]
fn unknown_node_is_stored_as_down_only_with_proof_and_matching_accusation() {
    for (updates, members, departed) in [
        (vec![alive(2, 1, 0), claim(2, 0, AccusedStatus::Down, 1)], 1, 1),
        (vec![unproven(2), claim(2, 0, AccusedStatus::Down, 1)], 1, 0),
        (vec![alive(2, 1, 0), claim(2, 0, AccusedStatus::Suspect, 1)], 2, 0),
        (vec![alive(2, 1, 1), claim(2, 0, AccusedStatus::Down, 1)], 2, 0),
        (vec![alive(2, 1, 0), claim(3, 0, AccusedStatus::Down, 1)], 2, 0),
    ] {
        let mut local = LocalNode::new(1);
        local.receive(1, records(updates.clone()));
        let stats = local.swim.stats();
        assert_eq!((stats.members, stats.departed), (members, departed), "{updates:?}");
    }
}

#[test]
fn down_nodes_of_other_views_are_taken_up_to_limit() {
    for (departed_max, limit) in [(3, 3), (100, 64)] {
        let mut local = LocalNode::with_config(1, Config { departed_max, ..Config::default() });
        for stored in 0..=limit {
            let number = 2 + stored;
            let outputs = local.receive(1, GossipBody::Page(page(number, 1, true)));
            assert_eq!(bodies(&outputs, 1).contains(&ask_for(number)), stored < limit);
            let down = vec![alive(number, 1, 0), claim(number, 0, AccusedStatus::Down, 1)];
            assert_eq!(local.receive(1, records(down)), []);
            assert_eq!(local.swim.record(id(number)).is_some(), stored < limit);
        }
        let outputs = local.receive(1, GossipBody::Page(page(70, 1, false)));
        assert!(bodies(&outputs, 1).contains(&ask_for(70)), "the limit applied to a live node");
    }
}

#[test]
fn sync_slows_down_after_eight_fruitless_rounds_until_view_changes() {
    for mut local in [LocalNode::new(1), awaiting_first_view().0] {
        let is_incomplete = !local.swim.knows_members();
        assert_eq!(syncs_soon(&mut local), is_incomplete);
        for round in 1..=9 {
            local.receive(1, records(vec![alive(1, 1, 0)]));
            assert_eq!(syncs_soon(&mut local), round <= 8, "round {round}");
        }
        assert_eq!(ping_to(&local.fire(Timer::Sync), 1).is_some(), is_incomplete);
        local.receive(1, records(vec![alive(1, 1, 1)]));
        assert!(syncs_soon(&mut local));
    }
}

#[test]
fn sync_interval_varies_by_a_fifth_in_both_directions() {
    let mut local = LocalNode::new(0);
    let mut waits = [(); 100].map(|()| {
        local.fire(Timer::Sync);
        local.due_in(Timer::Sync).unwrap().as_secs()
    });
    waits.sort_unstable();
    assert_eq!((waits[0], waits[99]), (24, 35));
}

#[test]
fn newcomer_gossips_no_learned_records_until_views_agree() {
    let mut local = LocalNode::idle(Config::default());
    local.swim.resume_view();
    local.join(&[1]);
    local.settle();
    assert!(syncs_soon(&mut local));
    local.receive(1, records(vec![alive(1, 1, 0)]));
    assert_eq!(local.swim.stats().broadcasts, 0);
    assert!(syncs_soon(&mut local));
    assert!(!syncs_soon(&mut local));
    local.receive(1, records(vec![alive(2, 1, 0)]));
    assert_eq!(local.swim.stats().broadcasts, 1);
}

#[test]
fn returned_members_get_at_most_one_digest_a_second() {
    let mut local = LocalNode::new(3);
    (1..=3).for_each(|member| local.declare_down(member));
    for (member, wait, is_compared) in [(1, 0, true), (2, 999, false), (3, 1, true)] {
        local.advance(ms(wait));
        let outputs = local.gossip(member, vec![alive(member, 1, 1)]);
        assert_eq!(events(&outputs), [Event::Returned { node: id(member), life: 1 }]);
        let sent = bodies(&outputs, member);
        assert_eq!(matches!(sent[..], [GossipBody::Digest { .. }]), is_compared, "{sent:?}");
    }
}

#[test]
fn first_view_waits_for_acknowledgement_of_its_own_ping() {
    let (mut local, nonce) = awaiting_first_view();
    for (nonce, is_complete) in [(!nonce, false), (nonce, true)] {
        assert_eq!(local.receive(1, GossipBody::Ack { nonce }), []);
        assert_eq!(local.swim.knows_members(), is_complete);
    }
}

#[test]
fn first_view_waits_only_for_live_nodes_that_its_source_lists() {
    for (from, gone, is_complete) in [(1, false, false), (1, true, true), (2, false, true)] {
        let (mut local, nonce) = awaiting_first_view();
        local.receive(from, GossipBody::Page(page(3, 1, gone)));
        local.receive(1, GossipBody::Ack { nonce });
        assert_eq!(local.swim.knows_members(), is_complete, "from {from}, gone: {gone}");
        local.receive(1, records(vec![alive(3, 1, 0)]));
        assert!(local.swim.knows_members());
    }
}

#[test]
fn first_view_needs_another_comparison_after_much_data() {
    let (entry, record) = (GossipBody::Page(page(1, 1, false)), records(vec![alive(1, 1, 0)]));
    for (body, count, is_complete) in
        [(&entry, 7_936, false), (&record, 793, true), (&record, 794, false)]
    {
        let (mut local, nonce) = awaiting_first_view();
        (0..count).for_each(|_| drop(local.receive(1, body.clone())));
        local.receive(1, GossipBody::Ack { nonce });
        assert_eq!(local.swim.knows_members(), is_complete, "{count} times {body:?}");
        if let Some(nonce) = ping_to(&local.fire(Timer::Sync), 1) {
            local.receive(1, GossipBody::Ack { nonce });
        }
        assert!(local.swim.knows_members());
    }
}

#[test]
fn page_is_answered_with_omitted_members_on_both_sides_of_its_entries() {
    let mut numbers: Vec<u32> = (1..=200).collect();
    numbers.sort_by_key(|number| id(*number));
    let mut buckets = numbers.chunk_by(|one, other| bucket(id(*one)) == bucket(id(*other)));
    let is_large = |of: &&[u32]| of.len() >= 5 && bucket(id(of[0])) != bucket(id(0));
    let mut omitted = buckets.find(is_large).unwrap().to_vec();
    let listed = GossipBody::Page(page(omitted.remove(2), 1, false));
    let expected = records(omitted.into_iter().map(|number| alive(number, 1, 0)).collect());
    assert_eq!(bodies(&LocalNode::new(200).receive(1, listed), 1), [expected]);
}
