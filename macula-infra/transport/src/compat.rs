//! Methods of release 0.1.0 that others have replaced.

use crate::contact::Contact;
use crate::tls::{Credentials, Enforcement, IncompleteCredentials, PeerVerifyError, Trust};

impl Contact {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `without_relayed`")]
    pub fn directly(&self) -> Self {
        self.without_relayed()
    }
}

#[doc(hidden)]
impl Credentials {
    #[deprecated(note = "renamed to `set_trust`")]
    pub fn believe(
        &self,
        trust: Trust,
        enforcement: Enforcement,
    ) -> Result<(), IncompleteCredentials> {
        self.set_trust(trust, enforcement)
    }

    #[deprecated(note = "renamed to `check_own_certificate`")]
    pub fn own_fault(&self) -> Option<PeerVerifyError> {
        self.check_own_certificate()
    }
}
