//! Selection of the member of a queue group that gets a message.

use super::super::api::{Input, Output};
use super::super::ids::{FlowId, SubId};
use super::super::message::{
    DeliveryFailure, FlowEntry, FlowReport, GROUPS_MAX, InterestEntry, InterestState,
};
use super::super::state::publishing::MOVES_MAX;
use super::super::subscribers::SubscriptionSpec;
use super::scripted::{Scripted, WORKERS, flow_report, interest, peer};
use super::subscription_table::spec;
use super::world::ms;
use crate::message::{DropReason, Priority, PublishOptions, Qos};

fn with_members(count: u32) -> Scripted {
    let mut node = Scripted::new();
    (1..=count).for_each(|number| node.add_subscriber(peer(number), WORKERS, 9));
    node
}

fn set_members(node: &mut Scripted, state: InterestState, members: u32) {
    let entry = InterestEntry::new(interest("feed", WORKERS), state);
    node.interests(peer(1), 2, vec![InterestEntry { members: Some(members), ..entry }]);
}

#[test]
fn members_with_equal_load_take_turns() {
    for qos in [Qos::AtMostOnce, Qos::AtLeastOnce] {
        let (mut node, mut counts) = (with_members(2), [0; 2]);
        let flow = FlowId::of(Priority::Normal, qos);
        for _ in 0..4 {
            node.publish(1, PublishOptions { qos, ..<_>::default() });
            for (member, count) in [peer(1), peer(2)].into_iter().zip(&mut counts) {
                *count += u64::try_from(node.take_sequences(member).len()).unwrap();
                node.reported(member, FlowReport { flow, ..flow_report(*count, *count) });
            }
        }
        assert_eq!((counts, node.report.accepted, node.report.delivered), ([2, 2], 4, 4));
    }
}

#[test]
fn jobs_beyond_window_wait_for_further_member_or_stop_of_publisher() {
    let mut node = with_members(1);
    node.publish(6, PublishOptions::at_least_once());
    assert_eq!(node.take_sequences(peer(1)), [1, 2]);
    set_members(&mut node, InterestState::Open, 2);
    assert_eq!(node.take_sequences(peer(1)), [3, 4]);
    node.input(Input::Leave);
    assert_eq!(node.take_sequences(peer(1)), [5, 6]);
}

#[test]
fn jobs_skip_paused_and_disconnected_members() {
    let mut node = with_members(3);
    node.pause(peer(1), WORKERS);
    node.input(Input::Disconnected { node: peer(2) });
    node.publish(2, PublishOptions::at_least_once());
    assert_eq!(node.take_sequences(peer(3)), [1, 2]);
}

#[test]
fn jobs_skip_local_member_only_during_drain() {
    for (is_draining, local) in [(false, 2), (true, 0)] {
        let mut node = with_members(1);
        node.subscribe_to_feed(WORKERS, 9);
        node.input(Input::Draining { is_draining });
        node.publish(4, PublishOptions::at_least_once());
        assert_eq!((node.events.len(), node.take_sequences(peer(1)).len()), (local, 2));
    }
}

#[test]
fn job_for_local_at_most_once_member_is_delivered_when_queued() {
    for (qos, delivered) in [(Qos::AtMostOnce, 1), (Qos::AtLeastOnce, 0)] {
        let mut node = Scripted::new();
        let member = Box::new(SubscriptionSpec { qos, ..spec("feed", WORKERS) });
        node.input(Input::Subscribe { id: SubId(1), spec: member });
        node.publish(1, PublishOptions::at_least_once());
        assert_eq!((node.events.len(), node.report.delivered), (1, delivered), "{qos:?}");
    }
}

#[test]
fn failed_job_goes_to_busier_member_unless_that_is_paused() {
    for (is_paused, next) in [(false, peer(2)), (true, peer(1))] {
        let mut node = with_members(1);
        node.publish(1, PublishOptions::at_least_once());
        node.add_subscriber(peer(2), WORKERS, 9);
        node.publish(1, PublishOptions::at_least_once());
        if is_paused {
            node.pause(peer(2), WORKERS);
        }
        node.take_sent(next);
        node.fail(0, DeliveryFailure::Failed(5));
        node.wait_silently(next, 100);
        assert_eq!(node.take_sequences(next), [1]);
    }
}

#[test]
fn interrupted_job_backs_off_from_second_interruption() {
    let mut node = with_members(1);
    node.publish(1, PublishOptions::at_least_once());
    node.fail(0, DeliveryFailure::Interrupted);
    assert_eq!(node.take_sequences(peer(1)), [1, 1]);
    node.fail(1, DeliveryFailure::Interrupted);
    node.wait_silently(peer(1), 100);
    assert_eq!(node.take_sequences(peer(1)), [1]);
}

#[test]
fn job_becomes_dead_letter_after_too_many_lost_members() {
    let mut node = with_members(1);
    node.publish(1, PublishOptions::at_least_once());
    for _ in 0..=MOVES_MAX {
        assert_eq!(node.others, []);
        node.input(Input::Gone { node: peer(1) });
        node.add_subscriber(peer(1), WORKERS, 9);
    }
    assert!(matches!(node.others[..], [Output::DeadLetter(_)]));
    node.assert_dropped(DropReason::NodeLost, u64::from(MOVES_MAX) + 1);
}

#[test]
fn job_waits_longer_for_vacant_group_after_drain_of_last_member() {
    for (state, vacant_ms) in [(InterestState::Open, 10_000), (InterestState::Paused, 60_000)] {
        let mut node = with_members(1);
        set_members(&mut node, state, 1);
        node.interests(peer(1), 3, Vec::new());
        node.publish(1, PublishOptions::at_least_once());
        node.wait(ms(vacant_ms - 1));
        assert_eq!(node.report.pending(), 1);
        node.wait(ms(1));
        node.assert_dropped(DropReason::Unsubscribed, 1);
    }
}

#[test]
fn vacant_local_group_counts_only_for_at_least_once_messages() {
    let mut node = Scripted::new();
    node.subscribe_to_feed(WORKERS, 9);
    node.wait(ms(1));
    node.input(Input::Unsubscribe { id: SubId(1) });
    node.wait(ms(9_999));
    let audience = node.audience.unwrap();
    assert_eq!([Qos::AtMostOnce, Qos::AtLeastOnce].map(|qos| audience.count_for(qos)), [0, 1]);
    node.publish(1, PublishOptions::default());
    node.assert_dropped(DropReason::Unsubscribed, 1);
    node.wait(ms(1));
    assert_eq!((node.audience.unwrap().vacant, node.state.peer_entries()), (0, 0));
}

#[test]
fn at_most_once_message_goes_to_paused_member_only_if_it_drains_and_is_alone() {
    for (nodes, members, sent) in [(1, 0, 2), (2, 0, 0), (1, 1, 0)] {
        let mut node = with_members(nodes);
        set_members(&mut node, InterestState::Paused, members);
        node.publish(2, PublishOptions::default());
        assert_eq!(node.take_sequences(peer(1)).len(), sent, "{nodes} nodes, {members} members");
    }
}

#[test]
fn groups_of_node_share_delivery_up_to_limit() {
    let mut node = with_members(1);
    let entry = |number: usize| {
        InterestEntry::new(interest("feed", Some(&number.to_string())), InterestState::Open)
    };
    node.interests(peer(1), 2, (0..=GROUPS_MAX).map(entry).collect());
    node.publish(1, PublishOptions::default());
    let entries = node.take_entries(peer(1));
    let [FlowEntry::Message(full), FlowEntry::Message(rest)] = &entries[..] else {
        panic!("{entries:?}")
    };
    assert_eq!((full.target.groups.len(), rest.target.groups.len()), (GROUPS_MAX, 1));
}
