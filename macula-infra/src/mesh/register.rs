//! Serving an actor under a name.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use macula_infra_calls::names::Resolver;
use macula_infra_calls::remote::{CallHandler, ServeError, ServiceRegistration};

/// Name of an actor, which is served once this is awaited.
///
/// The name then lasts as long as the node. The future ends when other nodes can find the name, or after three seconds if
/// the directory is not available. The name is then published later.
#[derive(derive_more::Debug)]
#[debug("RegisterBuilder {{ name: {name:?}, .. }}")]
#[must_use = "the name is served when this is awaited"]
pub struct RegisterBuilder<'a> {
    pub(super) names: &'a Resolver,
    pub(super) name: Arc<str>,
    pub(super) handler: Arc<dyn CallHandler>,
}

impl RegisterBuilder<'_> {
    /// Serves the name at once, until the result is dropped. Does not wait for the directory.
    ///
    /// # Errors
    ///
    /// [`ServeError`]; nothing changed.
    pub fn scoped(self) -> Result<ServiceRegistration, ServeError> {
        self.names.calling().served.serve_actor(&self.name, self.handler)
    }
}

impl<'a> IntoFuture for RegisterBuilder<'a> {
    type Output = Result<(), ServeError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let published = self.names.wait_for_publication(Arc::clone(&self.name));
        let served = self.scoped().map(ServiceRegistration::keep);
        Box::pin(async move {
            served?;
            published.await;
            Ok(())
        })
    }
}
