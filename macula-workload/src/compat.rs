//! Methods of release 0.1.0 that others have replaced.

use crate::crdt::Crdt;
use crate::identity::{self, EphemeralRealm};
use crate::names::LocateError;
use crate::node::Builder;
use crate::remote::Remote;
use crate::transport::tls::Credentials;
use crate::{Config, Node};

impl Config {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `same_values`")]
    pub fn says_the_same(&self, other: &Self) -> bool {
        self.same_values(other)
    }
}

impl EphemeralRealm {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `issue`")]
    pub fn member(&self) -> Result<Credentials, identity::Error> {
        self.issue()
    }
}

impl Node {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `resolve`")]
    pub async fn locate(&self, name: &str) -> Result<Remote, LocateError> {
        self.resolve(name).await
    }
}

impl Builder {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `register_crdt`")]
    pub fn replicated<C: Crdt>(self) -> Self {
        self.register_crdt::<C>()
    }
}
