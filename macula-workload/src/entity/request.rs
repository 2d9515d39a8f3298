//! Traits that `#[entity]` or a program implements: the state of an entity, and its requests.

use std::fmt::Debug;

use macula_core::wire;
pub(super) use macula_platform::entity::STATE_REQUEST;
use macula_platform::entity::{EntityMessage, Error};
use serde::Serialize;
use serde::de::value::MapDeserializer;
use serde::de::{self, DeserializeOwned};

use super::context::EntityContext;
use super::versions::StateVersions;

/// Bodies without fields, in MessagePack: the nil of a command without a body, and the empty array of a unit struct.
const EMPTY_BODIES: [&[u8]; 2] = [&[0xc0], &[0x90]];

/// State of a kind of entity. An entity that has no stored state has the default.
///
/// The state is stored with the names of its fields. Give a new field `#[serde(default)]`. A node whose version does not know
/// a stored field keeps it. For other changes of the type, give the state a new [version](StateVersions).
///
/// [`#[entity]`](macro@crate::entity) implements this trait.
#[doc(alias("grain", "virtual actor", "durable object", "DurableStateBehavior"))]
pub trait Entity: Default + Serialize + DeserializeOwned + Send + 'static {
    /// Name of the kind: 1 to 64 ASCII letters, digits, `_` and `-`. Stored data depends on it.
    const KIND: &str;

    /// True if no request with `&self` changes the stored state, for example through a lock, a cell or an atomic.
    /// `#[entity(pure_reads)]` sets this.
    ///
    /// By default, the owner encodes the state after each request to look for a change. With this declaration, a read fails if the
    /// owner finds a change. The owner looks after each read of a state of up to 4 KiB. For a larger one, it looks after the first
    /// read of each type, and then after one of as many reads as the state has such parts. So the average cost of a read does not
    /// grow with the state, but the change of an unchecked read can be lost.
    const HAS_PURE_READS: bool = false;

    /// Returns the version of the state, with the conversions from earlier ones. The default is version 1.
    fn state_versions() -> StateVersions<Self> {
        StateVersions::new(1)
    }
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
    /// Type of the reply. For an outcome that callers handle, such as an illegal move, use a `Result` with
    /// [`typed_error`](Self::typed_error).
    type Reply: Serialize + DeserializeOwned + Send;

    /// True if the request is only for reminders and messages. The owner then refuses each call with [`Error::Forbidden`].
    const IS_PRIVATE: bool = false;

    /// True if the handler only reads the state, as a method with `&self`.
    ///
    /// The owner still looks for a change and stores it, unless the kind declares [`HAS_PURE_READS`](Entity::HAS_PURE_READS).
    const IS_READ_ONLY: bool = false;

    /// Returns the name under which the request is sent and stored: by default that of the type, without its module.
    ///
    /// Override it with the old name when you rename the type.
    #[must_use]
    fn name() -> &'static str {
        let path = std::any::type_name::<Self>().split('<').next().unwrap_or_default();
        path.rsplit(':').next().unwrap_or(path)
    }

    /// Returns the error in a reply that rolls the request back. `#[request(typed_error)]` implements this for a `Result`.
    ///
    /// A caller gets such a reply as any other, but nothing of the request is committed. A message or a reminder has no caller, so
    /// it fails with the text of the error, and is repeated. By default, each reply commits.
    #[must_use]
    fn typed_error(_reply: &Self::Reply) -> Option<&dyn Debug> {
        None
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

/// Returns a request as it is sent and stored.
#[doc(hidden)]
pub fn encode<E: Entity, R: Request<E>>(request: &R) -> Result<EntityMessage, Error> {
    let name = R::name();
    let body = wire::encode_lossless(request, None);
    let body = body.map_err(|error| {
        Error::Invalid(format!("the request {name} cannot be encoded: {error}"))
    })?;

    let message = EntityMessage { name: name.to_owned(), body };
    message.check_body()?;
    Ok(message)
}

/// Reason why a request cannot be decoded from a body without fields.
#[derive(Debug, thiserror::Error)]
enum EmptyBodyError {
    #[error("missing field `{0}`")]
    MissingField(&'static str),
    #[error("the request is no struct with optional fields")]
    Other,
}

impl de::Error for EmptyBodyError {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self::Other
    }

    fn missing_field(field: &'static str) -> Self {
        Self::MissingField(field)
    }
}

/// Decodes a request. An empty body stands for a struct without its optional fields.
pub(super) fn decode<E: Entity, R: Request<E>>(body: &[u8]) -> Result<R, Error> {
    wire::decode(body).or_else(|error| {
        let mut reason = error.to_string();
        if EMPTY_BODIES.contains(&body) {
            let fields = MapDeserializer::<_, EmptyBodyError>::new(std::iter::empty::<((), ())>());
            match R::deserialize(fields) {
                Ok(request) => return Ok(request),
                Err(missing @ EmptyBodyError::MissingField(_)) => reason = missing.to_string(),
                Err(EmptyBodyError::Other) => {}
            }
        }

        let kind = E::KIND;
        let name = R::name();
        Err(Error::Invalid(format!("the request is no {name} of the kind {kind:?}: {reason}")))
    })
}
