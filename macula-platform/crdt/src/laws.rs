//! Property tests of the laws that every type obeys, with a reference model for each type.
//!
//! A case is a history: a few replicas make changes, merge with each other, and sometimes restart.
//! Deltas reach some of them, in any order, some twice and some never. [`check`] examines the
//! resulting states. A type implements [`ModeledCrdt`] with its operations and its model. The model
//! computes the value from the events that a replica has seen, and from nothing else.
//!
//! `MACULA_CRDT_CASES` sets the number of histories for each type.

mod history;
mod model;
mod planted;
mod subjects;

use std::fmt::Debug;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::Crdt;
use super::codec::{Decoder, Encoder};
use super::context::DotSet;
use super::state::UntypedState;
use super::traits::{Delta, StateChunk, StatePath};
use history::{CrdtLawDefect, History, ReplicaGroup};
use model::EventView;

use crate::limits::UpdateRefused;
use crate::write::MutationContext;

/// Number of encoded bytes of a state that its weight does not cover.
const HEAD_LEN: usize = 8;

/// Maximum size of a chunk, enough for a few elements.
const PIECE_WEIGHT: usize = 250;

/// Returns the number of histories for each type.
fn cases() -> u32 {
    let cases = std::env::var("MACULA_CRDT_CASES").ok();
    cases.map_or(200, |cases| cases.parse().expect("MACULA_CRDT_CASES is a number"))
}

/// Type under test, with its operations and its model.
trait ModeledCrdt: Crdt {
    /// Operation on the type.
    type Op: Debug + Clone + 'static;
    /// Value that a read returns.
    type Value: Debug + PartialEq;

    fn op() -> BoxedStrategy<Self::Op>;
    fn mutate(
        &self,
        op: &Self::Op,
        write: &mut MutationContext<'_>,
    ) -> Result<Delta<Self>, UpdateRefused>;
    fn value(&self) -> Self::Value;
    /// The value by the events of a view; none if it is as if nothing had ever happened.
    fn model(view: &EventView<Self::Op>) -> Option<Self::Value>;
}

/// A state with its context.
#[derive(Debug, Clone, PartialEq, Default)]
struct Causal<C> {
    state: C,
    context: DotSet,
}

impl<C: Crdt> Causal<C> {
    fn join(&mut self, state: &C, context: &DotSet) {
        self.state.join(&self.context, state, context);
        self.context.join(context);
    }

    fn joined(&self, other: &Self) -> Self {
        let mut joined = self.clone();
        joined.join(&other.state, &other.context);
        joined
    }

    fn applied(&self, delta: &Delta<C>) -> Self {
        let mut joined = self.clone();
        joined.join(&delta.state, &delta.context);
        joined
    }
}

/// Checks that two values are equal. The error names the broken law.
fn same<T: Debug + PartialEq>(law: &str, one: &T, other: &T) -> Result<(), String> {
    if one == other {
        return Ok(());
    }
    Err(format!("{law}:\n  {one:?}\n  {other:?}"))
}

fn holds(law: &str, is_true: bool) -> Result<(), String> {
    if is_true { Ok(()) } else { Err(law.to_owned()) }
}

fn bytes<C: Crdt>(state: &C) -> Vec<u8> {
    let mut out = Encoder::default();
    state.encode(&mut out);
    let len = out.len();
    let bytes = out.finish();
    assert_eq!(bytes.len(), len);
    bytes
}

fn read<C: Crdt>(bytes: &[u8]) -> Result<C, String> {
    let mut from = Decoder::new(bytes).map_err(|error| error.to_string())?;
    let state = C::decode(&mut from).map_err(|error| error.to_string())?;
    from.finish().map_err(|error| error.to_string())?;
    Ok(state)
}

/// Checks that decoding and encoding a state are inverse.
fn comes_back<C: Crdt>(state: &C) -> Result<(), String> {
    let written = bytes(state);
    let back: C = read(&written)?;
    same("encode and decode are inverse", &back, state)?;
    same("encoding is deterministic", &bytes(&back), &written)?;
    same("decoding preserves the weight", &back.weight(), &state.weight())?;
    holds("the weight covers the encoded size", written.len() <= state.weight() + HEAD_LEN)?;
    let node: UntypedState = read(&written)?;
    same("an untyped state has the same encoding", &bytes(&node), &written)
}

/// Checks all laws for the replicas of a world.
fn check<C: ModeledCrdt>(world: &ReplicaGroup<C>) -> Result<(), String> {
    for replica in &world.replicas {
        let model = C::model(&world.view(replica.seen));
        let Causal { state, context } = &replica.causal;
        let value = (!state.is_bottom()).then(|| state.value());
        same("the value equals that of the model", &value, &model)?;
        comes_back(state)?;
        holds("live dots are in the context", context.includes(&state.dots()))?;
    }
    for event in &world.events {
        comes_back(&event.delta.state)?;
    }

    if let [x, y, z, ..] = &world.replicas[..] {
        merges(&x.causal, &y.causal, &z.causal)?;
        forwards(&x.causal, &y.causal)?;
        resets(&x.causal, &y.causal)?;
        foreign(&x.causal, &y.causal)?;
        pieces(&x.causal, &y.causal, 0)?;
        pieces(&y.causal, &z.causal, PIECE_WEIGHT)?;
    }
    deltas(world)
}

/// Merging is commutative, associative, idempotent and inflationary.
fn merges<C: Crdt>(x: &Causal<C>, y: &Causal<C>, z: &Causal<C>) -> Result<(), String> {
    let xy = x.joined(y);
    let yx = y.joined(x);
    same("merging is commutative", &xy, &yx)?;
    same("merged states have the same bytes", &bytes(&xy.state), &bytes(&yx.state))?;
    same("merging is associative", &xy.joined(z), &x.joined(&y.joined(z)))?;
    same("merging is idempotent", &x.joined(x), x)?;

    let mut again = xy.clone();
    let changed = again.state.join(&xy.context, &x.state, &x.context);
    holds("a merge without a change returns false", !changed)?;
    again.join(&y.state, &y.context);
    same("merging is inflationary", &again, &xy)
}

/// Nothing that is gone comes back, nothing comes from nowhere, and nothing goes unseen.
fn forwards<C: Crdt>(x: &Causal<C>, y: &Causal<C>) -> Result<(), String> {
    let live = x.joined(y).state.dots();
    let of_x = x.state.dots();
    let of_y = y.state.dots();
    let came = live.minus(&of_x);
    holds("a merge adds only dots of the other state", of_y.includes(&came))?;
    holds("a merge restores no removed dot", came.meet(&x.context).is_empty())?;

    let went = of_x.minus(&live);
    holds("a merge removes only dots that the other context has", y.context.includes(&went))
}

/// A reset removes what is here and nothing else.
fn resets<C: Crdt>(x: &Causal<C>, y: &Causal<C>) -> Result<(), String> {
    let reset = x.state.reset();
    let emptied = x.applied(&reset);
    holds("a reset empties the state", emptied.state.is_bottom())?;
    same("a reset state is bottom", &emptied.state, &C::default())?;

    let merged = x.joined(y);
    let left = merged.applied(&reset);
    let expected = merged.state.dots().minus(&x.state.dots());
    same("a reset removes only the dots in the reset state", &left.state.dots(), &expected)?;
    same("a reset and a merge with the reset state are equal", &left, &merged.joined(&emptied))
}

/// A node that does not know the kind joins as one that does.
fn foreign<C: Crdt>(x: &Causal<C>, y: &Causal<C>) -> Result<(), String> {
    let as_nodes = |causal: &Causal<C>| -> Result<Causal<UntypedState>, String> {
        Ok(Causal { state: read(&bytes(&causal.state))?, context: causal.context.clone() })
    };
    let known = x.joined(y);
    let unknown = as_nodes(x)?.joined(&as_nodes(y)?);
    same("untyped states merge like typed ones", &bytes(&unknown.state), &bytes(&known.state))?;
    pieces(&as_nodes(x)?, &as_nodes(y)?, 0)
}

/// A state that is joined piece by piece is joined.
fn pieces<C: Crdt>(x: &Causal<C>, y: &Causal<C>, weight_max: usize) -> Result<(), String> {
    let mut z = x.clone();
    let mut path = Some(StatePath::new());
    while let Some(from) = path {
        let StateChunk { state, next } = y.state.piece(&from, weight_max);
        z.state.join(&z.context, &state, &y.context);
        z.context.join(&state.dots());
        holds("chunks advance", next.as_ref().is_none_or(|next| *next > from))?;
        if next.is_some() {
            comes_back(&state)?;
        }
        path = next;
    }

    z.context.join(&y.context);
    same("all chunks together equal the state", &z, &x.joined(y))
}

/// Deltas converge in any order and any number, alone and in groups, and come to what merging does.
fn deltas<C: ModeledCrdt>(world: &ReplicaGroup<C>) -> Result<(), String> {
    let mut in_order = Causal::default();
    for event in &world.events {
        let before: Causal<C> = in_order.clone();
        in_order = before.applied(&event.delta);
        same("applying a delta is idempotent", &in_order.applied(&event.delta), &in_order)?;
    }

    let mut shuffled = Causal::default();
    let mut group = Delta::<C>::default();
    let mut grouped = Causal::default();
    for (index, event) in world.shuffled().enumerate() {
        shuffled.join(&event.delta.state, &event.delta.context);
        if index % 3 == 0 {
            grouped.join(&group.state, &group.context);
            group = event.delta.clone();
        } else {
            group.join(&event.delta);
        }
    }
    comes_back(&group.state)?;
    grouped.join(&group.state, &group.context);
    same("deltas converge in any order", &shuffled, &in_order)?;
    same("deltas can be joined in groups", &grouped, &in_order)?;

    let merged =
        world.replicas.iter().fold(Causal::default(), |all, replica| all.joined(&replica.causal));
    let all: Vec<Delta<C>> = world.known().map(|event| event.delta.clone()).collect();
    let known = all.iter().fold(Causal::default(), |all: Causal<C>, delta| all.applied(delta));
    same("applying deltas equals merging states", &known, &merged)
}

/// Checks all laws for one history.
fn lawful<C: ModeledCrdt>(
    history: &History<C::Op>,
    bug: Option<CrdtLawDefect>,
) -> Result<(), String> {
    check::<C>(&ReplicaGroup::run(history, bug))
}

/// Checks the configured number of histories.
fn obeys<C: ModeledCrdt>() {
    let config = Config { cases: cases(), failure_persistence: None, ..Config::default() };
    let run = TestRunner::new(config).run(&History::<C::Op>::any(C::op()), |history| {
        lawful::<C>(&history, None).map_err(TestCaseError::fail)
    });
    if let Err(failure) = run {
        panic!("{failure}");
    }
}
