//! The kinds that a node can read.

use std::collections::BTreeMap;
use std::fmt::Debug;

use super::State;
use crate::codec::{Decoder, InvalidEncoding};
use crate::kind::Kind;
use crate::traits::Crdt;
use crate::types::{
    DwFlag, EwFlag, GCounter, GSet, LwwElementSet, LwwRegister, MvRegister, OrMap, OrSet, PnCounter,
};

/// The kinds that a node can read: all of [`types`](crate::types), maps to them, and those of
/// the user.
///
/// ```
/// use macula_platform_crdt::Crdt;
/// use macula_platform_crdt::state::Kinds;
/// use macula_platform_crdt::types::{OrMap, OrSet};
///
/// type Rooms = OrMap<OrMap<OrSet>>;
/// let kinds = Kinds::default().with::<Rooms>();
/// assert_eq!(Rooms::kind().to_string(), "or-map(or-map(or-set))");
/// assert!(kinds.knows(&Rooms::kind()));
/// ```
#[derive(Clone)]
pub struct Kinds(BTreeMap<Kind, StateDecodeFn>);

type StateDecodeFn = fn(&mut Decoder<'_>) -> Result<State, InvalidEncoding>;

impl Default for Kinds {
    fn default() -> Self {
        Self(BTreeMap::new())
            .and_map::<LwwRegister>()
            .and_map::<MvRegister>()
            .and_map::<GCounter>()
            .and_map::<PnCounter>()
            .and_map::<GSet>()
            .and_map::<OrSet>()
            .and_map::<LwwElementSet>()
            .and_map::<EwFlag>()
            .and_map::<DwFlag>()
    }
}

impl Kinds {
    /// Adds the kind of a type. A kind that is already registered is read as this type from now on.
    #[must_use]
    pub fn with<C: Crdt>(mut self) -> Self {
        self.0.insert(C::kind(), State::read::<C>);
        self
    }

    /// Adds the kinds of a type and of maps to it.
    fn and_map<C: Crdt>(self) -> Self {
        self.with::<C>().with::<OrMap<C>>()
    }

    /// Returns `true` if a kind is registered.
    #[must_use]
    pub fn knows(&self, kind: &Kind) -> bool {
        self.0.contains_key(kind)
    }

    /// Reads a state of a kind. If the kind is not registered, the state can be joined with others
    /// of its kind, stored and encoded, but not read.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not a state of that kind.
    pub fn decode(&self, kind: &Kind, from: &mut Decoder<'_>) -> Result<State, InvalidEncoding> {
        match self.0.get(kind) {
            Some(read) => read(from),
            None => State::read_foreign(kind, from),
        }
    }
}

impl Debug for Kinds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
