//! Revocation lists that peers send, beside those of the node's own files.

use macula_core::identity::Certificate;

use super::{Credentials, State};
use crate::close::Side;
use crate::tls::refusal::PeerVerifyError;
use crate::tls::revocation_set::{ListRefusal, RevocationSet, SignedList};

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
    pub fn is_revoked(&self, chain: &[Vec<u8>]) -> bool {
        let state = self.0.state.load();
        if state.revocations.revokes(chain) {
            return true;
        }
        if state.listed_serials.is_empty() {
            return false;
        }

        let fields = |der: &Vec<u8>| Certificate::from_der(der.as_slice()).ok()?.parse().ok();
        let Some(leaf) = chain.first().and_then(fields) else { return false };
        let is_listed =
            chain.iter().filter_map(fields).any(|one| state.listed_serials.contains(&one.serial));

        // Two authorities may use the same serial number, so only the whole verification is certain.
        let while_valid = self.now().max(leaf.validity.not_before).min(leaf.validity.not_after);
        is_listed
            && self.judge_at(Side::Acceptor, None, chain, while_valid)
                == Err(PeerVerifyError::Revoked)
    }
}
