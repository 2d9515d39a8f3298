//! Rate limits and demerits.

use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;

use super::{Config, DhtAdmission, DhtPenaltyReason, IDLE_MAX, Limits};
use crate::dht::proto::requests::Misbehaviour;
use crate::dht::record::tests::keypair;
use crate::dht::signed::ContentRejected;

const SECOND: Duration = Duration::from_secs(1);

fn begin() -> Instant {
    TokioClock.now()
}

fn node(seed: u8) -> NodeId {
    keypair(seed).node_id()
}

fn config() -> Config {
    Config { rate_per_s: 10, burst: 20, ..Config::default() }
}

#[test]
fn rate_limit_applies_to_each_peer_separately() {
    let (mut limits, now) = (Limits::new(config()), begin());
    for _ in 0..5 {
        assert_eq!(limits.admit(now, node(1), 4), DhtAdmission::Admitted);
    }
    let busy = DhtAdmission::Busy { retry_in: Duration::from_millis(400) };
    assert_eq!(limits.admit(now, node(1), 4), busy);
    assert_eq!(limits.penalty_points(now, node(1)), 1);
    assert_eq!(limits.admit(now, node(2), 20), DhtAdmission::Admitted);
    let then = now + Duration::from_millis(400);
    assert_eq!(limits.admit(then, node(1), 4), DhtAdmission::Admitted);
    assert_eq!(limits.admit(now + 100 * SECOND, node(1), 20), DhtAdmission::Admitted);
    let dear = limits.admit(now + 200 * SECOND, node(1), u32::MAX);
    assert_eq!(
        dear,
        DhtAdmission::Admitted,
        "what costs more than all it may save empties the bucket"
    );
}

#[test]
fn limits_ignore_forging_peer_for_longer_after_each_offence() {
    let (mut limits, now) = (Limits::new(config()), begin());
    let id = node(1);
    assert!(!limits.penalize(now, id, DhtPenaltyReason::Forged));
    assert_eq!(limits.ignored(now, id), None);
    assert!(limits.penalize(now, id, DhtPenaltyReason::Forged));
    let left = Duration::from_secs(600);
    assert_eq!(limits.admit(now, id, 1), DhtAdmission::Ignored { left });
    assert_eq!(limits.ignored(now, node(2)), None);
    let then = now + left;
    assert_eq!(limits.admit(then, id, 1), DhtAdmission::Admitted);
    assert!(!limits.penalize(then, id, DhtPenaltyReason::Forged));
    assert!(limits.penalize(then, id, DhtPenaltyReason::Forged));
    assert_eq!(limits.ignored(then, id), Some(2 * left));
}

#[test]
fn demerits_decay_with_time() {
    let (mut limits, now) = (Limits::new(config()), begin());
    let id = node(1);
    for minute in 0..20 {
        let is_ignored = limits.penalize(now + minute * 500 * SECOND, id, DhtPenaltyReason::Forged);
        assert!(!is_ignored, "one lie in 500 s is forgiven");
    }
    let then = now + 20 * 500 * SECOND;
    assert_eq!(limits.penalty_points(then + 600 * SECOND, id), 0);
}

#[test]
fn limits_ignore_peer_that_floods_requests() {
    let (mut limits, now) = (Limits::new(config()), begin());
    let verdicts: Vec<DhtAdmission> = (0..130).map(|_| limits.admit(now, node(1), 1)).collect();
    let busy =
        verdicts.iter().filter(|verdict| matches!(verdict, DhtAdmission::Busy { .. })).count();
    assert_eq!(busy, 100);
    assert!(matches!(verdicts.last(), Some(DhtAdmission::Ignored { .. })));
}

#[test]
fn limits_evict_honest_peers_before_ignored_peers() {
    let (mut limits, now) = (Limits::new(Config { peers_max: 3, ..config() }), begin());
    assert!(!limits.penalize(now, node(1), DhtPenaltyReason::Forged));
    assert!(limits.penalize(now, node(1), DhtPenaltyReason::Forged));
    for seed in 2..50 {
        assert_eq!(limits.admit(now + SECOND, node(seed), 1), DhtAdmission::Admitted);
        assert!(limits.len() <= 3 && limits.order.len() == limits.len());
    }
    assert!(limits.ignored(now + SECOND, node(1)).is_some());
}

#[test]
fn penalties_exclude_clock_skew() {
    let ago = SECOND;
    assert_eq!(DhtPenaltyReason::of(&ContentRejected::Expired { ago }), None);
    assert_eq!(DhtPenaltyReason::of(&ContentRejected::Forged), Some(DhtPenaltyReason::Forged));
    assert_eq!(DhtPenaltyReason::of(&ContentRejected::FromTheFuture { ahead: ago }), None);
    assert_eq!(
        DhtPenaltyReason::of(&ContentRejected::OtherRealm),
        Some(DhtPenaltyReason::Malformed)
    );
    assert_eq!(
        DhtPenaltyReason::of_misbehaviour(Misbehaviour::WrongKind),
        DhtPenaltyReason::WrongResponse
    );
}

#[test]
fn ignored_peer_stays_ignored_for_the_same_time_after_further_offences() {
    let (mut limits, now) = (Limits::new(Config { demerits_max: 1, ..config() }), begin());
    assert!(limits.penalize(now, node(1), DhtPenaltyReason::Forged));
    assert!(!limits.penalize(now + SECOND, node(1), DhtPenaltyReason::Forged));
    assert_eq!(limits.ignored(now + SECOND, node(1)), Some(599 * SECOND));
}

#[test]
fn idle_peer_is_forgotten_after_an_hour_or_after_two_days_if_it_was_ignored() {
    let ignored_kept = config().ignored_max * 2;
    for (offence, kept) in
        [(DhtPenaltyReason::Stale, IDLE_MAX), (DhtPenaltyReason::Forged, ignored_kept)]
    {
        for (idle, known) in [(kept - SECOND, 2), (kept, 1)] {
            let (mut limits, now) = (Limits::new(Config { demerits_max: 2, ..config() }), begin());
            limits.penalize(now, node(1), offence);
            assert_eq!(limits.admit(now + idle, node(2), 1), DhtAdmission::Admitted);
            assert_eq!(limits.len(), known, "{offence:?}, {idle:?}");
        }
    }
}
