//! Reasons that a peer receives when the pool ends its connection.

use macula_core::clock::Clock as _;
use macula_infra_transport::harness::message_of;
use macula_infra_transport::{Closed, Goodbye, kind};

use super::*;
use crate::harness::{PoolNode, linked};

#[tokio::test]
async fn peer_learns_reason_of_drain_and_close() {
    let (node, inbox, now) = (PoolNode::start(1).await, InputQueue::new(8), TokioClock.now());
    let pool = node.pool.clone();
    let mut effects = PoolEffects { pool, dials: BTreeMap::new(), peers: 0 };
    let reasons = [
        (CloseReason::Idle, "idle", CloseCode::Done),
        (CloseReason::Evicted, "evicted", CloseCode::Done),
        (CloseReason::Lifetime, "lifetime", CloseCode::Done),
        (CloseReason::Slow, "slow", CloseCode::Done),
        (CloseReason::Duplicate, "duplicate", CloseCode::Duplicate),
        (CloseReason::Stale, "stale", CloseCode::Duplicate),
        (CloseReason::Overloaded, "overloaded", CloseCode::Overloaded),
        (CloseReason::Surplus, "too many connections", CloseCode::Overloaded),
        (CloseReason::Stopping, "stopping", CloseCode::Stopping),
    ];
    for (seed, (reason, text, code)) in (2..).zip(reasons) {
        let (mut peer, link) = linked(&node, seed).await;
        effects.apply(now, Output::Drain { conn: link.id, reason }, &inbox);
        assert_eq!(message_of::<Goodbye>(&mut peer.control, kind::GOODBYE).await.why, text);
        effects.apply(now, Output::Close { conn: link.id, reason }, &inbox);
        assert_eq!(peer.closed().await, Closed::There(code));
    }
    effects.apply(now, Output::Retire { conn: ConnId(99), unused_since: now }, &inbox);
    assert!(inbox.is_empty(), "an unknown connection has responded");
    node.root.stop().await;
}
