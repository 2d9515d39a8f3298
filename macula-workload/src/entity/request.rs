//! Traits that programs implement: the state of an entity, and its requests.

use macula_core::wire;
use macula_platform::entity::{EntityMessage, Error};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::context::EntityContext;

/// State of a kind of entity. An entity that has no stored state has the default.
///
/// The state is stored with the names of its fields. Give a new field `#[serde(default)]`. A node whose version does not know
/// a stored field keeps it.
pub trait Entity: Default + Serialize + DeserializeOwned + Send + 'static {
    /// Name of the kind: 1 to 64 ASCII letters, digits, `_` and `-`. Stored data depends on it.
    const KIND: &str;
}

/// Request to the entities of kind `E`: for a call, a message or a reminder.
pub trait Request<E: Entity>: Serialize + DeserializeOwned + Send + 'static {
    /// Type of the reply. For an outcome that callers handle, such as an illegal move, use a `Result`.
    type Reply: Serialize + DeserializeOwned + Send;

    /// Returns the name under which the request is sent and stored: by default that of the type, without its module.
    ///
    /// Override it with the old name when you rename the type.
    #[must_use]
    fn name() -> &'static str {
        let path = std::any::type_name::<Self>().split('<').next().unwrap_or_default();
        path.rsplit("::").next().unwrap_or(path)
    }

    /// Handles the request. An entity handles one request at a time.
    ///
    /// After `Ok`, the changed state and all that was asked of `cx` are committed together, and then the reply is sent.
    ///
    /// # Errors
    ///
    /// After an error or a panic nothing is committed. A caller gets [`Error::Failed`]; a message or a reminder is repeated.
    fn handle(
        self,
        state: &mut E,
        cx: &mut EntityContext<E>,
    ) -> impl Future<Output = crate::Result<Self::Reply>> + Send;
}

pub(super) fn encode<E: Entity, R: Request<E>>(request: &R) -> Result<EntityMessage, Error> {
    let name = R::name();
    let body = wire::encode_readable(request);
    let body = body.map_err(|error| {
        Error::Invalid(format!("the request {name} cannot be encoded: {error}"))
    })?;
    let message = EntityMessage { name: name.to_owned(), body };
    message.check_body().map(|()| message)
}
