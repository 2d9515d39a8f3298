//! The deprecated names behave like their successors.
#![expect(deprecated, reason = "the deprecated names are the subject")]

use std::sync::Arc;
use std::time::Duration;

use macula_platform_raft as raft;
use macula_platform_raft::actor::{RaftNodeStatus, RaftSlot};
use macula_platform_raft::timer::now;
use macula_platform_raft::types::MemberId;
use macula_platform_storage::harness::node;

use crate::election::tests::world::{NAME, Nodes, TTL, options};
use crate::election::{Event, LossReason};
use crate::kv;
use crate::kv::harness::World;

const TIMEOUT: Duration = Duration::from_millis(300);

#[tokio::test(start_paused = true)]
async fn deprecated_names_wait_for_end_of_leadership() {
    let mut nodes = Nodes::new(1, None).await;
    let mut candidacy = nodes.boot(11).campaign(NAME, options()).unwrap();
    let Some(Event::Elected(held)) = candidacy.next().await else { panic!("not elected") };
    nodes.cut(11);
    held.ends_within(TTL / 4).await;
    assert!((TTL / 5..=TTL / 4).contains(&held.valid_for()));
    assert_eq!(held.over().await, LossReason::Expired);
}

#[tokio::test(start_paused = true)]
async fn deprecated_names_use_leases_and_timeouts_of_the_store() {
    let mut world = World::of(1, raft::Config::default()).await;
    let kv = world.client();
    let lease = Some(kv.grant(TTL).await.unwrap().lease);
    let revision = kv.put_on("a", "1", lease).await.unwrap();
    let item = kv.get("a").await.unwrap().unwrap();
    assert_eq!((item.modified, item.lease), (revision, lease));
    let typed = kv.typed::<u8>();
    let revision = typed.clone().put("b", &7).await.unwrap();
    assert_eq!(typed.get("b").await, Ok(Some((7, revision))));
    assert!(format!("{typed:?}").starts_with("TypedStore { kv: "));
    world.group.wires.one_way_cuts.lock().insert((node(1), node(102)));
    for kv in [kv.within(TIMEOUT), kv.with_timeout(TIMEOUT)] {
        let began = now();
        let error = kv.put("a", "2").await.unwrap_err();
        assert!(error.may_be_done(), "{error}");
        assert!((TIMEOUT / 2..TIMEOUT * 2).contains(&(now() - began)));
    }
    assert!(!kv::Error::Forbidden(String::new()).may_be_done());
}

#[tokio::test(start_paused = true)]
async fn deprecated_names_report_state_of_voters() {
    let mut world = World::of(3, raft::Config::default()).await;
    let (kv, leader) = (world.client(), world.leader().await);
    let members = kv.operator().status(None).await.unwrap().members;
    assert_eq!(kv.operator().survey(&members).await.values().flatten().count(), 3);
    let member = &world.group.members[&leader];
    member.read_point().await.unwrap();
    assert!(member.is_in_touch());
    world.cut(leader);
    raft::harness::until(|| !member.is_in_touch()).await;
    member.read_point().await.unwrap_err();
    let slot = RaftSlot::default();
    slot.put(Some(Arc::clone(member)));
    assert!(matches!(*slot.standing(), RaftNodeStatus::Here(_)));
    let first = slot.counters().next_incarnation();
    assert!(slot.counters().life() > first);
    assert_eq!(MemberId::new(node(1), 7).life(), 7);
}
