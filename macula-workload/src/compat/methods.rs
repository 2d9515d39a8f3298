//! Methods of release 0.1.0 that others have replaced.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::crdt::Crdt;
use crate::identity::{self, EphemeralRealm};
use crate::names::LocateError;
use crate::node::{Builder, StopError};
use crate::remote::{Remote, ReplyTo, ServeError, ServiceRegistration};
use crate::supervision::{ExitReason, Handle};
use crate::transport::tls::Credentials;
use crate::{Config, Node};

impl Config {
    macula_core::renamed! { fn says_the_same(&self, other: &Self) -> bool = same_values; }
}

impl EphemeralRealm {
    macula_core::renamed! {
        fn member(&self) -> Result<Credentials, identity::Error> = issue;
        fn member_as(&self, roles: &[&str]) -> Result<Credentials, identity::Error> = issue_with_roles;
    }
}

#[doc(hidden)]
impl Node {
    macula_core::renamed! {
        async fn locate(&self, name: &str) -> Result<Remote, LocateError> = resolve;
    }

    #[deprecated(note = "use `shutdown`")]
    pub async fn stop(self) -> Result<ExitReason, StopError> {
        self.shutdown().await
    }

    #[deprecated(note = "use `register`, with `scoped` for a name that ends with the result")]
    pub fn serve<M, Q, R>(
        &self,
        name: &str,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> Result<ServiceRegistration, ServeError>
    where
        M: ractor::Message,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.register(name, handle, message).scoped()
    }
}

impl Builder {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `register_crdt`")]
    pub fn replicated<C: Crdt>(self) -> Self {
        self.register_crdt::<C>()
    }
}
