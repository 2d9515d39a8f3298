//! Windows, pauses and limits of the queues of a handoff.

use macula_core::settings::ms;
use macula_core::sim::Address;

use super::super::harness::contact;
use super::{KademliaId, KeyedContact, PAUSE, PAUSES_MAX, QUEUED_MAX, TransferItem, Transfers};
use crate::dht::record::tests::begin;

fn peer() -> KeyedContact {
    contact(Address(1)).into()
}

fn item(number: u8) -> TransferItem {
    TransferItem::Record(KademliaId::from_bytes([number; 32]))
}

fn push(transfers: &mut Transfers, count: u8) {
    (0..count).for_each(|number| transfers.push(&peer(), item(number)));
}

fn take(transfers: &mut Transfers) -> Vec<TransferItem> {
    std::iter::from_fn(|| transfers.next(peer().node())).map(|(_, item)| item).collect()
}

#[test]
fn transfer_keeps_64_entries_under_way_and_ends_with_last_response() {
    let (mut transfers, node) = (Transfers::default(), peer().node());
    push(&mut transfers, 66);
    assert_eq!(take(&mut transfers), (0..64).map(item).collect::<Vec<_>>());
    transfers.complete(node);
    assert_eq!(take(&mut transfers), [item(64)]);
    (0..64).for_each(|_| transfers.complete(node));
    assert_eq!((take(&mut transfers), transfers.is_empty()), (vec![item(65)], false));
    transfers.complete(node);
    assert!(transfers.is_empty());
}

#[test]
fn transfer_pauses_four_times_for_busy_node_and_then_gives_up() {
    let (mut transfers, node, mut now) = (Transfers::default(), peer().node(), begin().now);
    push(&mut transfers, 1);
    assert_eq!(take(&mut transfers), [item(0)]);
    for _ in 0..PAUSES_MAX {
        transfers.retry(now, node, item(0));
        now += PAUSE;
        assert_eq!(transfers.poll_timeout(), Some((now, "handoff")));
        assert_eq!((transfers.next_resumed(now - ms(1)), take(&mut transfers)), (None, vec![]));
        assert_eq!(
            (transfers.next_resumed(now), take(&mut transfers)),
            (Some(node), vec![item(0)])
        );
    }
    transfers.retry(now, node, item(0));
    assert_eq!((transfers.is_empty(), transfers.poll_timeout()), (true, None));
}

#[test]
fn full_queue_takes_only_withdrawals_until_entries_are_sent_or_cancelled() {
    let mut transfers = Transfers { queued: QUEUED_MAX - 2, ..Transfers::default() };
    let withdrawal = TransferItem::Withdrawal(peer().key());
    push(&mut transfers, 3);
    transfers.push(&peer(), withdrawal);
    assert_eq!(take(&mut transfers), [withdrawal, item(0), item(1)]);
    push(&mut transfers, 3);
    transfers.cancel(peer().node());
    push(&mut transfers, 3);
    assert_eq!(take(&mut transfers), [item(0), item(1)]);
}
