//! Limits of sizes, rates and remembered peers, and their counters.

use macula_core::rate_limit::TokenRate;

use super::*;
use crate::dht::wire::{BODY_LEN_MAX, OPS_MAX};

/// Completes an operation with a peer.
fn exchange(bench: &mut Bench, seed: u8) {
    bench.peer = node(seed);
    bench.submit(0, ms(5000));
    let (id, ops) = bench.sent().remove(0);
    bench.answer(id, &ops);
    assert_eq!(bench.ended().len(), 1);
}

#[test]
fn unusable_config_is_clamped() {
    let config = Config {
        window: 0,
        batch_max: OPS_MAX + 1,
        request_len_max: BODY_LEN_MAX,
        attempts_max: 0,
        timeout_max: ms(1),
        ..Config::default()
    }
    .bounded();
    assert_eq!((config.window, config.batch_max, config.attempts_max), (1, OPS_MAX, 1));
    assert_eq!(
        (config.request_len_max, config.timeout_max),
        (BODY_LEN_MAX - 32, config.timeout_min)
    );
}

#[test]
fn operations_are_taken_up_to_size_limits_and_counted() {
    let len = op(0).encoded_len();
    let mut bench =
        Bench::new(Config { request_len_max: len, bytes_max: 2 * len, ..with_window(1) });
    let op_ids = [0, 1, 2].map(|number| bench.submit(number, ms(100)));
    assert_eq!(bench.ended(), [(op_ids[2], DhtOperationOutcome::Busy(DhtRequestLimit::All))]);
    let stats = bench.requests.stats();
    assert_eq!((stats.submitted, stats.busy, stats.timed_out), (3, 1, 0));
    assert_eq!((stats.pending, stats.pending_bytes, stats.peers), (2, 2 * len, 1));
}

#[test]
fn sent_queued_and_overdue_operations_time_out_at_their_deadlines() {
    let mut bench = Bench::new(with_window(1));
    for within_ms in [100, 100, 0] {
        bench.submit(0, ms(within_ms));
    }
    bench.wait(ms(99));
    assert_eq!((bench.ended().len(), bench.requests.stats().timed_out), (1, 1));
    bench.wait(ms(1));
    assert_eq!((bench.ended().len(), bench.requests.stats().timed_out), (2, 3));
}

#[test]
fn batch_skips_cancelled_operation_and_stays_within_request_size() {
    let mut bench =
        Bench::new(Config { request_len_max: 2 * op(0).encoded_len(), ..with_window(1) });
    let op_ids = [0, 1, 2, 3, 4].map(|number| bench.submit(number, ms(5000)));
    bench.requests.cancel(op_ids[2]);
    let (id, ops) = bench.sent().remove(0);
    bench.answer(id, &ops);
    assert_eq!(bench.drain().0, [(RequestId(1), vec![op(1), op(3)])]);
}

#[test]
fn operations_wait_beyond_half_the_burst_of_peer() {
    let (mut bench, cost) = (Bench::new(with_window(8)), op(0).cost());
    bench.requests =
        bench.requests.with_rate_limit(TokenRate { per_s: 10 * cost, burst: 4 * cost });
    for number in 0..3 {
        bench.submit(number, ms(5000));
    }
    assert_eq!(bench.sent().len(), 2);
    assert_eq!(bench.requests.poll_timeout(), Some((bench.now + ms(100), "flush")));
    bench.wait(ms(100));
    assert_eq!(bench.sent(), [(RequestId(2), vec![op(2)])]);
}

#[test]
fn failure_of_earlier_request_does_not_end_retried_operation() {
    let mut bench = Bench::new(with_window(1));
    bench.submit(0, ms(5000));
    bench.wait(ms(1000));
    bench.requests.on_undelivered(bench.now, RequestId(0), DhtOutboundFailure::Lost);
    assert_eq!(bench.ended(), []);
}

#[test]
fn second_response_to_first_request_of_incarnation_is_misbehaviour() {
    let mut bench = Bench::new(with_window(1));
    bench.requests.resume(RequestId(7));
    exchange(&mut bench, 1);
    bench.answer(RequestId(7), &[op(0)]);
    assert_eq!(bench.requests.stats().misbehaved, 1);
}

#[test]
fn idle_peer_is_forgotten_after_an_hour_or_at_limit() {
    for (peers_max, idle_ms, peers) in [(2, 3_599_999, 2), (2, 3_600_000, 1), (1, 0, 1)] {
        let mut bench = Bench::new(Config { peers_max, ..with_window(1) });
        exchange(&mut bench, 1);
        bench.wait(ms(idle_ms));
        exchange(&mut bench, 2);
        assert_eq!(bench.requests.stats().peers, peers, "{idle_ms} ms");
    }
}

#[test]
fn peer_with_pending_request_is_kept_beyond_limit() {
    let mut bench = Bench::new(Config { peers_max: 1, ..with_window(1) });
    bench.submit(0, ms(5000));
    bench.sent();
    exchange(&mut bench, 2);
    assert_eq!(bench.requests.stats().peers, 2);
}

#[test]
fn request_goes_to_latest_known_addresses() {
    let mut bench = Bench::new(with_window(2));
    exchange(&mut bench, 1);
    let moved = Contact::new(node(1), [SocketAddr::from(([10, 0, 0, 2], 1))]);
    for given in [moved.clone(), Contact::new(node(1), [])] {
        bench.requests.submit(bench.now, &given, op(0), bench.now + ms(5000));
        let Some(Output::Send { to, .. }) = bench.requests.poll_output() else {
            panic!("not sent")
        };
        assert_eq!(to, moved);
    }
}

#[test]
fn late_response_does_not_queue_retried_operation_twice() {
    let mut bench = Bench::new(Config { fixed_delay: Some(ms(100)), ..Config::default() });
    bench.submit(0, ms(5000));
    bench.wait(ms(100));
    assert_eq!(bench.sent(), [(RequestId(0), vec![op(0)])]);
    // The request times out, and its retry waits for the fixed delay.
    bench.wait(ms(1000));
    assert_eq!((bench.drain().0.len(), bench.requests.stats().retries), (0, 1));
    let results = vec![OpResult::Refused(DhtRejectReason::NoRoom)];
    bench.requests.on_response(bench.now, bench.peer, RequestId(0), Some(results));
    bench.wait(ms(100));
    assert_eq!(bench.sent(), [(RequestId(1), vec![op(0)])]);
}

#[test]
fn lost_connection_ends_late_operation_of_evicted_peer() {
    let mut bench = Bench::new(Config { peers_max: 1, attempts_max: 1, ..with_window(1) });
    let op_id = bench.submit(0, ms(5000));
    bench.wait(ms(1000));
    assert_eq!(bench.ended(), []);
    exchange(&mut bench, 2);
    bench.requests.on_connection_lost(bench.now, node(1), false);
    let lost = DhtOperationOutcome::Undelivered(DhtOutboundFailure::Lost);
    assert_eq!(bench.ended(), [(op_id, lost)]);
    assert_eq!(bench.requests.stats().peers, 1);
}
