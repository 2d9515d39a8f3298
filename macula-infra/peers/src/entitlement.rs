//! Voters and relays that the access rules allow.
//!
//! Any member can announce itself in the directory. So each provider of these services is checked
//! against the rules for `advertise` before it is used, as callers do for procedures. If the decision
//! depends on the roles of a provider, this node connects to it, which proves them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::identity::NodeId;
use macula_core::network::{
    AnnouncedProvider, BoxedFuture, NameStore, NameStoreEntry, NameStoreError,
};

use crate::access::{Action, Authorizer, AuthorizerInternals as _, ProtectedResource, Verdict};
use crate::pool::Pool;

/// Time limit of a connection that only proves roles.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns true if a node may provide a service. Connects to the node if that depends on its roles; a
/// node that cannot be reached does not count.
pub async fn may_provide(
    access: &Authorizer,
    pool: &Pool,
    node: NodeId,
    name: ProtectedResource<'_>,
) -> bool {
    let mut verdict = access.verdict(node, Action::Advertise, name);
    if verdict == Verdict::Unknown
        && let Ok(Ok(link)) = tokio::time::timeout(CONNECT_TIMEOUT, pool.link(node)).await
    {
        access.remember(link.link().peer());
        verdict = access.verdict(node, Action::Advertise, name);
    }

    if let Verdict::Denied(reason) = &verdict {
        access.report(node, Action::Advertise, name, reason);
    }
    verdict == Verdict::Allowed
}

/// Directory that returns only providers that the access rules allow.
#[derive(derive_more::Debug)]
#[debug("EntitledDirectory({directory:?})")]
pub struct EntitledDirectory {
    pub directory: Arc<dyn NameStore>,
    pub access: Authorizer,
    pub pool: Pool,
}

impl NameStore for EntitledDirectory {
    fn get<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxedFuture<'a, Result<Option<NameStoreEntry>, NameStoreError>> {
        self.directory.get(name)
    }

    fn put<'a>(
        &'a self,
        name: &'a str,
        value: Bytes,
        expected: Option<u64>,
    ) -> BoxedFuture<'a, Result<u64, NameStoreError>> {
        self.directory.put(name, value, expected)
    }

    fn announce<'a>(
        &'a self,
        name: &'a str,
        metadata: Bytes,
    ) -> BoxedFuture<'a, Result<(), NameStoreError>> {
        let resource = ProtectedResource::Path(name);
        match self.access.verdict(self.access.node(), Action::Advertise, resource) {
            Verdict::Denied(reason) => {
                self.access.report(self.access.node(), Action::Advertise, resource, &reason);
                let reason = format!("this node may not advertise {name:?}: {reason}");
                Box::pin(std::future::ready(Err(NameStoreError::Refused(reason))))
            }
            Verdict::Allowed | Verdict::Unknown => self.directory.announce(name, metadata),
        }
    }

    fn withdraw<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, Result<(), NameStoreError>> {
        self.directory.withdraw(name)
    }

    fn find<'a>(
        &'a self,
        name: &'a str,
        max: usize,
    ) -> BoxedFuture<'a, Result<Vec<AnnouncedProvider>, NameStoreError>> {
        Box::pin(async move {
            let found = self.directory.find(name, max).await?;
            let allowed = found.into_iter().map(|provider| async move {
                let resource = ProtectedResource::Path(name);
                let is_allowed =
                    may_provide(&self.access, &self.pool, provider.node, resource).await;
                is_allowed.then_some(provider)
            });
            Ok(join_all(allowed).await.into_iter().flatten().collect())
        })
    }
}
