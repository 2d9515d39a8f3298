//! A state of any kind, and the kinds that are known.

mod kinds;
mod node;

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use macula_core::hlc::Timestamp;

use super::context::DotSet;
use super::dot::Dot;
use super::kind::Kind;
use super::traits::{Crdt, Delta, StateChunk, Tidy};
use super::write::MutationContext;
use crate::codec::{Decoder, Encoder, InvalidEncoding, StateDigest};

pub use kinds::Kinds;
pub(crate) use node::UntypedState;

/// State of a key, of any kind.
///
/// The kind need not be [registered](Kinds). The encoding shows how dots, payloads and maps are
/// nested, which is all that a join needs. So a node can join, store, compare and forward what
/// newer nodes write, and only cannot read it. A group can therefore be upgraded node by node,
/// without stale copies or contexts that cannot be claimed.
#[derive(Debug)]
pub struct State(Box<dyn Erased>);

impl State {
    /// Wraps a typed state.
    #[must_use]
    pub fn new<C: Crdt>(state: C) -> Self {
        Self(Box::new(ErasedValue { foreign: None, state }))
    }

    /// Returns the kind.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.0.kind()
    }

    /// Returns the typed state, if it is a `C`.
    #[must_use]
    pub fn of<C: Crdt>(&self) -> Option<&C> {
        let value = (&*self.0 as &dyn Any).downcast_ref::<ErasedValue<C>>()?;
        Some(&value.state)
    }

    /// Returns bottom of the same kind.
    #[must_use]
    pub fn bottom(&self) -> Self {
        Self(self.0.bottom())
    }

    /// Joins `theirs`, as [`Crdt::join`] does. Returns `None` without joining if the kinds differ, or
    /// if only one state was read where the kind was registered.
    pub fn join(&mut self, ours: &DotSet, theirs: &Self, context: &DotSet) -> Option<bool> {
        self.0.join(ours, &*theirs.0, context)
    }

    /// Calls `each` with every live dot.
    pub fn visit(&self, each: &mut dyn FnMut(Dot)) {
        self.0.visit(each);
    }

    /// Returns the live dots.
    #[must_use]
    pub fn dots(&self) -> DotSet {
        self.dots_where(|_| true)
    }

    /// Returns the live dots for which `is_wanted` is true.
    pub(crate) fn dots_where(&self, is_wanted: impl Fn(Dot) -> bool) -> DotSet {
        let mut dots = DotSet::default();
        self.visit(&mut |dot| {
            if is_wanted(dot) {
                dots.insert(dot);
            }
        });
        dots
    }

    /// Returns `true` if no dot is live.
    #[must_use]
    pub fn is_bottom(&self) -> bool {
        self.0.is_bottom()
    }

    /// Returns the approximate size in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.0.weight()
    }

    /// Returns the latest timestamp, or `None` if the state has none or its kind is not registered.
    #[must_use]
    pub fn latest(&self) -> Option<Timestamp> {
        self.0.latest()
    }

    /// See [`Crdt::tidy`].
    #[must_use]
    pub fn tidy(&self, tidy: &Tidy<'_>, write: &mut MutationContext<'_>) -> Option<Delta<Self>> {
        self.0.tidy(tidy, write)
    }

    /// See [`Crdt::piece`].
    #[must_use]
    pub fn piece(&self, from: &[Arc<[u8]>], weight_max: usize) -> StateChunk<Self> {
        self.0.piece(from, weight_max)
    }

    /// Writes the state, without its kind.
    pub fn encode(&self, out: &mut Encoder) {
        self.0.encode(out);
    }

    /// Returns the hash of the kind and the state: equal on two replicas if and only if both are.
    #[must_use]
    pub fn digest(&self) -> StateDigest {
        let mut out = Encoder::default();
        out.kind(&self.kind());
        self.encode(&mut out);
        out.digest()
    }

    fn read<C: Crdt>(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        Ok(Self::new(C::decode(from)?))
    }

    /// Reads a state of a kind that is not known.
    fn read_foreign(kind: &Kind, from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let foreign = Some(Arc::new(kind.clone()));
        Ok(Self(Box::new(ErasedValue { foreign, state: UntypedState::decode(from)? })))
    }
}

impl Clone for State {
    fn clone(&self) -> Self {
        Self(self.0.duplicate())
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.0.equals(&*other.0)
    }
}

/// Type-erased operations of a state.
trait Erased: Any + Debug + Send + Sync {
    fn kind(&self) -> Kind;
    fn bottom(&self) -> Box<dyn Erased>;
    fn duplicate(&self) -> Box<dyn Erased>;
    fn equals(&self, other: &dyn Any) -> bool;
    fn join(&mut self, ours: &DotSet, theirs: &dyn Any, context: &DotSet) -> Option<bool>;
    fn visit(&self, each: &mut dyn FnMut(Dot));
    fn is_bottom(&self) -> bool;
    fn weight(&self) -> usize;
    fn encode(&self, out: &mut Encoder);
    fn piece(&self, from: &[Arc<[u8]>], weight_max: usize) -> StateChunk<State>;
    fn latest(&self) -> Option<Timestamp>;
    fn tidy(&self, tidy: &Tidy<'_>, write: &mut MutationContext<'_>) -> Option<Delta<State>>;
}

/// State, with the name of its kind if that is not registered.
#[derive(Debug, Clone, PartialEq)]
struct ErasedValue<C> {
    foreign: Option<Arc<Kind>>,
    state: C,
}

impl<C: Crdt> Erased for ErasedValue<C> {
    fn kind(&self) -> Kind {
        self.foreign.as_deref().map_or_else(C::kind, Kind::clone)
    }

    fn bottom(&self) -> Box<dyn Erased> {
        Box::new(Self { foreign: self.foreign.clone(), state: C::default() })
    }

    fn duplicate(&self) -> Box<dyn Erased> {
        Box::new(self.clone())
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }

    fn join(&mut self, ours: &DotSet, theirs: &dyn Any, context: &DotSet) -> Option<bool> {
        let theirs: &Self = theirs.downcast_ref()?;
        let is_same_kind = self.foreign == theirs.foreign;
        is_same_kind.then(|| self.state.join(ours, &theirs.state, context))
    }

    fn visit(&self, each: &mut dyn FnMut(Dot)) {
        self.state.visit(each);
    }

    fn is_bottom(&self) -> bool {
        self.state.is_bottom()
    }

    fn weight(&self) -> usize {
        self.state.weight()
    }

    fn encode(&self, out: &mut Encoder) {
        self.state.encode(out);
    }

    fn piece(&self, from: &[Arc<[u8]>], weight_max: usize) -> StateChunk<State> {
        let piece = self.state.piece(from, weight_max);
        let foreign = self.foreign.clone();
        piece.map(|state| State(Box::new(Self { foreign, state })))
    }

    fn latest(&self) -> Option<Timestamp> {
        self.state.latest()
    }

    fn tidy(&self, tidy: &Tidy<'_>, write: &mut MutationContext<'_>) -> Option<Delta<State>> {
        Some(self.state.tidy(tidy, write)?.map(State::new))
    }
}
