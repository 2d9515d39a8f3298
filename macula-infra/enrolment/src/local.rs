//! State of its own node that an issuer needs: settings, credentials, the store and the files.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::identity::{NodeSerial, read_certificate_request};
use macula_infra_discovery::bootstrap;
use macula_infra_discovery::membership::Membership;
use macula_infra_transport::applicant::MESSAGE_LEN_MAX;
use macula_infra_transport::tls::{Credentials, HeldList, ListId, PeerVerifyError, SignedList};
use parking_lot::RwLock;

use crate::config::Config;
use crate::error::Error;
use crate::files::EnrolmentFiles;
use crate::registry::{IssuerRegistry, RecordStore};
use crate::wire::{WireChain, certificates};

/// Maximum length of the lists in the response to an applicant, in bytes. The rest of a message is for their encoding.
const RESPONSE_LISTS_LEN_MAX: usize = MESSAGE_LEN_MAX - 2_048;

/// Dependencies of the enrolment.
#[derive(Debug)]
pub struct EnrolmentParts {
    /// Certificate and trust of the node.
    pub credentials: Credentials,
    /// Members of the mesh.
    pub membership: Membership,
    /// Seeds, at which a node with an expired certificate asks for a new one.
    pub bootstrap: bootstrap::Config,
    /// Realm whose names the node uses.
    pub mesh_realm: String,
    /// Settings of the service.
    pub config: Config,
    /// Files of the node.
    pub files: EnrolmentFiles,
}

/// State of the service that does not depend on connections.
pub(crate) struct LocalState {
    pub(crate) parts: EnrolmentParts,
    /// The store refers back to this service, so it comes later and is removed at the node's end.
    store: RwLock<Option<IssuerRegistry>>,
    /// Numbers of the lists in the node's file. The lock is held during a write, so that the newest lists are written last.
    saved_lists: tokio::sync::Mutex<BTreeMap<ListId, u64>>,
}

impl LocalState {
    pub(crate) fn new(parts: EnrolmentParts) -> Self {
        let saved_lists = parts.credentials.revocations().numbers();
        Self { parts, store: RwLock::default(), saved_lists: saved_lists.into() }
    }

    pub(crate) const fn credentials(&self) -> &Credentials {
        &self.parts.credentials
    }

    pub(crate) fn set_store(&self, store: Option<Arc<dyn RecordStore>>) {
        *self.store.write() = store.map(IssuerRegistry);
    }

    pub(crate) fn registry(&self) -> Result<IssuerRegistry, Error> {
        let missing = || Error::Unavailable("this node has no key-value store".to_owned());
        self.store.read().clone().ok_or_else(missing)
    }

    /// Writes the revocation lists to their file, unless it has them.
    pub(crate) async fn save_lists(&self) -> Result<(), Error> {
        let mut saved = self.saved_lists.lock().await;
        let revocations = self.credentials().revocations();
        let numbers = revocations.numbers();
        if numbers != *saved {
            self.parts.files.save_lists(&revocations).await?;
            *saved = numbers;
        }
        Ok(())
    }

    /// Returns the lists that revoke a chain, for the sender of a request that has the key of the chain.
    pub(crate) fn lists_that_revoke(
        &self,
        request: &[u8],
        chain: &WireChain,
    ) -> Result<Vec<SignedList>, Error> {
        let credentials = self.credentials();
        let sender = read_certificate_request(request).map_err(Error::invalid)?.node;
        let present: Vec<_> =
            certificates(chain)?.iter().filter_map(|one| one.parse().ok()).collect();
        let is_own = present.first().is_some_and(|leaf| leaf.node_id == sender);
        if !is_own || credentials.verify_at_any_time(chain) != Err(PeerVerifyError::Revoked) {
            return Ok(Vec::new());
        }

        let revokes = |list: &&Arc<HeldList>| {
            let mut serials = list.entries.iter().map(|entry| &entry.serial);
            list.nodes().contains(&NodeSerial::of(sender))
                || serials.any(|serial| present.iter().any(|one| one.serial == *serial))
        };
        let revocations = credentials.revocations();
        let mut lists: Vec<&SignedList> =
            revocations.lists().filter(revokes).map(|list| &list.signed).collect();

        // The list of the realm comes first, because it also makes the node leave a stolen issuer.
        lists.sort_by_key(|list| list.issuer.is_some());
        let mut len = 0;
        lists.retain(|list| {
            len += list.der.len() + list.issuer.as_ref().map_or(0, Bytes::len);
            len <= RESPONSE_LISTS_LEN_MAX
        });
        Ok(lists.into_iter().cloned().collect())
    }
}
