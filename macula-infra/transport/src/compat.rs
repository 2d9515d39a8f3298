//! Methods of release 0.1.0 that others have replaced.

use crate::contact::Contact;
use crate::tls::{Credentials, Enforcement, IncompleteCredentials, PeerVerifyError, Trust};

impl Contact {
    macula_core::renamed! { fn directly(&self) -> Self = without_relayed; }
}

impl Credentials {
    macula_core::renamed! {
        fn believe(&self, trust: Trust, enforcement: Enforcement) -> Result<(), IncompleteCredentials> = set_trust;
        fn own_fault(&self) -> Option<PeerVerifyError> = check_own_certificate;
    }
}
