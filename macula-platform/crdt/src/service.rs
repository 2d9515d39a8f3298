//! RPC service that accepts frames from other nodes.
//!
//! A request is the length of the bucket's name in two bytes, the name, and a frame. The response
//! is one byte: whether the bucket is held here. An empty frame invites this node to hold the bucket.

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, Caller, RequestHandler, RequestRefusal};

use super::bucket_store::BucketStore;
use super::permissions::{check_bucket, may_evict};
use super::replication::Replica;

/// Response if the frame was accepted.
const ACCEPTED: u8 = 0;

/// Response if the bucket is not held here.
pub(super) const NOT_HELD: u8 = 1;

/// Encodes the request that delivers a frame of a bucket.
pub(super) fn request(bucket: &str, frame: &[u8]) -> Bytes {
    let len = u16::try_from(bucket.len()).unwrap_or(u16::MAX).to_be_bytes();
    [&len, bucket.as_bytes(), frame].concat().into()
}

pub(super) fn parse_request(request: &Bytes) -> Option<(&str, Bytes)> {
    let (len, rest) = request.split_first_chunk()?;
    let (bucket, frame) = rest.split_at_checked(usize::from(u16::from_be_bytes(*len)))?;
    Some((std::str::from_utf8(bucket).ok()?, request.slice_ref(frame)))
}

/// Service that passes the frames of other nodes to the bucket store.
#[derive(Debug, Clone)]
pub(super) struct BucketFrameHandler(pub(super) BucketStore);

fn response(is_held: bool) -> Bytes {
    Bytes::from_static(if is_held { &[ACCEPTED] } else { &[NOT_HELD] })
}

impl BucketFrameHandler {
    /// Passes a frame on at once, so that frames keep their order. Only an invitation waits.
    fn handle(
        &self,
        caller: &Caller,
        request: &Bytes,
    ) -> Result<BoxedFuture<'static, Bytes>, RequestRefusal> {
        let invalid = || RequestRefusal::Failed("invalid replication frame".to_owned());
        let (bucket, frame) = parse_request(request).ok_or_else(invalid)?;
        let from = caller.node();

        if let Err(denial) = check_bucket(caller, bucket) {
            // A member that may no longer use the bucket gets no further changes.
            self.0.receive(from, bucket, Replica::not_member_frame());
            return Err(RequestRefusal::Forbidden(denial.to_string()));
        }

        if frame.is_empty() {
            let store = self.0.clone();
            let bucket = bucket.into();
            return Ok(Box::pin(
                async move { response(store.accept_invitation(from, bucket).await) },
            ));
        }

        let is_held = if may_evict(caller) {
            self.0.receive(from, bucket, frame)
        } else {
            self.0.receive_restricted(from, bucket, frame)
        };
        Ok(Box::pin(std::future::ready(response(is_held))))
    }
}

impl RequestHandler for BucketFrameHandler {
    fn serve(&self, from: NodeId, request: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        let response = self.serve_caller(Caller::unrestricted(from), request);
        Box::pin(async move { response.await.map_err(|refusal| refusal.to_string()) })
    }

    fn serve_caller(
        &self,
        caller: Caller,
        request: Bytes,
    ) -> BoxedFuture<'static, Result<Bytes, RequestRefusal>> {
        let response = self.handle(&caller, &request);
        Box::pin(async move { Ok(response?.await) })
    }
}

#[cfg(test)]
mod tests {
    use super::{parse_request, request};
    use bytes::Bytes;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn frame_request_roundtrips_and_parser_survives_random_bytes(
            bucket in ".{0,40}",
            frame in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let encoded = request(&bucket, &frame);
            prop_assert_eq!(parse_request(&encoded), Some((bucket.as_str(), Bytes::from(frame.clone()))));
            let any = Bytes::from(frame);
            prop_assert!(parse_request(&any).is_none_or(|(bucket, rest)| bucket.len() + rest.len() + 2 == any.len()));
        }
    }
}
