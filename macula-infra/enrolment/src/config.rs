//! Lifetime of certificates, and their renewal.

use std::time::Duration;

use macula_core::settings::{DAY, MINUTE};

macula_core::settings! {
    /// Settings of enrolment and renewal.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct Config {
        /// If true, this node asks an issuer for a new certificate before its own one ends, and writes it to node.pem.
        /// Turn it off where another tool renews that file.
        pub renew: bool = true, false..=true;
        /// For an issuer: validity of the certificates that it issues. Nodes renew theirs after half of this time.
        pub certificate_lifetime: Duration = DAY * 90, MINUTE / 6..=DAY * 3_650;
        /// For an issuer: time after the end of a certificate in which its node can still renew it. A node that was away
        /// for longer needs a new invitation.
        pub grace_period: Duration = DAY * 90, Duration::ZERO..=DAY * 3_650;
    }
}
