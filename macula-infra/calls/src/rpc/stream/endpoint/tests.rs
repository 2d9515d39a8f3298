//! Repeated, misplaced and malformed events at the endpoints of a stream.

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::FutureExt as _;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::settings::HOUR;
use macula_infra_peers::harness::{PoolNode, linked};
use macula_infra_transport::{CloseCode, Closed};

use super::super::wire::{CREDIT, OPEN};
use super::{StreamEndpoint, StreamTimeouts, StreamTransport};
use crate::remote::CallError;

/// Byte with which no encoded value begins.
const MALFORMED: &[u8] = &[0xc1];

fn timeouts() -> StreamTimeouts {
    StreamTimeouts { deadline: TokioClock.now() + HOUR, idle: HOUR }
}

#[test]
fn stream_keeps_first_failure_at_both_endpoints() {
    let [opener, acceptor] = StreamEndpoint::pair(timeouts());
    let failure = |text: &str| CallError::Failed(text.to_owned());

    acceptor.fail(failure("first"));
    acceptor.fail(failure("second"));

    for endpoint in [opener, acceptor] {
        assert_eq!(endpoint.accepted().now_or_never(), Some(Err(failure("first"))));
    }
}

#[test]
fn stream_stays_open_if_its_acceptor_finishes() {
    let [opener, acceptor] = StreamEndpoint::pair(timeouts());
    acceptor.accept();

    acceptor.finish();

    assert_eq!(acceptor.send(b"item").now_or_never(), Some(Ok(())));
    let item = opener.next(&mut VecDeque::new()).now_or_never();
    assert_eq!(item, Some(Ok(Some(Bytes::from_static(b"item")))));
}

#[test]
fn local_stream_never_waits_for_capacity() {
    let [opener, _acceptor] = StreamEndpoint::pair(timeouts());
    assert_eq!(opener.capacity().now_or_never(), Some(()));
}

#[test]
fn local_stream_ignores_misplaced_frame_and_malformed_credit() {
    let [opener, acceptor] = StreamEndpoint::pair(timeouts());

    opener.frame(OPEN, &[]);
    opener.frame(CREDIT, MALFORMED);
    assert_eq!(opener.accepted().now_or_never(), None);

    acceptor.accept();
    assert_eq!(opener.accepted().now_or_never(), Some(Ok(())));
}

#[tokio::test]
async fn malformed_credit_closes_connection_even_if_log_limit_is_reached() {
    let node = PoolNode::start(1).await;
    let (_peer, link) = linked(&node, 2).await;
    let guard = node.pool.link(link.node()).await.unwrap();
    let endpoint = StreamEndpoint::new(1, None, StreamTransport::Link(guard), timeouts());
    while link.may_log() {}

    endpoint.frame(CREDIT, MALFORMED);

    assert_eq!(link.ended(), Some(Closed::Here(CloseCode::Protocol)));
    drop(endpoint);
    node.root.stop().await;
}
