//! Permits of connections, over time.

use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::Keypair;

use super::{
    ALLOCATION_LEN, IDLE_WAIT_MAX, MemoryBudget, MemoryPurpose, OverBudget, PeerMemory,
    RETRY_INTERVAL, decoded_len,
};

const MIB: usize = 1 << 20;

/// Two connections of one node, and one of another. A node has 4 MiB for long bodies.
fn connections() -> [PeerMemory; 3] {
    let budget = MemoryBudget::new(8, 1_000, 0);
    [1, 1, 2].map(|seed| budget.of_peer(Some(Keypair::from_seed([seed; 32]).node_id())))
}

#[test]
fn memory_is_counted_by_node_and_not_by_connection() {
    let [one, again, other] = connections();
    let held = one.try_take(MemoryPurpose::Body, 4 * MIB).unwrap();
    assert_eq!(again.try_take(MemoryPurpose::Body, 1).unwrap_err(), OverBudget::Node);
    drop(other.try_take(MemoryPurpose::Body, 4 * MIB).unwrap());
    drop(held);
    drop(again.try_take(MemoryPurpose::Body, 4 * MIB).unwrap());
    assert_eq!((one.used(), other.used()), (0, 0));
}

#[test]
fn attached_permit_lasts_as_long_as_its_bytes() {
    let [one, ..] = connections();
    let body =
        one.try_take(MemoryPurpose::Response, 5).unwrap().attach(Bytes::from_static(b"hello"));
    let part = body.slice(1..3);
    drop(body);
    assert_eq!((&part[..], one.used()), (&b"el"[..], 5));
    drop(part);
    assert_eq!(one.used(), 0);
}

#[test]
fn permit_keeps_its_size_if_there_is_no_memory_for_more() {
    let [one, ..] = connections();
    let mut permit = one.empty_permit(MemoryPurpose::Body);
    permit.resize(3 * MIB).unwrap();
    permit.resize(5 * MIB).unwrap_err();
    assert_eq!(one.used(), 3 * MIB);
    permit.resize(MIB).unwrap();
    assert_eq!(one.used(), MIB);
}

#[tokio::test(start_paused = true)]
async fn body_waits_for_memory_and_is_refused_after_its_time() {
    let [one, again, _] = connections();
    let wait = Duration::from_secs(1);
    let held = one.try_take(MemoryPurpose::Body, 4 * MIB).unwrap();
    let begun = TokioClock.now();
    assert_eq!(again.take(MemoryPurpose::Body, MIB, 9 * wait).await.unwrap_err(), OverBudget::Node);
    assert_eq!(TokioClock.now() - begun, IDLE_WAIT_MAX);
    // While another body is received, the first handler may not have begun.
    let (begun, receiving) = (TokioClock.now(), again.receive());
    assert_eq!(again.take(MemoryPurpose::Body, MIB, 9 * wait).await.unwrap_err(), OverBudget::Node);
    assert_eq!(TokioClock.now() - begun, 9 * wait);
    drop(receiving);
    // Memory that another connection releases is noticed as well.
    let begun = TokioClock.now();
    let release = async move {
        tokio::time::sleep(wait / 2).await;
        drop(held);
    };
    let (taken, again, ()) = tokio::join!(
        one.take(MemoryPurpose::Body, MIB, wait),
        again.take(MemoryPurpose::Body, MIB, wait),
        release
    );
    assert!(taken.is_ok() && again.is_ok());
    assert!(TokioClock.now() - begun <= wait / 2 + RETRY_INTERVAL);
}

#[test]
fn decoded_length_has_overhead_of_small_elements() {
    assert_eq!(decoded_len(&[0xa0; 100]), 100);
    let texts = [&[0xdc, 0x10, 0x00][..], &[0xa0; 4_096]].concat();
    assert!(decoded_len(&texts) > ALLOCATION_LEN * 4_096);
    let numbers = [&[0xdc, 0x10, 0x00][..], &[0x07; 4_096]].concat();
    assert!(decoded_len(&numbers) < 4_200);
}

#[test]
fn empty_body_is_admitted_when_memory_is_used_up() {
    let [one, ..] = connections();
    let _held = one.try_take(MemoryPurpose::Body, 4 * MIB).unwrap();
    let _empty = one.try_take(MemoryPurpose::Body, 0).unwrap();
    assert_eq!(one.used(), 4 * MIB);
}
