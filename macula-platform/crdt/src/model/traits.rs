//! Trait of all replicated types, and their deltas.

use std::fmt::Debug;
use std::sync::Arc;

use macula_core::hlc::Timestamp;
use macula_core::replica::ReplicaId;

use super::context::DotSet;
use super::dot::Dot;
use super::kind::Kind;
use super::write::MutationContext;
use crate::codec::{Decoder, Encoder, InvalidEncoding};

/// State-based replicated type that tracks causality by dots: each part of a state stems from
/// updates, whose dots are *live* in it.
///
/// A replica has a state and the [`DotSet`] of all updates that it has seen. A dot that is in the
/// context but not live in the state was removed, which needs no other record. Two replicas are
/// joined by [`join`](Self::join), and then by [`DotSet::join`], in this order. As in Almeida,
/// Shoker and Baquero, *Delta state replicated data types* (JPDC 2018).
///
/// # Laws
///
/// For all states with their contexts, joining is commutative, associative and idempotent. A live
/// dot stays unless the other side has seen it and does not have it. Decoding returns what was
/// encoded, and equal states have equal bytes.
///
/// Types obey these laws if they are composed of [`DotFun`](super::store::DotFun),
/// [`OrMap`](crate::types::OrMap) and [`Pair`](crate::types::Pair), for which
/// [`crdt_type!`](crate::crdt_type) exists. A type that keeps only some survivors of a join, for
/// example the one with the greatest timestamp, breaks them. A dropped one may be all that is left
/// once a replica that had not seen it removes the others.
///
/// # Mutators
///
/// Mutators are functions of the state that change nothing and return a [`Delta`]. The caller
/// applies the delta by joining it.
pub trait Crdt: Debug + Clone + Default + PartialEq + Send + Sync + 'static {
    /// Returns the name of the type, the same on all nodes.
    fn kind() -> Kind;

    /// Joins `theirs`, with the context `context`, into this state, with the context `ours`.
    /// Returns `true` if this state changed. `ours` is the context *before* joining.
    ///
    /// `theirs` is a state or a delta; both are joined in the same way.
    fn join(&mut self, ours: &DotSet, theirs: &Self, context: &DotSet) -> bool;

    /// Calls `each` with every live dot, in any order.
    fn visit(&self, each: &mut dyn FnMut(Dot));

    /// Returns `true` if no dot is live. The state is then like one that was never written.
    fn is_bottom(&self) -> bool;

    /// Returns the approximate size in memory, in bytes, without iterating over elements. The size
    /// is at least the encoded length, apart from what [an encoder](Encoder) writes only once.
    fn weight(&self) -> usize;

    /// Writes the state as one node, see [`codec`](crate::codec).
    fn encode(&self, out: &mut Encoder);

    /// Reads a node.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not an output of `encode`.
    fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding>;

    /// Returns the chunk of the state that begins at `from` and has at most the size `weight_max`,
    /// if it can be divided so far. The path of the first chunk is empty.
    ///
    /// A chunk is joined like the whole state, with the context of the whole. Once all chunks are
    /// joined so is the whole state, even if it changed meanwhile.
    fn piece(&self, from: &[Arc<[u8]>], weight_max: usize) -> StateChunk<Self> {
        let _ = (from, weight_max);
        StateChunk { state: self.clone(), next: None }
    }

    /// Returns the latest timestamp, or `None` if the state has none.
    fn latest(&self) -> Option<Timestamp> {
        None
    }

    /// Returns a delta that removes data that no member needs any more, or `None` if there is none.
    fn tidy(&self, tidy: &Tidy<'_>, write: &mut MutationContext<'_>) -> Option<Delta<Self>> {
        let _ = (tidy, write);
        None
    }

    /// Returns the live dots.
    #[must_use]
    fn dots(&self) -> DotSet {
        let mut dots = DotSet::default();
        self.visit(&mut |dot| {
            dots.insert(dot);
        });
        dots
    }

    /// Returns a delta that removes all local data, and no concurrent updates.
    #[must_use]
    fn reset(&self) -> Delta<Self> {
        Delta { state: Self::default(), context: self.dots() }
    }
}

/// Chunk of a state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateChunk<S> {
    /// Part of the state, with the range for which it is complete.
    pub state: S,
    /// Start of the next chunk, or `None` if this is the last.
    pub next: Option<StatePath>,
}

/// Path in a state: a key of a map, a key of the map under it, and so on.
pub type StatePath = Vec<Arc<[u8]>>;

impl<S> StateChunk<S> {
    /// Converts the chunk to one of a type that wraps the state.
    #[must_use]
    pub fn map<T>(self, wrap: impl FnOnce(S) -> T) -> StateChunk<T> {
        StateChunk { state: wrap(self.state), next: self.next }
    }
}

/// Change of a state: the new data, with the dots that it adds and those that it replaces.
///
/// Each dot of the context is live in the state, was live below one of its keys, or was never live.
/// The last are dots of changes that only remove data. Deltas may be lost, duplicated and
/// reordered. A lost one leaves a gap in the context.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Delta<S> {
    /// New data.
    pub state: S,
    /// Dots of the new data, and of the data that it replaces.
    pub context: DotSet,
}

impl<S> Delta<S> {
    /// Converts the delta to one of a type that wraps the state.
    #[must_use]
    pub fn map<T>(self, wrap: impl FnOnce(S) -> T) -> Delta<T> {
        Delta { state: wrap(self.state), context: self.context }
    }

    /// Returns `true` if the delta changes nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.context.is_empty()
    }
}

impl<C: Crdt> Delta<C> {
    /// Merges a later delta into this one. Returns `true` if this one changed.
    pub fn join(&mut self, later: &Self) -> bool {
        let changed = self.state.join(&self.context, &later.state, &later.context);
        self.context.join(&later.context) || changed
    }

    /// Returns this delta with a later one merged into it.
    pub(crate) fn merged(mut self, later: Self) -> Self {
        self.join(&later);
        self
    }
}

/// Knowledge about the whole group, which [`Crdt::tidy`] uses.
#[derive(Debug, Clone, Copy)]
pub struct Tidy<'a> {
    /// Causally stable dots: every member has seen them and everything before them. The author of
    /// every update still in flight had seen them too.
    pub stable: &'a DotSet,
    /// Replicas that no longer write, and whose updates every member has seen. Two members may
    /// compact their data concurrently, so the result must not depend on the member.
    pub departed: &'a [ReplicaId],
}

impl Tidy<'_> {
    /// Returns `true` if the node of a departed replica has left the bucket in order. Then `stable`
    /// has the replica's greatest possible dot.
    pub(crate) fn has_left(&self, replica: ReplicaId) -> bool {
        self.stable.contains(Dot { replica, counter: u64::MAX })
    }
}
