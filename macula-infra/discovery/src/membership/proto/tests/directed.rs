//! Tests of single rules, with explicit times.

use std::sync::Arc;
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::sim::Address;

use super::super::super::event::{DepartureKind, Event};
use super::super::super::update::{
    Accusation, AccusedStatus, MemberState, MemberStatus, RecordVersion, Update,
};
use super::super::probing::PROBES_MAX;
use super::super::table::{Departed, DepartedMember};
use super::super::{BUCKETS, DigestEntry, GossipBody, Message, ViewPage};
use super::{
    Config, Input, MembershipViolation, Output, Swim, acquaint, contact, machine, ms, node, secs,
    seen,
};

const ME: Address = Address(0);

/// Creates a node that knows `others` other nodes.
pub(super) fn swim(others: u32, config: Config) -> (Swim, Instant) {
    let mut swim = machine(ME, 5, config, SeededRng::from_seed(1));
    let known: Vec<_> = (1..=others).map(|number| seen(Address(number), 1, 0)).collect();
    acquaint(&mut swim, &known);
    let now = TokioClock.now();
    tell(&mut swim, now, Input::Join { seeds: Vec::new() });
    wake(&mut swim, now);
    (swim, now)
}

pub(super) fn tell(swim: &mut Swim, now: Instant, input: Input) -> Vec<Output> {
    swim.handle(now, input);
    std::iter::from_fn(|| swim.poll_output()).collect()
}

pub(super) fn wake(swim: &mut Swim, now: Instant) -> Vec<Output> {
    swim.handle_timeout(now);
    std::iter::from_fn(|| swim.poll_output()).collect()
}

/// Handles each deadline on time.
fn run_until(swim: &mut Swim, end: Instant) {
    while let Some((at, _)) = swim.poll_timeout().filter(|(at, _)| *at <= end) {
        wake(swim, at);
    }
}

pub(super) fn message_from(from: u32, updates: Vec<Update>, body: GossipBody) -> Input {
    Input::Message { from: node(Address(from)), message: Message { updates, body } }
}

pub(super) fn claim(of: u32, version: u64, verdict: AccusedStatus, by: u32) -> Update {
    let stamp = RecordVersion { life: 1, version };
    Update::Claim(Accusation { node: node(Address(of)), stamp, verdict, by: node(Address(by)) })
}

pub(super) fn events(outputs: &[Output]) -> Vec<Event> {
    let event = |output: &Output| match output {
        Output::Event(event) => Some(*event),
        _ => None,
    };
    outputs.iter().filter_map(event).collect()
}

pub(super) fn sent<'a>(outputs: &'a [Output], to: u32) -> Vec<&'a Message> {
    let sent = |output: &'a Output| match output {
        Output::Send { to: contact, message } if contact.node == node(Address(to)) => Some(message),
        _ => None,
    };
    outputs.iter().filter_map(sent).collect()
}

fn offences(outputs: &[Output]) -> Vec<MembershipViolation> {
    let offence = |output: &Output| match output {
        Output::Misbehaved { reason, .. } => Some(*reason),
        _ => None,
    };
    outputs.iter().filter_map(offence).collect()
}

#[test]
fn ping_is_acknowledged() {
    let (mut swim, now) = swim(3, Config::default());
    let outputs = tell(&mut swim, now, message_from(1, Vec::new(), GossipBody::Ping { nonce: 9 }));
    assert_eq!(sent(&outputs, 1)[0].body, GossipBody::Ack { nonce: 9 });
}

#[test]
fn record_of_unknown_sender_is_requested() {
    let (mut swim, now) = swim(3, Config::default());
    let outputs = tell(&mut swim, now, message_from(8, Vec::new(), GossipBody::Ping { nonce: 9 }));
    let bodies: Vec<&GossipBody> = sent(&outputs, 8).iter().map(|message| &message.body).collect();
    let ask = GossipBody::Ask { nodes: vec![node(Address(8))] };
    assert_eq!(bodies, [&GossipBody::Ack { nonce: 9 }, &ask]);
    let updates = vec![Update::Presence(seen(Address(8), 1, 0))];
    let outputs = tell(&mut swim, now, message_from(8, Vec::new(), GossipBody::Tell { updates }));
    assert_eq!(events(&outputs), [Event::Joined { node: node(Address(8)), life: 1 }]);
}

#[test]
fn silent_member_is_probed_indirectly_and_then_suspected() {
    let (mut swim, mut now) = swim(4, Config::default());
    let begin = now;
    let mut outputs = Vec::new();
    let mut target = None;
    while events(&outputs).is_empty() {
        now = swim.poll_timeout().unwrap().0;
        assert!(now < begin + ms(2_000), "nobody is suspected");
        outputs = wake(&mut swim, now);
        for number in 1..=4 {
            for message in sent(&outputs, number) {
                match message.body {
                    GossipBody::Ping { .. } if target.is_none() => target = Some(number),
                    GossipBody::Ping { nonce } if target != Some(number) => {
                        outputs.extend(tell(
                            &mut swim,
                            now,
                            message_from(number, vec![], GossipBody::Ack { nonce }),
                        ));
                        break;
                    }
                    GossipBody::PingReq { nonce, target: asked, .. } => {
                        assert_eq!(asked, node(Address(target.unwrap())));
                        outputs.extend(tell(
                            &mut swim,
                            now,
                            message_from(number, vec![], GossipBody::Nack { nonce }),
                        ));
                        break;
                    }
                    _ => continue,
                }
            }
        }
    }
    let suspect = node(Address(target.unwrap()));
    assert_eq!(events(&outputs), [Event::Suspected { node: suspect, life: 1 }]);
    assert_eq!(swim.stats().health, 0, "all nacks came, so the fault is not here");
    assert_eq!(swim.stats().indirect, 1);
}

#[test]
fn member_that_sends_messages_is_not_suspected() {
    for they_speak in [false, true] {
        let (mut swim, mut now) = swim(4, Config::default());
        let until = now + ms(10_000);
        let mut suspected = 0;
        // No member responds to this node. Each sends another message, or none.
        while now < until {
            now = swim.poll_timeout().unwrap().0;
            suspected += events(&wake(&mut swim, now)).len();
            for number in (1..=4).filter(|_| they_speak) {
                drop(tell(&mut swim, now, message_from(number, vec![], GossipBody::Gossip)));
            }
        }
        assert!(swim.stats().indirect > 0);
        assert_eq!((suspected, swim.stats().failed) == (0, 0), they_speak);
    }
}

#[test]
fn suspect_is_declared_dead_sooner_with_more_accusers() {
    for (accusers, wait) in [(vec![1], 4_000), (vec![1, 2], 2_600), (vec![1, 2, 3, 4], 1_200)] {
        let (mut swim, now) = swim(9, Config::default());
        let updates = accusers.iter().map(|by| claim(9, 0, AccusedStatus::Suspect, *by)).collect();
        let outputs = tell(&mut swim, now, message_from(1, updates, GossipBody::Gossip));
        assert_eq!(events(&outputs), [Event::Suspected { node: node(Address(9)), life: 1 }]);
        // Four times what an answer is thought to take before one was measured is 1.2 s.
        let at = swim.timers_at(node(Address(9)));
        assert_eq!(at - now, ms(wait));
    }
}

#[test]
fn member_reported_dead_is_suspected_and_notified() {
    let (mut swim, now) = swim(9, Config::default());
    let outputs = tell(
        &mut swim,
        now,
        message_from(1, vec![claim(9, 0, AccusedStatus::Down, 2)], GossipBody::Gossip),
    );
    assert_eq!(events(&outputs), [Event::Suspected { node: node(Address(9)), life: 1 }]);
    let Update::Claim(accusation) = &sent(&outputs, 9)[0].updates[0] else { panic!() };
    assert_eq!((accusation.node, accusation.verdict), (node(Address(9)), AccusedStatus::Suspect));
    // The member refutes, and is no longer suspected.
    let refuted = vec![Update::Presence(seen(Address(9), 1, 1))];
    let outputs = tell(&mut swim, now + ms(100), message_from(9, refuted, GossipBody::Gossip));
    assert_eq!(events(&outputs), [Event::Cleared { node: node(Address(9)), life: 1 }]);
    // The same lie counts no more.
    let outputs = tell(
        &mut swim,
        now + ms(200),
        message_from(1, vec![claim(9, 0, AccusedStatus::Down, 2)], GossipBody::Gossip),
    );
    assert_eq!(events(&outputs), []);
}

#[test]
fn accusation_of_unsigned_version_is_ignored() {
    let (mut swim, now) = swim(9, Config::default());
    let lie = claim(9, u64::MAX, AccusedStatus::Down, 2);
    let outputs = tell(&mut swim, now, message_from(1, vec![lie], GossipBody::Gossip));
    assert_eq!(events(&outputs), []);
    assert_eq!(sent(&outputs, 1)[0].body, GossipBody::Ask { nodes: vec![node(Address(9))] });
    let stranger = claim(33, 0, AccusedStatus::Down, 2);
    assert_eq!(tell(&mut swim, now, message_from(1, vec![stranger], GossipBody::Gossip)), []);
}

#[test]
fn node_refutes_accusations_at_most_ten_times_per_second() {
    let (mut swim, now) = swim(9, Config::default());
    let about_me = |version| {
        let stamp = RecordVersion { life: 5, version };
        let (node, by) = (node(ME), node(Address(2)));
        Update::Claim(Accusation { node, stamp, verdict: AccusedStatus::Suspect, by })
    };
    let outputs = tell(&mut swim, now, message_from(1, vec![about_me(0)], GossipBody::Gossip));
    assert_eq!(swim.local_record().stamp(), RecordVersion { life: 5, version: 1 });
    let me = Update::Presence(Arc::clone(swim.local_record()));
    assert!(sent(&outputs, 1)[0].updates.contains(&me), "the accuser is told first");
    for _ in 0..100 {
        tell(&mut swim, now, message_from(1, vec![about_me(1)], GossipBody::Gossip));
    }
    assert_eq!(swim.local_record().stamp().version, 1);
    wake(&mut swim, now + ms(100));
    assert_eq!(swim.local_record().stamp().version, 2);
    // Accusations of an earlier version are answered, and not refuted again.
    let outputs =
        tell(&mut swim, now + ms(300), message_from(1, vec![about_me(0); 32], GossipBody::Gossip));
    assert_eq!((swim.local_record().stamp().version, sent(&outputs, 1).len()), (2, 1));
    // A version that was never signed cannot be used up.
    tell(&mut swim, now + ms(300), message_from(1, vec![about_me(u64::MAX)], GossipBody::Gossip));
    assert_eq!(swim.local_record().stamp().version, 2);
}

#[test]
fn later_incarnation_replaces_earlier_incarnation() {
    let (mut swim, now) = swim(9, Config::default());
    let updates = vec![Update::Presence(seen(Address(9), 2, 0))];
    let outputs = tell(&mut swim, now, message_from(9, updates, GossipBody::Gossip));
    let node_9 = node(Address(9));
    let gone = Event::Gone { node: node_9, life: 1, how: DepartureKind::Crashed };
    assert_eq!(events(&outputs), [gone, Event::Returned { node: node_9, life: 2 }]);
    let updates = vec![Update::Presence(seen(Address(9), 1, 7))];
    assert_eq!(events(&tell(&mut swim, now, message_from(1, updates, GossipBody::Gossip))), []);
}

#[test]
fn node_raises_incarnation_above_later_one_known_to_mesh() {
    let (mut swim, now) = swim(9, Config::default());
    let hear = |swim: &mut Swim, at, incarnation| {
        tell(
            swim,
            at,
            message_from(1, vec![Update::Presence(seen(ME, incarnation, 3))], GossipBody::Gossip),
        )
    };
    let outputs = hear(&mut swim, now, 600);
    assert!(outputs.contains(&Output::Exceeded { incarnation: 601 }), "{outputs:?}");
    assert_eq!(swim.local_record().stamp(), RecordVersion { life: 601, version: 0 });
    assert_eq!(hear(&mut swim, now, 600), []);
    // Another process with this key does the same. Only one of the two goes on with it.
    let outputs = hear(&mut swim, now + secs(60), 602);
    assert!(outputs.contains(&Output::Superseded { incarnation: 602 }), "{outputs:?}");
    assert_eq!(swim.local_record().stamp().life, 601);
    assert!(
        hear(&mut swim, now + secs(4_000), 602).contains(&Output::Exceeded { incarnation: 603 })
    );
    // No incarnation is greater than the maximum.
    let outputs = hear(&mut swim, now + secs(9_000), u64::MAX);
    assert!(outputs.contains(&Output::Superseded { incarnation: u64::MAX }), "{outputs:?}");
}

#[test]
fn malformed_messages_are_reported_as_violations() {
    let (mut swim, now) = swim(9, Config::default());
    let mut offends = |body| offences(&tell(&mut swim, now, message_from(1, Vec::new(), body)));
    assert_eq!(
        offends(GossipBody::Digest { sums: vec![0; BUCKETS + 1] }),
        [MembershipViolation::Digest]
    );
    let brief =
        DigestEntry { node: node(Address(3)), stamp: RecordVersion::default(), gone: false };
    let bucket = super::super::table::bucket(brief.node);
    let page =
        |bucket, entries| GossipBody::Page(ViewPage { bucket, after: None, upto: None, entries });
    assert_eq!(offends(page(bucket, vec![brief, brief])), [MembershipViolation::Page]);
    assert_eq!(offends(page(bucket ^ 1, vec![brief])), [MembershipViolation::Page]);
    let wait = ms(1);
    let ping_me = GossipBody::PingReq { nonce: 1, target: node(ME), wait };
    assert_eq!(offends(ping_me), [MembershipViolation::PingReq]);
    let updates = vec![claim(9, 0, AccusedStatus::Down, 2); 65];
    assert_eq!(offends(GossipBody::Tell { updates }), [MembershipViolation::TooMany]);
    assert_eq!(offends(GossipBody::Ack { nonce: 1 }), []);
}

#[test]
fn departed_members_are_limited_and_orderly_leavers_evicted_first() {
    let config = Config { departed_max: 8, ..Config::default() };
    let (mut swim, now) = swim(12, config);
    for number in 1..=12 {
        let farewell = {
            let mut presence = super::presence(Address(number), 1, 1);
            presence.leaving = number % 2 == 0;
            Arc::new(super::unsigned(presence))
        };
        tell(
            &mut swim,
            now,
            message_from(number, vec![Update::Presence(farewell)], GossipBody::Gossip),
        );
        let down = claim(number, 1, AccusedStatus::Down, 12);
        tell(&mut swim, now, message_from(12, vec![down], GossipBody::Gossip));
    }
    run_until(&mut swim, now + ms(10_000));
    let down = swim.departed().filter(|(_, status)| *status == MemberStatus::Down).count();
    assert_eq!((swim.departed().count(), down), (8, 6));
    assert_eq!(swim.stats().members, 0);
    assert!(swim.stats().broadcasts <= 9, "of who is forgotten nothing is said");
}

#[test]
fn memory_stays_constant_under_churn() {
    let config = Config { departed_max: 256, ..Config::default() };
    let (mut swim, mut now) = swim(4, config);
    for number in 10..6_000 {
        // Some come again, for making keys is what takes long.
        let address = 10 + number % 2_000;
        let incarnation = u64::from(number / 2_000) + 1;
        let presence = Update::Presence(seen(Address(address), incarnation, 0));
        let (node, by) = (node(Address(address)), node(Address(1)));
        let stamp = RecordVersion { life: incarnation, version: 0 };
        let claim = Update::Claim(Accusation { node, stamp, verdict: AccusedStatus::Down, by });
        tell(&mut swim, now, message_from(1, vec![presence, claim], GossipBody::Gossip));
        now += ms(10);
        wake(&mut swim, now);
        assert!(swim.members.len() <= 200 && swim.departed.len() <= 256);
    }
    run_until(&mut swim, now + ms(10_000));
    let stats = swim.stats();
    assert!(stats.departed <= 256 && stats.members <= 4, "{stats:?}");
    assert!(stats.broadcasts <= 262, "{stats:?}");
    assert!(swim.probes.len() <= PROBES_MAX && swim.indirect_pings.is_empty());
}

#[test]
fn changed_addresses_and_role_are_gossiped() {
    let (mut swim, now) = swim(3, Config::default());
    let addresses = contact(Address(77)).addresses;
    let role = super::MemberRole::Client;
    tell(&mut swim, now, Input::ChangeRecord { addresses: addresses.clone(), role });
    assert_eq!(swim.local_record().stamp().version, 1);
    tell(&mut swim, now, Input::ChangeRecord { addresses, role });
    assert_eq!(swim.local_record().stamp().version, 1, "it is no news");
    let outputs = wake(&mut swim, now + ms(50));
    assert!(
        sent(&outputs, 1)[0].updates.contains(&Update::Presence(Arc::clone(swim.local_record())))
    );
}

#[test]
fn restarted_machine_reports_only_members_that_departed_meanwhile() {
    let config = Config::default();
    let mut swim = machine(Address(0), 1, config.clone(), SeededRng::from_seed(1));
    let mut now = TokioClock.now();
    let status = |number| if number == 4 { MemberStatus::Suspect } else { MemberStatus::Alive };
    let held = (0..6).map(|number| {
        let seen = seen(Address(number), 1, 0);
        (seen.node(), (seen, status(number)))
    });
    swim.resume(now, held.collect());
    assert_eq!(swim.members().count(), 5);
    let mut reported =
        events(&tell(&mut swim, now, Input::Join { seeds: vec![contact(Address(1))] }));
    let presence = |number, incarnation| Update::Presence(seen(Address(number), incarnation, 0));
    let updates = vec![
        presence(1, 1),
        // The message reports a restarted member, a new one, and a down one.
        presence(2, 2),
        presence(6, 1),
        presence(3, 1),
        claim(3, 0, AccusedStatus::Down, 1),
    ];
    reported.extend(events(&tell(&mut swim, now, message_from(1, updates, GossipBody::Gossip))));
    while swim.member(node(Address(3))).is_some() || swim.member(node(Address(4))).is_some() {
        now = swim.poll_timeout().expect("suspects have their time").0.max(now);
        let outputs = wake(&mut swim, now);
        reported.extend(events(&outputs));
        // All others answer.
        for number in [1, 2, 5, 6] {
            for message in sent(&outputs, number) {
                if let GossipBody::Ping { nonce } = message.body {
                    let answer = message_from(number, Vec::new(), GossipBody::Ack { nonce });
                    reported.extend(events(&tell(&mut swim, now, answer)));
                }
            }
        }
    }
    let of = |number: u32| {
        let about = reported.iter().filter(move |event| event.node() == node(Address(number)));
        about.filter(|event| !matches!(event, Event::Suspected { .. } | Event::Cleared { .. }))
    };
    let crashed = |number, incarnation| Event::Gone {
        node: node(Address(number)),
        life: incarnation,
        how: DepartureKind::Crashed,
    };
    assert_eq!(of(1).count(), 0, "{reported:?}");
    let returned = Event::Returned { node: node(Address(2)), life: 2 };
    assert_eq!(of(2).collect::<Vec<_>>(), [&crashed(2, 1), &returned]);
    assert_eq!(of(3).collect::<Vec<_>>(), [&crashed(3, 1)]);
    assert_eq!(of(4).collect::<Vec<_>>(), [&crashed(4, 1)]);
    assert_eq!(of(6).collect::<Vec<_>>(), [&Event::Joined { node: node(Address(6)), life: 1 }]);
}

#[test]
fn departed_members_are_forgotten_after_an_hour_except_the_latest() {
    let (mut swim, now) = swim(30, Config::default());
    for number in 1..=30 {
        let mut presence = super::presence(Address(number), 1, 1);
        presence.leaving = true;
        let farewell = vec![Update::Presence(Arc::new(super::unsigned(presence)))];
        tell(
            &mut swim,
            now + secs(number.into()),
            message_from(number, farewell, GossipBody::Gossip),
        );
    }
    wake(&mut swim, now + secs(3_500));
    assert_eq!(swim.departed_len(), 30);
    wake(&mut swim, now + secs(3_700));
    let remembered: Vec<u32> =
        (1..=30).filter(|number| swim.record(node(Address(*number))).is_some()).collect();
    assert_eq!(remembered, Vec::from_iter(23..=30));
}

#[test]
fn lost_members_are_remembered_before_those_that_others_have_reported() {
    let (mut departed, start) = (Departed::default(), TokioClock.now());
    for number in 1..=16 {
        let state = MemberState { seen: seen(Address(number), 1, 0), status: MemberStatus::Down };
        let (was_member, since) = (number <= 8, start + secs(number.into()));
        let gone =
            DepartedMember { state, accuser: node(ME), was_member, notified_at: None, since };
        departed.insert(gone, 100, &mut SeededRng::from_seed(1));
    }
    assert_eq!(departed.remove_old(start + secs(7_200)).len(), 8);
    assert!(departed.iter().all(|gone| gone.was_member));
}

#[test]
fn seed_is_not_pinged_at_address_of_another_member() {
    let pings = |addresses_of: u32| {
        let (mut swim, mut now) =
            swim(1, Config { probe_interval: secs(600), ..Config::default() });
        let seed = macula_infra_transport::contact::Contact::new(
            node(Address(9)),
            contact(Address(addresses_of)).addresses,
        );
        tell(&mut swim, now, Input::Join { seeds: vec![seed] });
        now += secs(15);
        sent(&wake(&mut swim, now), 9).len()
    };
    assert_eq!((pings(9), pings(1)), (1, 0));
}

#[test]
fn digest_of_settled_node_has_no_record_and_its_receiver_requests_a_missing_one() {
    let config = Config { probe_interval: ms(600_000), ..Config::default() };
    let (mut swim, now) = swim(1, config);
    tell(&mut swim, now, Input::SetFounder);
    run_until(&mut swim, now + ms(20_000));
    swim.broadcasts = Default::default();
    let now = now + ms(60_000);
    let outputs = wake(&mut swim, now);
    let is_digest = |message: &&Message| matches!(message.body, GossipBody::Digest { .. });
    let digest = sent(&outputs, 1).into_iter().find(is_digest).unwrap();
    assert_eq!(digest.updates, []);
    let outputs = tell(&mut swim, now, message_from(8, Vec::new(), digest.body.clone()));
    assert_eq!(sent(&outputs, 8)[0].body, GossipBody::Ask { nodes: vec![node(Address(8))] });
}
