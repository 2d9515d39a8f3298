//! Decoded copy of a state, which an entity's actor keeps between its turns.
//!
//! A change is found by encoding the value before and after a handler. A request that only reads needs neither encoding.

use bytes::Bytes;
use macula_core::wire;
use macula_platform::entity::{EntityAddress, Error, VersionedState, store_collections};

use super::mutability::has_interior_mutability;
use super::request::Entity;
use super::versions::StateCodecError;

pub(super) struct DecodedState<E> {
    value: E,
    stored: Option<Bytes>,
    /// Encoding of the value, once a handler could change it. Differs from the stored value if that has unknown fields, another
    /// order or another version.
    baseline: Option<Bytes>,
    /// True from the start of a handler that can change the value, until the change is taken.
    may_differ: bool,
    /// Result of [`has_interior_mutability`], once a request has read this value.
    has_interior_mutability: Option<bool>,
}

impl<E: Entity> DecodedState<E> {
    pub(super) fn new(address: &EntityAddress, stored: Option<Bytes>) -> Result<Self, Error> {
        let value = match &stored {
            Some(bytes) => decode_state(address, bytes)?,
            None => E::default(),
        };
        Ok(Self { value, stored, baseline: None, may_differ: false, has_interior_mutability: None })
    }

    /// Returns true if the value belongs to these bytes of the host.
    ///
    /// The host passes the buffer that it has loaded or got from the last change, so no content is compared. The copy in
    /// `stored` keeps that buffer alive, so no other state can have its address.
    pub(super) fn belongs_to(&self, state: Option<&Bytes>) -> bool {
        let buffer = |bytes: &Bytes| bytes.as_ptr_range();
        self.stored.as_ref().map(buffer) == state.map(buffer)
    }

    /// Returns true if a handler may have left the value half changed.
    pub(super) const fn may_differ(&self) -> bool {
        self.may_differ
    }

    /// Returns the value for a handler.
    pub(super) fn lend(&mut self, is_read_only: bool) -> Result<&mut E, StateCodecError> {
        let probe = || has_interior_mutability(&self.value);
        self.may_differ = !is_read_only || *self.has_interior_mutability.get_or_insert_with(probe);

        if self.may_differ && self.baseline.is_none() {
            self.baseline = Some(wire::encode(&self.value)?);
        }
        Ok(&mut self.value)
    }

    /// Returns the bytes to store, if the value has changed. With `overwrites`, nothing of the stored bytes is kept.
    pub(super) fn take_change(
        &mut self,
        overwrites: bool,
    ) -> Result<Option<Bytes>, StateCodecError> {
        let overwrites = overwrites && self.stored.is_some();
        let may_differ = std::mem::take(&mut self.may_differ);
        if !may_differ && !overwrites {
            return Ok(None);
        }

        let encoded = store_collections(|| wire::encode(&self.value))?;
        if self.baseline.as_ref() == Some(&encoded) && !overwrites {
            return Ok(None);
        }

        let versions = E::state_versions();
        let before =
            if overwrites { None } else { self.stored.as_deref().map(VersionedState::parse) };
        let value = match before.filter(|before| before.version == versions.current()) {
            // Bytes that differ from the baseline may have fields of another release, which must stay.
            Some(before) if Some(before.value) != self.baseline.as_deref() => {
                wire::encode_over(&self.value, before.value)?
            }
            // The next activation has to decode the bytes, so the plain encoding is used only if that works.
            _ if wire::decode::<E>(&encoded).is_ok() => encoded.clone(),
            _ => wire::encode_readable(&self.value)?,
        };
        let stored = versions.stored_form(value, before)?;

        // Equal bytes share one buffer.
        let is_shared = stored.ends_with(&encoded);
        self.baseline =
            Some(if is_shared { stored.slice(stored.len() - encoded.len()..) } else { encoded });
        self.has_interior_mutability = None;

        if overwrites && self.stored.as_ref() == Some(&stored) {
            return Ok(None);
        }
        self.stored = Some(stored);
        Ok(self.stored.clone())
    }

    /// Returns the reply to a request for the state. A caller that knows about versions sends its own in the `body`.
    pub(super) fn state_reply(&self, address: &EntityAddress, body: &[u8]) -> Result<Bytes, Error> {
        let state = match &self.stored {
            // The stored bytes also have the fields that only the caller's release knows.
            Some(stored) => stored.clone(),
            None => E::state_versions()
                .encode(&self.value)
                .map_err(|error| unencodable(address, &error))?,
        };

        // A caller up to release 0.3.0 would skip the tag as an unknown field, and might return the default state.
        if VersionedState::is_tagged(&state) && wire::decode::<u32>(body).is_err() {
            return Err(Error::Conflict(format!(
                "the state of {address} has a version, which the caller's release of Macula cannot read: \
                 upgrade the caller, or call a request"
            )));
        }
        Ok(state)
    }
}

pub(super) fn decode_state<E: Entity>(address: &EntityAddress, stored: &[u8]) -> Result<E, Error> {
    E::state_versions().decode(stored).map_err(|error| {
        Error::Undecodable(format!(
            "the stored state of {address} cannot be decoded, and is kept: {error}"
        ))
    })
}

pub(super) fn unencodable(address: &EntityAddress, error: &dyn std::error::Error) -> Error {
    Error::Failed(format!("the state of {address} cannot be encoded: {error}"))
}
