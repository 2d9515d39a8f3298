//! Bodies on streams of their own.

use std::time::Duration;

use bytes::Bytes;
use macula_core::wire::{Limits, MessageKind};

use super::{BarePeer, endpoint, framed};
use crate::memory::{MemoryBudget, MemoryPurpose};
use crate::transport::lane::{BULK, ReadError, TypedStream};

#[tokio::test]
async fn body_is_accepted_only_with_announced_length() {
    let (acceptor, mut incoming) = endpoint(1, 1).await;
    let peer = BarePeer::dial(2, 1, acceptor.listening()[0]).await;
    let (_handle, mut streams, _control, _out) = incoming.recv().await.unwrap().into_parts();
    let memory = MemoryBudget::default().of_peer(None);
    for (sent, expected) in [
        ("123", Err(ReadError::Truncated)),
        ("1234", Ok(Bytes::from("1234"))),
        ("12345", Err(ReadError::TooLong { len: 5, max: 4 })),
    ] {
        let mut out = peer.open(framed(&[BULK], MessageKind(0x10), &[])).await;
        let stream = streams.next().await.unwrap().named(Limits::default()).await.unwrap();
        let TypedStream::Bulk(bulk) = stream else { panic!("{stream:?}") };
        let (_about, body) = bulk.about().await.unwrap();
        out.send(sent.into()).await.unwrap();
        out.finish().unwrap();
        let read = body.read((4, 100), &memory, (MemoryPurpose::Body, Duration::ZERO)).await;
        assert_eq!(read.map(|(body, _permit)| body), expected);
        assert_eq!(memory.used(), 0);
    }
}
