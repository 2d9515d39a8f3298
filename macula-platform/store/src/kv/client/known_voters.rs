//! Service by which a client tells a founder the voters that it knows.
//!
//! Voters withdraw their announcements when they stop gracefully. Then only their clients know of the cluster.

use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, RequestClient, RequestClientError, RequestHandler};

use super::Kv;
use crate::kv::voters::VOTERS_MAX;
use crate::kv::wire;
use crate::kv::wire::RawNodeId;

/// Responds to each request with the voters that a client has found last.
#[derive(Debug)]
pub(crate) struct KnownVotersServer(pub(crate) Kv);

impl RequestHandler for KnownVotersServer {
    fn serve(&self, _from: NodeId, _request: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        let voters = self.0.inner.router.voters.found_voters();
        let voters: Vec<RawNodeId> = voters.into_iter().map(Into::into).collect();
        Box::pin(std::future::ready(wire::write(&voters).map_err(|error| error.to_string())))
    }
}

/// Asks a client for the voters that it knows. Returns `None` if it does not respond.
pub(crate) async fn voters_known_to(
    call: &dyn RequestClient,
    client: NodeId,
    timeout: Duration,
) -> Option<Vec<NodeId>> {
    let voters: Vec<RawNodeId> = match call.call(client, Bytes::new(), timeout).await {
        // Bootstrap nodes and nodes of release 0.1.0 lack the service.
        Err(RequestClientError::NotServed(_) | RequestClientError::Forbidden(_)) => Vec::new(),
        response => wire::read(&response.ok()?).ok()?,
    };
    Some(voters.into_iter().take(VOTERS_MAX).filter_map(|voter| voter.node().ok()).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use macula_core::identity::NodeId;
    use macula_core::network::{BoxedFuture, RequestClient, RequestClientError};
    use macula_platform_storage::harness::node;

    use super::voters_known_to;

    /// Client whose calls all have the same response.
    #[derive(Debug)]
    struct FixedResponse(&'static [u8]);

    impl RequestClient for FixedResponse {
        fn call(
            &self,
            _to: NodeId,
            _request: Bytes,
            _within: Duration,
        ) -> BoxedFuture<'_, Result<Bytes, RequestClientError>> {
            Box::pin(std::future::ready(Ok(Bytes::from_static(self.0))))
        }
    }

    #[tokio::test]
    async fn client_with_unreadable_response_counts_as_silent() {
        let known = voters_known_to(&FixedResponse(b"\xc1"), node(1), Duration::MAX).await;
        assert_eq!(known, None);
    }
}
