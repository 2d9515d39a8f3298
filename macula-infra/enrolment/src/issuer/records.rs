//! Records of the certificates that an issuer has signed.
//!
//! A renewal must not depend on the store, so the issuer records it afterwards.

use std::collections::BTreeMap;

use macula_core::identity::{Certificate, NodeId, NodeSubject, Validity};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::SERIALS_MAX;
use crate::error::Error;
use crate::local::LocalState;
use crate::registry::{CertifiedNodeRecord, ReadRecord};
use crate::wire::WireChain;

/// Maximum number of renewals that wait for the store. A further one is recorded at the next renewal of its node.
const UNRECORDED_MAX: usize = 16_384;

/// Renewed certificates that the store does not have yet.
#[derive(Debug, Default)]
pub(super) struct UnrecordedChains {
    chains: Mutex<BTreeMap<NodeId, (NodeSubject, WireChain)>>,
    added: Notify,
}

impl UnrecordedChains {
    pub(super) fn add(&self, subject: NodeSubject, chain: WireChain) {
        let mut chains = self.chains.lock();
        if chains.len() < UNRECORDED_MAX || chains.contains_key(&subject.node) {
            chains.insert(subject.node, (subject, chain));
            self.added.notify_one();
        }
    }

    /// Waits until a certificate may have been added.
    pub(super) async fn added(&self) {
        self.added.notified().await;
    }

    /// Records the certificates that wait now. After an error, the rest keeps waiting.
    pub(super) async fn record(&self, local: &LocalState) -> Result<(), Error> {
        let waiting: Vec<(NodeSubject, WireChain)> = self.chains.lock().values().cloned().collect();
        for (subject, chain) in waiting {
            if !record_renewal(local, &subject, &chain).await? {
                return Err(Error::Unavailable("another issuer has changed a record".to_owned()));
            }

            // The node may have renewed again meanwhile.
            let mut chains = self.chains.lock();
            if chains.get(&subject.node).is_some_and(|(_, latest)| *latest == chain) {
                chains.remove(&subject.node);
            }
        }
        Ok(())
    }
}

/// Returns the node of a chain, and the validity of its certificate. Nothing is verified.
pub(crate) fn subject_of(chain: &[impl AsRef<[u8]>]) -> Option<(NodeSubject, Validity)> {
    let leaf = Certificate::from_der(chain.first()?.as_ref()).ok()?;
    Some((NodeSubject::of(&leaf).ok()?, leaf.parse().ok()?.validity))
}

/// Returns the node that has the name of a record: one that is not revoked, and can still renew its certificate.
pub(super) fn holder(
    local: &LocalState,
    record: &ReadRecord<CertifiedNodeRecord>,
) -> Option<NodeId> {
    let chain = &record.value.as_ref()?.chain;
    let (subject, valid) = subject_of(chain)?;

    let credentials = local.credentials();
    let renewable_until = valid.not_after.saturating_add(local.parts.config.grace_period);
    let is_held =
        credentials.now() <= renewable_until && credentials.verify_at_any_time(chain).is_ok();
    is_held.then_some(subject.node)
}

/// Returns the record of a node's new certificate. `token` is that of an enrolment.
pub(super) fn successor(
    earlier: Option<&CertifiedNodeRecord>,
    node: NodeId,
    chain: WireChain,
    token: Option<NodeId>,
) -> CertifiedNodeRecord {
    let Some(earlier) = earlier.filter(|record| is_of(record, node)) else {
        return CertifiedNodeRecord { chain, earlier_serials: Vec::new(), token };
    };

    let mut earlier_serials = earlier.serials();
    earlier_serials.truncate(SERIALS_MAX - 1);
    CertifiedNodeRecord { chain, earlier_serials, token: token.or(earlier.token) }
}

pub(super) fn is_of(record: &CertifiedNodeRecord, node: NodeId) -> bool {
    subject_of(&record.chain).is_some_and(|(subject, _valid)| subject.node == node)
}

/// Records a renewed certificate. Returns false if another issuer has changed the record meanwhile.
async fn record_renewal(
    local: &LocalState,
    subject: &NodeSubject,
    chain: &WireChain,
) -> Result<bool, Error> {
    let registry = local.registry()?;
    let named = match &subject.name {
        Some(name) => Some(registry.named(name).await?),
        None => None,
    };
    // The realm's key can give one name to two nodes.
    let is_free =
        |record: &ReadRecord<_>| holder(local, record).is_none_or(|node| node == subject.node);
    let record = match named.filter(is_free) {
        Some(record) => record,
        None => registry.unnamed(subject).await?,
    };

    // Another issuer may have recorded a later renewal while this one waited for the store.
    let renewal_time =
        |chain: &WireChain| Certificate::from_der(chain.first()?.as_ref()).ok()?.renewal_time();
    let own = record.value.as_ref().filter(|earlier| is_of(earlier, subject.node));
    if own.is_some_and(|earlier| renewal_time(&earlier.chain) >= renewal_time(chain)) {
        return Ok(true);
    }

    let next = successor(own, subject.node, chain.clone(), None);
    registry.commit(vec![record.replaced_by(&next)?]).await
}
