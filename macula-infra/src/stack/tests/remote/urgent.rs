//! Requests that a peer sends on the control lane.

use std::sync::Arc;

use macula_core::wire::{HeaderFlags, to_body};
use macula_infra_calls::remote::wire::{CALL, CallRequest, REPLY};

use super::peers::{next, with_peer};
use super::{LONG, MIB, serve_lengths, zeros};
use crate::stack::tests::ports::Echo;

/// Length of the longest urgent body, in bytes.
const URGENT_LEN_MAX: usize = 4_096;

/// Length of the marker before a few thousand bytes in MessagePack.
const MARKER_LEN: usize = 3;

#[tokio::test(flavor = "multi_thread")]
async fn only_short_requests_to_ports_get_their_response_on_the_control_lane() {
    let (node, mut peer) = with_peer().await;
    node.infra.mesh.serve_port("macula/echo", Arc::new(Echo)).unwrap().keep();
    serve_lengths(&node).await;
    let control = peer.control_out.clone();
    let ask = |id, to, body_len: usize| {
        let body = to_body(&zeros(body_len - MARKER_LEN), MIB).unwrap();
        assert_eq!(body.len(), body_len);
        let body = serde_bytes::Bytes::new(&body);
        let call =
            CallRequest { to, within_ms: 60_000, body, bulk_len: None, headers: None, depth: None };
        control.send((CALL, HeaderFlags::default(), id), &call).unwrap();
    };

    ask(1, "~macula/echo", URGENT_LEN_MAX);
    assert_eq!(next(&mut peer.control, REPLY).await.id, 1);

    ask(2, "~macula/echo", URGENT_LEN_MAX + 1);
    let opened = tokio::time::timeout(LONG, peer.answers()).await;
    let mut calls = opened.expect("the response has not taken the lane of calls");
    assert_eq!(next(&mut calls, REPLY).await.id, 2);

    ask(3, "len", URGENT_LEN_MAX);
    assert_eq!(next(&mut calls, REPLY).await.id, 3);
    node.root.stop().await;
}
