//! Responses from the wrong member, and requests at their limits.

use macula_core::sim::Address;

use super::super::super::update::{AccusedStatus, MemberStatus, Update};
use super::super::GossipBody;
use super::directed::{claim, message_from, sent, swim, tell};
use super::{Config, Input, MembershipViolation, Output, node, secs};

fn ping_request(nonce: u64) -> Input {
    message_from(
        1,
        Vec::new(),
        GossipBody::PingReq { nonce, target: node(Address(2)), wait: secs(1) },
    )
}

#[test]
fn probe_rejects_responses_of_member_that_was_not_asked() {
    let (mut swim, now) = swim(3, Config::default());
    tell(&mut swim, now, Input::Disconnected { node: node(Address(2)) });
    tell(&mut swim, now, ping_request(7));
    let own = *swim.probes.iter().find(|(_, of)| of.target == node(Address(2))).unwrap().0;
    let relayed = *swim.indirect_pings.keys().next().unwrap();
    let offence = Output::Misbehaved {
        peer: node(Address(3)),
        reason: MembershipViolation::UnexpectedResponse,
    };
    for body in [
        GossipBody::Ack { nonce: own },
        GossipBody::Nack { nonce: own },
        GossipBody::Ack { nonce: relayed },
    ] {
        let outputs = tell(&mut swim, now, message_from(3, Vec::new(), body));
        assert!(outputs.contains(&offence), "{outputs:?}");
    }
    assert!(swim.probes.contains_key(&own) && swim.indirect_pings.contains_key(&relayed));
}

#[test]
fn member_limits_pings_on_behalf_of_others() {
    let (mut swim, now) = swim(2, Config::default());
    let pings = (0..300).map(|nonce| sent(&tell(&mut swim, now, ping_request(nonce)), 2).len());
    assert_eq!(pings.sum::<usize>(), 256);
}

#[test]
fn accusation_is_sent_in_same_message_as_its_record() {
    let (mut swim, now) = swim(64, Config::default());
    tell(
        &mut swim,
        now,
        message_from(1, vec![claim(64, 0, AccusedStatus::Suspect, 1)], GossipBody::Gossip),
    );
    let nodes = (1..=64).map(Address).map(node).collect();
    let outputs = tell(&mut swim, now, message_from(1, Vec::new(), GossipBody::Ask { nodes }));
    let GossipBody::Tell { updates } = &sent(&outputs, 1)[1].body else { panic!("{outputs:?}") };
    let [Update::Presence(record), Update::Claim(accusation)] = &updates[..] else {
        panic!("{updates:?}")
    };
    assert_eq!(record.node(), accusation.node);
}

#[test]
fn second_leave_announces_nothing() {
    let (mut swim, now) = swim(2, Config::default());
    assert_ne!(tell(&mut swim, now, Input::Leave), []);
    assert_eq!(tell(&mut swim, now, Input::Leave), []);
}

#[test]
fn accused_status_converts_to_member_status() {
    let statuses = [AccusedStatus::Suspect, AccusedStatus::Down].map(MemberStatus::from);
    assert_eq!(statuses, [MemberStatus::Suspect, MemberStatus::Down]);
}
