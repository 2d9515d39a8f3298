//! Credentials of an [applicant](crate::applicant), and the admission of applicants by a member.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::identity::{Certificate, Keypair, NodeId, Validity, applicant_certificate};

use super::{Credentials, IncompleteCredentials, KeyAndChain};
use crate::tls::trust::{Enforcement, Trust};

/// Maximum length of an applicant's certificate, in bytes.
const CERTIFICATE_LEN_MAX: usize = 1_024;

/// Validity of an applicant's certificate, which no node checks.
const VALIDITY: Validity =
    Validity { not_before: Duration::ZERO, not_after: Duration::from_secs(1) };

/// Handler of the requests of applicants.
pub trait ApplicantHandler: Send + Sync {
    /// Returns the response to a request. The sender has proved nothing but its address.
    fn respond(&self, from: IpAddr, request: Bytes) -> BoxFuture<'_, Bytes>;
}

#[doc(hidden)]
impl Credentials {
    /// Creates credentials that only dial members of the realm with one of these keys, and only as an applicant.
    ///
    /// # Errors
    ///
    /// [`IncompleteCredentials::Key`] if the key cannot sign its certificate.
    pub fn of_applicant(
        key: &Keypair,
        realm_keys: Vec<NodeId>,
    ) -> Result<Self, IncompleteCredentials> {
        let certificate = applicant_certificate(key, VALIDITY)
            .map_err(|error| IncompleteCredentials::Key(error.to_string()))?;
        let own = KeyAndChain { key: key.clone(), chain: vec![certificate] };

        let accepts_none = Trust::NodeId { allow: BTreeSet::new(), token: None };
        let clock = Box::new(Duration::default);
        Self::create(&own, accepts_none, Enforcement::Enforce, Some(realm_keys), clock)
    }

    /// Sets the handler of applicants. Only the first call has an effect.
    pub fn serve_applicants(&self, handler: Weak<dyn ApplicantHandler>) {
        drop(self.0.applicants.set(handler));
    }

    /// Returns the handler for a peer with this chain, if the peer is an applicant.
    ///
    /// A realm without issuers has no use for applicants, so its nodes refuse them in the handshake, like any stranger.
    pub(crate) fn handler_of_applicant(
        &self,
        chain: &[impl AsRef<[u8]>],
    ) -> Option<Arc<dyn ApplicantHandler>> {
        let [leaf] = chain else { return None };
        let has_issuers = self.0.state.load().revocations.issuers().next().is_some();
        if !has_issuers || leaf.as_ref().len() > CERTIFICATE_LEN_MAX {
            return None;
        }

        let leaf = Certificate::from_der(leaf.as_ref()).ok()?;
        if !leaf.is_applicant() {
            return None;
        }
        self.0.applicants.get()?.upgrade()
    }
}
