//! Traits that `#[entity]` or a program implements: the state of an entity, and its requests.

use macula_core::wire;
pub(super) use macula_platform::entity::STATE_REQUEST;
use macula_platform::entity::{EntityMessage, Error};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde::de::value::{self, MapDeserializer};

use super::context::EntityContext;

/// Bodies without fields, in MessagePack: the nil of a command without a body, and the empty array of a unit struct.
const EMPTY_BODIES: [&[u8]; 2] = [&[0xc0], &[0x90]];

/// State of a kind of entity. An entity that has no stored state has the default.
///
/// The state is stored with the names of its fields. Give a new field `#[serde(default)]`. A node whose version does not know
/// a stored field keeps it.
///
/// [`#[entity]`](macro@crate::entity) implements this trait.
#[doc(alias("grain", "virtual actor", "durable object", "DurableStateBehavior"))]
pub trait Entity: Default + Serialize + DeserializeOwned + Send + 'static {
    /// Name of the kind: 1 to 64 ASCII letters, digits, `_` and `-`. Stored data depends on it.
    const KIND: &str;
}

/// Request to the entities of kind `E`: for a call, a message or a reminder.
///
/// [`#[entity]`](macro@crate::entity) implements this trait for each async method. Implement it yourself for a generic request,
/// and add that with [`Entities::on`](super::Entities::on):
///
/// ```
/// use macula_workload::Result;
/// use macula_workload::entity::{Entity, EntityContext, Request};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Reset;
///
/// impl<E: Entity> Request<E> for Reset {
///     type Reply = ();
///
///     async fn handle(self, state: &mut E, _: &mut EntityContext<E>) -> Result<()> {
///         *state = E::default();
///         Ok(())
///     }
/// }
/// ```
pub trait Request<E: Entity>: Serialize + DeserializeOwned + Send + 'static {
    /// Type of the reply. For an outcome that callers handle, such as an illegal move, use a `Result`.
    type Reply: Serialize + DeserializeOwned + Send;

    /// True if the request is only for reminders and messages. The owner then refuses each call with [`Error::Forbidden`].
    const IS_PRIVATE: bool = false;

    /// Returns the name under which the request is sent and stored: by default that of the type, without its module.
    ///
    /// Override it with the old name when you rename the type.
    #[must_use]
    fn name() -> &'static str {
        let path = std::any::type_name::<Self>().split('<').next().unwrap_or_default();
        path.rsplit(':').next().unwrap_or(path)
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
    message.check_body()?;
    Ok(message)
}

/// Decodes a request. An empty body stands for a struct without its optional fields.
pub(super) fn decode<E: Entity, R: Request<E>>(body: &[u8]) -> Result<R, Error> {
    wire::decode(body).or_else(|error| {
        let mut reason = error.to_string();
        if EMPTY_BODIES.contains(&body) {
            let fields = MapDeserializer::<_, value::Error>::new(std::iter::empty::<((), ())>());
            match R::deserialize(fields).map_err(|error| error.to_string()) {
                Ok(request) => return Ok(request),
                Err(missing) if missing.starts_with("missing field") => reason = missing,
                Err(_) => {}
            }
        }

        let kind = E::KIND;
        let name = R::name();
        Err(Error::Invalid(format!("the request is no {name} of the kind {kind:?}: {reason}")))
    })
}
