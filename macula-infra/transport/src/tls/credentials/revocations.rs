//! Revocation lists that peers send, beside those of the node's own files.

use macula_core::identity::{Certificate, X509Fields};

use super::{Credentials, State};
use crate::tls::refusal::PeerVerifyError;
use crate::tls::revocation_set::{ListRefusal, RevocationSet, SignedList};
use crate::tls::verify::verify_own;

#[doc(hidden)]
impl Credentials {
    /// Returns the lists that this node shares with its peers.
    #[must_use]
    pub fn revocations(&self) -> RevocationSet {
        self.0.state.load().revocations.clone()
    }

    /// Returns the certificates of the realm's authorities. Empty without a realm.
    #[must_use]
    pub fn authorities(&self) -> Vec<Certificate> {
        let state = self.0.state.load();
        state.trust.realm().map(|realm| realm.authorities.clone()).unwrap_or_default()
    }

    /// Puts a list into effect. Connections to the nodes that it revokes are closed.
    ///
    /// # Errors
    ///
    /// [`ListRefusal`]; nothing changed.
    pub fn add_list(&self, list: SignedList) -> Result<(), ListRefusal> {
        let _changing = self.0.changing.lock();
        let old = self.0.state.load_full();
        let realm = old.configured.realm().ok_or(ListRefusal::Foreign)?;

        let mut revocations = old.revocations.clone();
        let added = revocations.add(list, realm)?;
        let name = added.to_string();

        let state =
            State::new(old.own.clone(), old.configured.clone(), revocations, old.enforcement);
        self.store(state, "revocation_list", name);
        Ok(())
    }

    /// Returns true if a list revokes the node of a chain, even if its certificate has expired.
    ///
    /// No signature is verified unless a list has a serial number of the chain, so the check suits all members at once.
    #[must_use]
    pub fn is_revoked(&self, chain: &[impl AsRef<[u8]>]) -> bool {
        let state = self.0.state.load();
        if state.revocations.revokes(chain) {
            return true;
        }
        if state.listed_serials.is_empty() {
            return false;
        }

        let is_listed =
            chain.iter().filter_map(fields).any(|one| state.listed_serials.contains(&one.serial));
        // Two authorities may use the same serial number, so only the whole verification is certain.
        is_listed && self.verify_at_any_time(chain) == Err(PeerVerifyError::Revoked)
    }

    /// Verifies that the realm has issued a chain and has not revoked it. The chain need not be valid now.
    ///
    /// # Errors
    ///
    /// The first [`PeerVerifyError`] that applies.
    pub fn verify_at_any_time(&self, chain: &[impl AsRef<[u8]>]) -> Result<(), PeerVerifyError> {
        let state = self.0.state.load();
        if state.trust.realm().is_none() {
            return Err(PeerVerifyError::UnknownIssuer);
        }

        // All certificates of a usable chain are valid at the latest of their beginnings.
        let beginnings = chain.iter().filter_map(fields).map(|one| one.validity.not_before);
        verify_own(&state.trust, chain, beginnings.max().unwrap_or_default())?;
        if state.revocations.revokes(chain) {
            return Err(PeerVerifyError::Revoked);
        }
        Ok(())
    }
}

fn fields(der: impl AsRef<[u8]>) -> Option<X509Fields> {
    Certificate::from_der(der.as_ref()).ok()?.parse().ok()
}
