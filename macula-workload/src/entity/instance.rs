//! Typed handlers behind the byte interface of the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::supervision::Backoff;
use macula_core::wire::{self, SerializeError};
use macula_platform::entity::{
    EntityAddress, EntityBehavior, EntityInstance, EntityMessage, EntityRuntime, EntityTurn, Error,
    REPLY_LIMITS, StateLabels, TurnOutcome,
};

use super::context::{EntityContext, ProvidedValues};
use super::cron::unwrap_tick;
use super::labels::KindLabels;
use super::request::{self, Entity, Request, STATE_REQUEST};

/// Function that decodes a request, handles it, and encodes the reply.
pub(super) type RequestFn<E> =
    for<'a> fn(Bytes, &'a mut E, &'a mut EntityContext<E>) -> BoxFuture<'a, Result<Bytes, Error>>;

pub(super) fn handle<'a, E: Entity, R: Request<E>>(
    body: Bytes,
    state: &'a mut E,
    cx: &'a mut EntityContext<E>,
) -> BoxFuture<'a, Result<Bytes, Error>> {
    Box::pin(async move {
        let request = request::decode::<E, R>(&body)?;
        let reason = match request.handle(state, cx).await {
            Ok(reply) => match wire::encode_readable(&reply) {
                Ok(reply) => match wire::validate(&reply, &REPLY_LIMITS) {
                    Ok(()) => return Ok(reply),
                    Err(error) => format!("no caller accepts the reply: {error}"),
                },
                Err(error) => format!("the reply cannot be encoded: {error}"),
            },
            Err(crate::Error::Entity(cycle @ Error::Cycle(_))) => return Err(cycle),
            Err(error) => format!("{error:?}"),
        };

        let kind = E::KIND;
        let name = R::name();
        Err(Error::Failed(format!("{kind}/{} has failed to handle {name}: {reason}", cx.id())))
    })
}

/// Function that returns the same bytes for all encodings of a request.
pub(super) type NormalFormFn = fn(&Bytes) -> Option<Vec<u8>>;

pub(super) fn normal_form<E: Entity, R: Request<E>>(body: &Bytes) -> Option<Vec<u8>> {
    wire::normal_form(&request::decode::<E, R>(body).ok()?).ok()
}

pub(super) struct KindHandlers<E> {
    pub(super) runtime: EntityRuntime,
    pub(super) handlers: BTreeMap<&'static str, RequestFn<E>>,
    /// Names of the requests that are refused as calls.
    pub(super) private: BTreeSet<&'static str>,
    pub(super) normal_forms: BTreeMap<&'static str, NormalFormFn>,
    pub(super) labels: KindLabels<E>,
    pub(super) backoff: Backoff,
    pub(super) provided: ProvidedValues,
}

impl<E> KindHandlers<E> {
    /// Returns the handler of a turn; `None` if the turn reads the state.
    fn handler_of(&self, turn: &EntityTurn) -> Result<Option<RequestFn<E>>, Error> {
        let address = &turn.address;
        let name = turn.message.name.as_str();
        let is_refused = |name: &str| turn.is_call() && self.private.contains(name);
        if is_refused(name) {
            return Err(Error::Forbidden(match name {
                STATE_REQUEST => format!("the state of {address} is private: call a request"),
                _ => format!(
                    "the request {name} of {address} is private: only reminders and messages of entities can send it"
                ),
            }));
        }

        let handler = self.handlers.get(name).copied();
        if handler.is_none() && name != STATE_REQUEST {
            let known: Vec<_> =
                self.handlers.keys().copied().filter(|name| !is_refused(name)).collect();
            return Err(Error::Unsupported(format!(
                "the owner of {address} has no handler for {name}, only for: {}. \
                 Host the kind with its `entities()`, or add the request with `Entities::on`",
                known.join(", ")
            )));
        }
        Ok(handler)
    }
}

pub(super) struct TypedBehavior<E>(pub(super) Arc<KindHandlers<E>>);

impl<E> fmt::Debug for TypedBehavior<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.handlers.keys()).finish()
    }
}

impl<E: Entity> EntityBehavior for TypedBehavior<E> {
    fn instantiate(&self) -> Box<dyn EntityInstance> {
        Box::new(TypedInstance { kind: Arc::clone(&self.0), decoded: None })
    }

    fn check_state(&self, address: &EntityAddress, state: Bytes) -> Result<(), Error> {
        DecodedState::<E>::new(address, Some(state)).map(drop)
    }

    fn normal_form(&self, request: &EntityMessage) -> Option<Vec<u8>> {
        self.0.normal_forms.get(request.name.as_str())?(&request.body)
    }

    fn backoff(&self) -> Backoff {
        self.0.backoff
    }

    fn label_names(&self) -> BTreeSet<String> {
        self.label_versions().into_keys().collect()
    }

    fn label_versions(&self) -> BTreeMap<String, String> {
        self.0.labels.stored_versions()
    }

    fn state_labels(&self, of: &EntityAddress, state: &[u8]) -> Result<StateLabels, Error> {
        if self.0.labels.is_empty() {
            return Ok(StateLabels::default());
        }

        let state = decode_state(of, state)?;
        self.0.labels.derive(of, &state)
    }
}

struct TypedInstance<E> {
    kind: Arc<KindHandlers<E>>,
    /// State after the last turn, if that has succeeded.
    decoded: Option<DecodedState<E>>,
}

struct DecodedState<E> {
    value: E,
    stored: Option<Bytes>,
    /// Encoding of the value, which differs from the stored bytes if those have unknown fields or another order.
    baseline: Bytes,
}

impl<E: Entity> DecodedState<E> {
    fn new(address: &EntityAddress, stored: Option<Bytes>) -> Result<Self, Error> {
        let value = match &stored {
            Some(bytes) => decode_state(address, bytes)?,
            None => E::default(),
        };
        let baseline = wire::encode(&value).map_err(|error| unencodable(address, &error))?;
        Ok(Self { value, stored, baseline })
    }

    /// Returns the bytes to store, if the value has changed.
    fn take_change(&mut self) -> Result<Option<Bytes>, SerializeError> {
        let encoded = wire::encode(&self.value)?;
        if encoded == self.baseline {
            return Ok(None);
        }

        let stored = match &self.stored {
            // Bytes that differ from the baseline may have fields of another version, which must stay.
            Some(stored) if *stored != self.baseline => wire::encode_over(&self.value, stored)?,
            // The next activation has to decode the bytes, so the plain encoding is used only if that works.
            _ if wire::decode::<E>(&encoded).is_ok() => encoded.clone(),
            _ => wire::encode_readable(&self.value)?,
        };

        // Equal bytes share one buffer.
        self.baseline = if stored == encoded { stored.clone() } else { encoded };
        self.stored = Some(stored);
        Ok(self.stored.clone())
    }
}

fn decode_state<E: Entity>(address: &EntityAddress, stored: &[u8]) -> Result<E, Error> {
    wire::decode(stored).map_err(|error| {
        Error::Undecodable(format!(
            "the stored state of {address} cannot be decoded, and is kept: {error}"
        ))
    })
}

fn unencodable(address: &EntityAddress, error: &SerializeError) -> Error {
    Error::Failed(format!("the state of {address} cannot be encoded: {error}"))
}

impl<E: Entity> EntityInstance for TypedInstance<E> {
    fn handle(&mut self, mut turn: EntityTurn) -> BoxFuture<'_, Result<TurnOutcome, Error>> {
        Box::pin(async move {
            let actions = unwrap_tick(&mut turn)?;
            let kind = &self.kind;
            let address = &turn.address;
            let handler = kind.handler_of(&turn)?;

            // A handler that fails may leave the value half changed, so the cache stays empty until the handler has succeeded.
            // The cached value counts only if the host passes the bytes that belong to it.
            let cached = self.decoded.take().filter(|decoded| decoded.stored == turn.state);
            let mut state = cached.map_or_else(|| DecodedState::new(address, turn.state), Ok)?;

            let Some(handler) = handler else {
                // The stored bytes also have the fields that only the caller's version knows.
                let state = self.decoded.insert(state);
                let reply = match &state.stored {
                    Some(stored) => stored.clone(),
                    None => wire::encode_readable(&state.value)
                        .map_err(|error| unencodable(address, &error))?,
                };
                return Ok(TurnOutcome { reply, ..TurnOutcome::default() });
            };

            let mut cx = EntityContext::new(
                kind.runtime.clone(),
                address.clone(),
                Arc::clone(&kind.provided),
                turn.attempt,
                turn.barrier,
                turn.user,
            );
            *cx.actions.get_mut() = actions;
            let reply = handler(turn.message.body, &mut state.value, &mut cx).await?;

            let change = state.take_change().map_err(|error| unencodable(address, &error))?;
            self.decoded = Some(state);
            Ok(TurnOutcome { reply, state: change, actions: cx.actions.into_inner() })
        })
    }
}
