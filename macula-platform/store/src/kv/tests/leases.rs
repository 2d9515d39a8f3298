//! Leases, and what hangs on them, while leaders go and clocks differ.

use std::sync::Arc;
use std::time::Duration;

use macula_platform_raft as raft;
use macula_platform_raft::harness::until;
use macula_platform_storage::harness::node;
use parking_lot::Mutex;
use test_needs::needs;

use crate::kv::command::KvRejection;
use crate::kv::harness::{Skewed, World, answered};
use crate::kv::{Error, Kv, LeaseGrant, Watch};

const TTL: Duration = Duration::from_secs(2);

fn base() -> raft::Config {
    raft::Config::default()
}

#[tokio::test(start_paused = true)]
async fn leased_keys_are_deleted_when_lease_expires() {
    let mut world = World::of(3, base()).await;
    let kv = world.client();
    let began = raft::timer::now();
    let held = kv.grant(TTL).await.unwrap();
    assert!(held.until >= began + TTL && held.until < began + TTL + Duration::from_millis(50));
    kv.put("a", "x").lease(held.lease).await.unwrap();
    for _ in 0..5 {
        tokio::time::sleep(TTL / 2).await;
        kv.keep_alive(held.lease).await.unwrap();
    }
    let last = raft::timer::now();
    let mut watch = kv.watch("a", None).await.unwrap();
    assert_eq!(watch.next().await.unwrap().item, None);
    let after = raft::timer::now() - last;
    assert!(after >= TTL && after < TTL * 5 / 4, "{after:?}");
    let gone = Error::Refused(KvRejection::NoLease(held.lease));
    assert_eq!(kv.keep_alive(held.lease).await.unwrap_err(), gone);
    // A revoked lease ends at once.
    let other = kv.grant(TTL).await.unwrap();
    kv.put("b", "x").lease(other.lease).await.unwrap();
    assert_eq!(kv.revoke(other.lease).await.unwrap(), 1);
    assert_eq!(kv.get("b").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn lease_renewals_write_no_log_entry_and_share_rounds() {
    let mut world = World::of(3, base()).await;
    let kv = world.client();
    let mut leases = Vec::new();
    for _ in 0..50 {
        leases.push(kv.grant(TTL).await.unwrap().lease);
    }
    let leader = world.leader().await;
    let member = Arc::clone(&world.group.members[&leader]);
    let (applied, rounds) = (*member.applied().borrow(), member.read_rounds());
    let mut alive = tokio::task::JoinSet::new();
    for lease in leases {
        let kv = kv.clone();
        alive.spawn(async move { kv.keep_alive(lease).await.unwrap() });
    }
    while let Some(held) = alive.join_next().await {
        assert_eq!(held.unwrap().ttl, TTL);
    }
    assert_eq!(*member.applied().borrow(), applied);
    assert!(member.read_rounds() - rounds <= 2);
}

/// Lease as its holder knows it, with its key and the revision of the put.
#[derive(Debug, Clone, Copy)]
struct Told {
    key: &'static str,
    put: u64,
    held: LeaseGrant,
}

/// Holds leases in turn, each with a key, and notes until when it holds which.
async fn hold(kv: Kv, key: &'static str, seen: Arc<Mutex<Vec<Told>>>) {
    loop {
        let Ok(held) = kv.grant(TTL).await else { continue };
        let Ok(put) = kv.put(key, "x").lease(held.lease).await else { continue };
        seen.lock().push(Told { key, put, held });
        // The lease is renewed a few times, and then abandoned.
        for round in 0_u32..4 {
            tokio::time::sleep(TTL / 3 + Duration::from_millis(90) * round).await;
            match kv.keep_alive(held.lease).await {
                Ok(held) => seen.lock().push(Told { key, put, held }),
                Err(_) => break,
            }
        }
        tokio::time::sleep(TTL * 2).await;
    }
}

/// Watches deletions, and records a violation if a key is deleted while its holder still has the
/// lease. Otherwise counts them.
async fn judge(
    mut watch: Watch,
    seen: Arc<Mutex<Vec<Told>>>,
    gone: Arc<Mutex<Result<usize, String>>>,
) {
    loop {
        let Ok(event) = watch.next().await else { continue };
        if event.item.is_some() {
            continue;
        }
        let now = raft::timer::now();
        let seen = seen.lock();
        let last =
            seen.iter().rev().find(|told| event.key == told.key && told.put < event.revision);
        let mut gone = gone.lock();
        match (last, &mut *gone) {
            (Some(Told { held, .. }), found) if now < held.until => {
                *found = Err(format!("lease {} has {:?} left", held.lease, held.until - now));
            }
            (_, Ok(count)) => *count += 1,
            (_, Err(_)) => {}
        }
    }
}

/// Kills, cuts off and changes leaders, with clocks of these rates, and looks whether a lease is gone
/// before its holder's time. Gives how many leases have ended.
async fn ended(rates: [u32; 3]) -> Result<usize, String> {
    let mut world = World::empty(base());
    for (number, rate) in (1..=3).zip(rates) {
        world.group.timers.insert(number, Skewed::new(rate));
    }
    let mut world = world.grown(3).await;
    let (seen, gone) = (Arc::<Mutex<Vec<Told>>>::default(), Arc::new(Mutex::new(Ok(0))));
    let mut holders = tokio::task::JoinSet::new();
    for key in ["h/1", "h/2", "h/3", "h/4"] {
        holders.spawn(hold(world.client(), key, Arc::clone(&seen)));
    }
    let watch = world.client().watch("h/", None).await.unwrap();
    holders.spawn(judge(watch, seen, Arc::clone(&gone)));
    for round in 0_u32..12 {
        // Every second pause is longer than a lease.
        tokio::time::sleep(Duration::from_millis(1_700 + 4_000 * u64::from(round % 2))).await;
        let leader = world.leader().await;
        match round % 3 {
            0 => {
                world.kill(leader).await;
                tokio::time::sleep(Duration::from_millis(900)).await;
                world.start(leader).await.unwrap();
            }
            1 => {
                world.part(leader);
                tokio::time::sleep(Duration::from_millis(1_300)).await;
                world.mend();
            }
            _ => {
                let other = (1..=3).find(|number| *number != leader).unwrap();
                drop(world.client().operator().transfer(node(other)).await);
            }
        }
    }
    holders.shutdown().await;
    Arc::into_inner(gone).unwrap().into_inner()
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn lease_never_expires_before_holder_deadline_despite_clock_drift() {
    for rates in [[1_000, 1_000, 1_000], [1_090, 1_000, 1_090], [1_095, 1_095, 1_095]] {
        let ended = ended(rates).await.unwrap();
        assert!(ended > 5, "{rates:?}: {ended}");
    }
}

#[tokio::test(start_paused = true)]
async fn lease_expires_early_when_clock_drift_exceeds_margin() {
    for rate in [2_000, 3_000, 4_000] {
        if ended([rate; 3]).await.is_err() {
            return;
        }
    }
    panic!("no lease ended before its time");
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_renews_no_lease() {
    let mut world = World::of(3, base()).await;
    let kv = world.client();
    let held = kv.grant(Duration::from_secs(30)).await.unwrap();
    let old = world.leader().await;
    world.part(old);
    let service = world.services[&old].clone();
    let ask = crate::kv::wire::KvRequest::KeepAlive(held.lease);
    let reply = answered(&service, old, ask).await;
    assert!(matches!(reply, crate::kv::wire::KvResponse::Declined(_)), "{reply:?}");
    // The client sends its request to another voter.
    kv.keep_alive(held.lease).await.unwrap();
    world.mend();
    until(|| world.group.members[&old].leader() != Some(world.group.members[&old].id())).await;
}

#[test]
fn lease_timers_repeat_failed_revocation_after_a_second() {
    use macula_core::machine::Machine as _;

    use crate::kv::lease_timers::{Input, LeaseTimers, Output};

    let (mut timers, began) = (LeaseTimers::default(), raft::timer::now());
    let [expired, again] = [5, 6].map(|seconds| began + Duration::from_secs(seconds));
    timers.handle(began, Input::Leads(vec![(1, 1_000)]));
    timers.handle_timeout(expired);
    assert_eq!(timers.poll_output(), Some(Output::Revoke(1)));
    timers.handle(expired, Input::NotRevoked(1));
    assert_eq!(timers.poll_timeout(), Some((again, "retry of a lease revocation")));
    timers.handle_timeout(again);
    assert_eq!(timers.poll_output(), Some(Output::Revoke(1)));
}
