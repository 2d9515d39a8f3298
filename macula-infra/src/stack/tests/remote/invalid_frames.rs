//! Requests and responses that are malformed, incomplete, or beyond the memory budget.

use bytes::Bytes;
use macula_core::wire::{HeaderFlags, Limits, MessageKind, to_body};
use macula_infra_calls::remote::wire::{
    BULK, BulkReply, CALL, CANCEL, CallRequest, FAILURE, REPLY,
};
use macula_infra_calls::remote::{CallError, CallRefusal, Interruption};
use macula_infra_transport::memory::{MemoryPurpose, OverBudget};
use macula_infra_transport::{CloseCode, Closed, EmptyBody, UNSUPPORTED};
use serde_bytes::ByteBuf;

use super::peers::{failure, next, with_peer};
use super::{LONG, MIB, until, zeros};

fn long_request(len: usize) -> CallRequest<'static> {
    let (body, bulk_len) = (serde_bytes::Bytes::new(&[]), u64::try_from(len).ok());
    CallRequest { to: "counter", within_ms: 600_000, body, bulk_len, headers: None, depth: None }
}

#[tokio::test]
async fn request_with_id_of_open_request_is_refused() {
    let (node, mut peer) = with_peer().await;
    peer.ask(1, "slow", &());
    peer.ask(1, "counter", &5);
    let mut frames = peer.answers().await;
    let error = failure(&mut frames, 1).await;
    assert!(matches!(error, CallError::Refused(CallRefusal::Busy(_))), "{error:?}");
    peer.send(CANCEL, 1, &EmptyBody {});
    peer.ask(2, "counter", &1);
    assert_eq!(next(&mut frames, REPLY).await.body, to_body(&1, 8).unwrap());
    drop(peer);
    node.root.stop().await;
}

#[tokio::test]
async fn unknown_frames_of_calls_are_reported_as_unsupported() {
    let (node, mut peer) = with_peer().await;
    peer.send(MessageKind(0x1f), 1, &EmptyBody {});
    assert_eq!(next(&mut peer.control, UNSUPPORTED).await.id, 1);
    peer.send_long(CANCEL, 2, &EmptyBody {}, b"").await;
    assert_eq!(next(&mut peer.control, UNSUPPORTED).await.id, 2);
    drop(peer);
    node.root.stop().await;
}

#[tokio::test]
async fn incomplete_request_is_refused_unless_its_caller_has_reset_it() {
    let (node, mut peer) = with_peer().await;
    let link = node.infra.mesh.links().pop().unwrap();
    let (stream, limits) = (peer.bulks.open().await.unwrap(), Limits::default());
    let (request, body) = (long_request(link.body_len_max()), vec![0; link.body_len_max()]);
    tokio::select! {
        biased;
        () = until(|| link.memory().used() > 0) => {}
        sent = stream.send((CALL, BULK, 1), &request, Bytes::from(body), &limits) => panic!("{sent:?}"),
    }
    until(|| link.in_flight() == 0).await;
    peer.send_long(CALL, 2, &long_request(10), b"short").await;
    let error = failure(&mut peer.answers().await, 2).await.to_string();
    assert!(error.starts_with("refused: busy: cannot read the request: "), "{error}");
    drop(peer);
    node.root.stop().await;
}

#[tokio::test]
async fn request_is_refused_without_memory_for_its_decoded_body() {
    let (node, mut peer) = with_peer().await;
    let link = node.infra.mesh.links().pop().unwrap();
    let taken = [(MemoryPurpose::Call, 32 * MIB), (MemoryPurpose::Body, 64 * MIB - 1)]
        .map(|(purpose, len)| link.memory().try_take(purpose, len).unwrap());
    let overloaded = CallError::Refused(CallRefusal::Overloaded(OverBudget::Node.to_string()));
    peer.ask(1, "counter", &1);
    let mut frames = peer.answers().await;
    assert_eq!(failure(&mut frames, 1).await, overloaded);
    peer.send_long(CALL, 2, &long_request(1), &[1]).await;
    assert_eq!(failure(&mut frames, 2).await, overloaded);
    drop(taken);
    peer.ask(3, "counter", &1);
    assert_eq!(next(&mut frames, REPLY).await.body, to_body(&1, 8).unwrap());
    drop(peer);
    node.root.stop().await;
}

#[tokio::test]
async fn unreadable_response_ends_its_call() {
    let (node, mut peer) = with_peer().await;
    let handle = node.infra.mesh.remote(peer.node).handle::<(), u8>("any").timeout(LONG);
    let call = || {
        let handle = handle.clone();
        tokio::spawn(async move { handle.call(&()).await.unwrap_err() })
    };
    let (first, mut requests) = (call(), peer.answers().await);
    peer.send(FAILURE, next(&mut requests, CALL).await.id, &"text");
    assert!(matches!(first.await.unwrap(), CallError::NotUnderstood(_)));
    let (second, id) = (call(), next(&mut requests, CALL).await.id);
    peer.send_long(REPLY, id, &"text", &[1]).await;
    assert_eq!(second.await.unwrap(), CallError::Interrupted(Interruption::Dropped));
    let link = node.infra.mesh.links().pop().unwrap();
    let _taken = link.memory().try_take(MemoryPurpose::Response, 128 * MIB).unwrap();
    let (third, id) = (call(), next(&mut requests, CALL).await.id);
    peer.send_long(REPLY, id, &BulkReply { bulk_len: 1 }, &[1]).await;
    assert_eq!(third.await.unwrap(), CallError::Interrupted(Interruption::NoMemory));
    drop(peer);
    node.root.stop().await;
}

#[tokio::test]
async fn request_whose_name_exceeds_a_frame_is_not_sent() {
    let (node, peer) = with_peer().await;
    let handle = node.infra.mesh.remote(peer.node).handle::<ByteBuf, ()>(&"x".repeat(MIB));
    for error in [handle.call(&zeros(1)).await.unwrap_err(), handle.monitor().await.unwrap_err()] {
        assert!(matches!(error, CallError::Unsupported(_)), "{error:?}");
    }
    drop(peer);
    node.root.stop().await;
}

#[tokio::test]
async fn peer_that_reads_no_refusals_is_disconnected() {
    let (node, peer) = with_peer().await;
    let link = node.infra.mesh.links().pop().unwrap();
    while link.ended().is_none() {
        for id in 0..1_000 {
            // The peer's own lane ends with the connection.
            drop(peer.rpc.send((CALL, HeaderFlags::default(), id), &()));
        }
        tokio::task::yield_now().await;
    }
    assert_eq!(link.ended(), Some(Closed::Here(CloseCode::Overloaded)));
    node.root.stop().await;
}
