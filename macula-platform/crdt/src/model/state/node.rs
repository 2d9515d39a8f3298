//! States of unknown kinds, as far as their encoding describes them.

use std::sync::Arc;

use crate::codec::{Decoder, Encoder, InvalidEncoding, Tag};
use crate::context::DotSet;
use crate::dot::Dot;
use crate::kind::Kind;
use crate::store::DotFun;
use crate::traits::{Crdt, StateChunk};
use crate::types::OrMap;

/// A node of the encoding.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) enum UntypedState {
    /// Nothing, of whatever shape.
    #[default]
    Bottom,
    Dots(DotFun<()>),
    Payloads(DotFun<Arc<[u8]>>),
    Map(OrMap<Self>),
}

/// Evaluates the same expression for each shape, and another one for bottom.
macro_rules! for_shape {
    ($state:expr, $inner:ident => $value:expr, $bottom:expr) => {
        match $state {
            UntypedState::Bottom => $bottom,
            UntypedState::Dots($inner) => $value,
            UntypedState::Payloads($inner) => $value,
            UntypedState::Map($inner) => $value,
        }
    };
}

impl UntypedState {
    /// Returns the rank of the shape, which decides if two nodes differ in shape. Only a faulty
    /// program produces such nodes.
    const fn rank(&self) -> u8 {
        match self {
            Self::Bottom => 0,
            Self::Dots(_) => 1,
            Self::Payloads(_) => 2,
            Self::Map(_) => 3,
        }
    }

    /// Returns bottom of the same shape.
    fn emptied(&self) -> Self {
        match self {
            Self::Bottom => Self::Bottom,
            Self::Dots(_) => Self::Dots(DotFun::default()),
            Self::Payloads(_) => Self::Payloads(DotFun::default()),
            Self::Map(_) => Self::Map(OrMap::default()),
        }
    }
}

impl Crdt for UntypedState {
    /// Returns a placeholder. No state is stored under it, since a node has the kind of its state.
    fn kind() -> Kind {
        const { Kind::new("node") }
    }

    fn join(&mut self, ours: &DotSet, theirs: &Self, context: &DotSet) -> bool {
        if matches!(self, Self::Bottom) {
            *self = theirs.emptied();
        }

        match (&mut *self, theirs) {
            (Self::Dots(own), Self::Dots(theirs)) => own.join(ours, theirs, context),
            (Self::Payloads(own), Self::Payloads(theirs)) => own.join(ours, theirs, context),
            (Self::Map(own), Self::Map(theirs)) => own.join(ours, theirs, context),
            (Self::Dots(own), Self::Bottom) => own.join(ours, &DotFun::default(), context),
            (Self::Payloads(own), Self::Bottom) => own.join(ours, &DotFun::default(), context),
            (Self::Map(own), Self::Bottom) => own.join(ours, &OrMap::default(), context),
            (own, theirs) if own.rank() < theirs.rank() => {
                *self = theirs.clone();
                true
            }
            _ => false,
        }
    }

    fn visit(&self, each: &mut dyn FnMut(Dot)) {
        for_shape!(self, state => state.visit(each), ());
    }

    fn is_bottom(&self) -> bool {
        for_shape!(self, state => state.is_bottom(), true)
    }

    fn weight(&self) -> usize {
        for_shape!(self, state => state.weight(), 0)
    }

    fn encode(&self, out: &mut Encoder) {
        for_shape!(self, state => state.encode(out), out.bottom());
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let (tag, len) = from.node()?;
        Ok(match tag {
            Tag::Dots if len == 0 => Self::Bottom,
            Tag::Dots => Self::Dots(DotFun::decode_parts(from, len)?),
            Tag::Payloads => Self::Payloads(DotFun::decode_parts(from, len)?),
            Tag::Map | Tag::Part | Tag::Range => Self::Map(OrMap::decode_parts(from, tag, len)?),
        })
    }

    fn piece(&self, from: &[Arc<[u8]>], weight_max: usize) -> StateChunk<Self> {
        match self {
            Self::Map(map) => map.piece(from, weight_max).map(Self::Map),
            Self::Bottom | Self::Dots(_) | Self::Payloads(_) => {
                StateChunk { state: self.clone(), next: None }
            }
        }
    }
}
