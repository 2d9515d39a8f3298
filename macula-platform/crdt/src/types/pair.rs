//! Pair of two types.

use std::sync::Arc;

use macula_core::hlc::Timestamp;

use crate::codec::{Decoder, Encoder, InvalidEncoding, Tag};
use crate::context::DotSet;
use crate::dot::Dot;
use crate::kind::Kind;
use crate::limits::UpdateRefused;
use crate::traits::{Crdt, Delta, StateChunk, StatePath, Tidy};
use crate::write::MutationContext;

/// The keys under which the two are encoded, as entries of a map.
const KEYS: [&[u8]; 2] = [&[0], &[1]];

/// Encoded size in bytes of the keys and their number.
const KEYS_WEIGHT: usize = 8;

/// Two values of two types that are changed and removed together. Records are composed of pairs.
///
/// A pair is encoded and joined as a map with two keys.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Pair<A, B> {
    first: A,
    second: B,
    /// Values whose dots the context has. `None` if the pair is whole: then it has the dots of both.
    covered: Option<PairParts>,
}

/// Selection among the two values of a pair.
#[derive(Debug, Clone, Copy, PartialEq)]
struct PairParts {
    first: bool,
    second: bool,
}

impl PairParts {
    const FIRST: Self = Self { first: true, second: false };
    const SECOND: Self = Self { first: false, second: true };
    const BOTH: Self = Self { first: true, second: true };
}

impl<A: Crdt, B: Crdt> Pair<A, B> {
    /// Returns the first value.
    #[must_use]
    pub const fn first(&self) -> &A {
        &self.first
    }

    /// Returns the second value.
    #[must_use]
    pub const fn second(&self) -> &B {
        &self.second
    }

    /// Returns a delta that changes the first value.
    ///
    /// # Errors
    ///
    /// The error of `change`.
    pub fn update_first(
        &self,
        write: &mut MutationContext<'_>,
        change: impl FnOnce(&A, &mut MutationContext<'_>) -> Result<Delta<A>, UpdateRefused>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        Ok(Self::of_first(change(&self.first, write)?))
    }

    /// Returns a delta that changes the second value.
    ///
    /// # Errors
    ///
    /// The error of `change`.
    pub fn update_second(
        &self,
        write: &mut MutationContext<'_>,
        change: impl FnOnce(&B, &mut MutationContext<'_>) -> Result<Delta<B>, UpdateRefused>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        Ok(Self::of_second(change(&self.second, write)?))
    }

    fn of_first(delta: Delta<A>) -> Delta<Self> {
        delta.map(|first| Self { first, second: B::default(), covered: Some(PairParts::FIRST) })
    }

    fn of_second(delta: Delta<B>) -> Delta<Self> {
        delta.map(|second| Self { first: A::default(), second, covered: Some(PairParts::SECOND) })
    }
}

/// Joins one of the two values. A delta that does not cover it copies the other side's value.
fn join_one<C: Crdt>(
    own: &mut C,
    is_covered: bool,
    ours: &DotSet,
    theirs: &C,
    context: &DotSet,
) -> bool {
    if is_covered {
        return own.join(ours, theirs, context);
    }
    *own = theirs.clone();
    true
}

impl<A: Crdt, B: Crdt> Crdt for Pair<A, B> {
    fn kind() -> Kind {
        A::kind().paired(&B::kind())
    }

    fn join(&mut self, ours: &DotSet, theirs: &Self, context: &DotSet) -> bool {
        let own = self.covered.unwrap_or(PairParts::BOTH);
        let other = theirs.covered.unwrap_or(PairParts::BOTH);

        let mut changed = false;
        if other.first {
            changed |= join_one(&mut self.first, own.first, ours, &theirs.first, context);
        }
        if other.second {
            changed |= join_one(&mut self.second, own.second, ours, &theirs.second, context);
        }

        let is_whole = self.covered.is_none() || theirs.covered.is_none();
        self.covered = if is_whole {
            None
        } else {
            Some(PairParts { first: own.first || other.first, second: own.second || other.second })
        };
        changed
    }

    fn visit(&self, each: &mut dyn FnMut(Dot)) {
        self.first.visit(each);
        self.second.visit(each);
    }

    fn is_bottom(&self) -> bool {
        self.first.is_bottom() && self.second.is_bottom()
    }

    fn weight(&self) -> usize {
        KEYS_WEIGHT + self.first.weight() + self.second.weight()
    }

    fn encode(&self, out: &mut Encoder) {
        let tag = if self.covered.is_some() { Tag::Part } else { Tag::Map };
        let PairParts { first, second } = self.covered.unwrap_or_else(|| PairParts {
            first: !self.first.is_bottom(),
            second: !self.second.is_bottom(),
        });
        if !first && !second {
            return out.bottom();
        }

        out.node(tag, usize::from(first) + usize::from(second));
        let [first_key, second_key] = KEYS;
        if first {
            out.bytes(first_key);
            self.first.encode(out);
        }
        if second {
            out.bytes(second_key);
            self.second.encode(out);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let (tag, len) = from.node()?;
        match tag {
            Tag::Dots if len == 0 => Ok(Self::default()),
            Tag::Map | Tag::Part => from.nested(tag, |from| Self::decode_parts(from, tag, len)),
            Tag::Dots | Tag::Payloads | Tag::Range => {
                Err(from.form("unexpected node type for this kind"))
            }
        }
    }

    fn piece(&self, from: &[Arc<[u8]>], weight_max: usize) -> StateChunk<Self> {
        if from.is_empty() && self.weight() <= weight_max {
            return StateChunk { state: self.clone(), next: None };
        }

        let [first_key, second_key] = KEYS;
        let prefixed = |key: &[u8], path: StatePath| [key.into()].into_iter().chain(path).collect();
        let covered = self.covered.unwrap_or(PairParts::BOTH);
        let (key, inside) = from.split_first().map_or((first_key, from), |(key, rest)| (key, rest));

        if key == first_key && covered.first {
            let StateChunk { state, next } = self.first.piece(inside, weight_max);
            let state = Self::of_first(Delta { state, context: DotSet::default() }).state;
            let next = match next {
                Some(next) => Some(prefixed(first_key, next)),
                None => covered.second.then(|| prefixed(second_key, StatePath::new())),
            };
            return StateChunk { state, next };
        }

        let inside = if key == second_key { inside } else { &[] };
        let StateChunk { state, next } = self.second.piece(inside, weight_max);
        let state = Self::of_second(Delta { state, context: DotSet::default() }).state;
        StateChunk { state, next: next.map(|next| prefixed(second_key, next)) }
    }

    fn latest(&self) -> Option<Timestamp> {
        self.first.latest().max(self.second.latest())
    }

    fn tidy(&self, tidy: &Tidy<'_>, write: &mut MutationContext<'_>) -> Option<Delta<Self>> {
        let first = self.first.tidy(tidy, write).map(Self::of_first);
        let second = self.second.tidy(tidy, write).map(Self::of_second);
        first.into_iter().chain(second).reduce(Delta::merged)
    }
}

impl<A: Crdt, B: Crdt> Pair<A, B> {
    fn decode_parts(from: &mut Decoder<'_>, tag: Tag, len: u64) -> Result<Self, InvalidEncoding> {
        let mut pair = Self::default();
        let mut has_first = false;
        let mut has_second = false;
        let [first_key, second_key] = KEYS;
        for _ in 0..len {
            let key = from.bytes("a key of a pair", 1)?;
            let is_bottom = if key == first_key && !has_first && !has_second {
                has_first = true;
                pair.first = A::decode(from)?;
                pair.first.is_bottom()
            } else if key == second_key && !has_second {
                has_second = true;
                pair.second = B::decode(from)?;
                pair.second.is_bottom()
            } else {
                return Err(from.form("invalid key of a pair"));
            };
            if is_bottom && tag == Tag::Map {
                return Err(from.form("element without a live dot"));
            }
        }

        if tag == Tag::Part {
            pair.covered = Some(PairParts { first: has_first, second: has_second });
        }
        Ok(pair)
    }
}
