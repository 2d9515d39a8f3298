//! Leaves of all types: dots, each with the payload of its update.

use std::cmp::Ordering;
use std::fmt::Debug;
use std::sync::Arc;

use smallvec::SmallVec;

use super::context::DotSet;
use super::dot::Dot;
use super::traits::{Delta, StateChunk};
use super::write::MutationContext;
use crate::codec::{ByteCursor, Decoder, Encoder, InvalidEncoding, Tag};
use crate::limits::{UpdateRefused, VALUE_LEN_CAP};

/// Maximum length of a payload beyond its value, in bytes.
const PAYLOAD_EXTRA_LEN_MAX: usize = 64;

/// Maximum encoded size of a dot in bytes, beyond its size in memory.
const DOT_WEIGHT: usize = 16;

/// Payload of an update. If one dot has two payloads, the greater one wins on all replicas.
/// Replicas that do not know the type choose the one with the greater bytes. Except for
/// [folded](DotFun::folded) payloads, only a faulty replica produces two.
pub trait Payload: Debug + Clone + Ord + Send + Sync + 'static {
    /// True if the payload is empty, so that only the dots are written.
    const UNIT: bool = false;

    /// Appends the payload to a buffer.
    fn encode(&self, out: &mut Vec<u8>);

    /// Reads a payload. The caller refuses trailing bytes.
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not an output of `encode`.
    fn decode(from: &mut ByteCursor<'_>) -> Result<Self, InvalidEncoding>;

    /// Returns the size in bytes beyond the size of the type itself.
    fn weight(&self) -> usize {
        0
    }
}

impl Payload for () {
    const UNIT: bool = true;

    fn encode(&self, _out: &mut Vec<u8>) {}

    fn decode(_from: &mut ByteCursor<'_>) -> Result<Self, InvalidEncoding> {
        Ok(())
    }
}

impl Payload for Arc<[u8]> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn decode(from: &mut ByteCursor<'_>) -> Result<Self, InvalidEncoding> {
        Ok(from.rest().into())
    }

    fn weight(&self) -> usize {
        self.len()
    }
}

/// Live dots in order, with their payloads. A dot is live until a replica that has seen it no
/// longer has it.
///
/// Joining and encoding follow [`Crdt`](super::traits::Crdt), but the type has no kind of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DotFun<P> {
    live: SmallVec<(Dot, P), 1>,
}

impl<P> Default for DotFun<P> {
    fn default() -> Self {
        Self { live: SmallVec::new() }
    }
}

impl<P: Payload> DotFun<P> {
    /// Returns the live dots in order, with their payloads.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Dot, &P)> {
        self.live.iter().map(|(dot, payload)| (*dot, payload))
    }

    /// Returns `true` if no dot is live.
    #[must_use]
    pub fn is_bottom(&self) -> bool {
        self.live.is_empty()
    }

    /// Returns a delta that replaces the payloads for which `replaces` is true by a new one.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused::DotsSpent`] if no dot is left.
    pub fn put(
        &self,
        payload: P,
        write: &mut MutationContext<'_>,
        replaces: impl Fn(Dot) -> bool,
    ) -> Result<Delta<Self>, UpdateRefused> {
        let dot = write.dot()?;
        let mut context: DotSet =
            self.iter().map(|(dot, _)| dot).filter(|&dot| replaces(dot)).collect();
        context.insert(dot);
        Ok(Delta { state: Self { live: SmallVec::from([(dot, payload)]) }, context })
    }

    /// Returns a delta that merges the payloads of several live dots into that of the last one,
    /// which keeps its dot. So the result is the same on every member, and removing the dots
    /// removes it. The new payload must not be less than the one it replaces, by value and by
    /// bytes.
    ///
    /// Each of `groups` is the dots, in order, and the payload.
    #[must_use]
    pub fn folded(groups: impl IntoIterator<Item = (Vec<Dot>, P)>) -> Delta<Self> {
        let mut live = SmallVec::new();
        let mut context = DotSet::default();
        for (dots, payload) in groups {
            context.extend(dots.iter().copied());
            if let Some(last) = dots.last() {
                live.push((*last, payload));
            }
        }
        live.sort_unstable_by_key(|(dot, _)| *dot);
        Delta { state: Self { live }, context }
    }

    /// See [`Crdt::join`](super::traits::Crdt::join).
    pub fn join(&mut self, ours: &DotSet, theirs: &Self, context: &DotSet) -> bool {
        // A dot that the other side has seen, and does not have, was removed there.
        let before = self.live.len();
        self.live.retain(|(dot, _)| !context.contains(*dot) || theirs.index_of(*dot).is_ok());
        let mut changed = self.live.len() < before;

        // Likewise, a dot of theirs is new only if this side has not seen it.
        for (dot, payload) in &theirs.live {
            match self.index_of(*dot) {
                Ok(index) => {
                    if let Some((_, own)) = self.live.get_mut(index)
                        && *own < *payload
                    {
                        *own = payload.clone();
                        changed = true;
                    }
                }
                Err(index) if !ours.contains(*dot) => {
                    self.live.insert(index, (*dot, payload.clone()));
                    changed = true;
                }
                Err(_) => {}
            }
        }
        changed
    }

    /// See [`Crdt::visit`](super::traits::Crdt::visit).
    pub fn visit(&self, each: &mut dyn FnMut(Dot)) {
        for (dot, _) in &self.live {
            each(*dot);
        }
    }

    /// See [`Crdt::weight`](super::traits::Crdt::weight).
    #[must_use]
    pub fn weight(&self) -> usize {
        let of_one =
            |(_, payload): &(Dot, P)| DOT_WEIGHT + size_of::<(Dot, P)>() + payload.weight();
        self.live.iter().map(of_one).sum()
    }

    /// See [`Crdt::piece`](super::traits::Crdt::piece). The state is never split.
    #[must_use]
    pub fn piece(&self, _from: &[Arc<[u8]>], _weight_max: usize) -> StateChunk<Self> {
        StateChunk { state: self.clone(), next: None }
    }

    /// See [`Crdt::encode`](super::traits::Crdt::encode).
    pub fn encode(&self, out: &mut Encoder) {
        match (self.is_bottom(), P::UNIT) {
            (true, _) => out.bottom(),
            (false, true) => out.node(Tag::Dots, self.live.len()),
            (false, false) => out.node(Tag::Payloads, self.live.len()),
        }

        for (dot, payload) in &self.live {
            out.dot(*dot);
            if !P::UNIT {
                out.payload(|buffer| payload.encode(buffer));
            }
        }
    }

    /// See [`Crdt::decode`](super::traits::Crdt::decode).
    ///
    /// # Errors
    ///
    /// [`InvalidEncoding`] if the bytes are not an output of `encode`.
    pub fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let (tag, len) = from.node()?;
        let expected = if P::UNIT || len == 0 { Tag::Dots } else { Tag::Payloads };
        if tag != expected {
            return Err(from.form("unexpected node type for this kind"));
        }
        Self::decode_parts(from, len)
    }

    pub(super) fn decode_parts(from: &mut Decoder<'_>, len: u64) -> Result<Self, InvalidEncoding> {
        let mut live: SmallVec<(Dot, P), 1> = SmallVec::new();
        for _ in 0..len {
            let dot = from.dot()?;
            if live.last().is_some_and(|(before, _)| *before >= dot) {
                return Err(from.form("dots out of order"));
            }

            let mut payload = if P::UNIT {
                ByteCursor::new(&[])
            } else {
                from.payload(VALUE_LEN_CAP + PAYLOAD_EXTRA_LEN_MAX)?
            };
            live.push((dot, P::decode(&mut payload)?));
            payload.finish()?;
        }
        Ok(Self { live })
    }

    /// Returns the index of a dot, or as the error the index at which it would be inserted.
    fn index_of(&self, dot: Dot) -> Result<usize, usize> {
        match self.live.as_slice() {
            [] => Err(0),
            // The usual case.
            [(own, _)] => match own.cmp(&dot) {
                Ordering::Less => Err(1),
                Ordering::Equal => Ok(0),
                Ordering::Greater => Err(0),
            },
            live => live.binary_search_by(|(own, _)| own.cmp(&dot)),
        }
    }
}
