//! Pairs, states of unknown types, indexes of elements, and invalid encodings.

use std::sync::Arc;

use super::{HOUR, NOW, bucket, replica, set, tidied};
use crate::Crdt;
use crate::codec::{Decoder, Encoder, InvalidEncoding, VERSION};
use crate::context::DotSet;
use crate::dot::Dot;
use crate::elements::{ElementIndexes, ElementQuery, Normalize};
use crate::kind::Kind;
use crate::limits::{Limits, UpdateRefused};
use crate::state::{Kinds, State, UntypedState};
use crate::traits::StateChunk;
use crate::types::{EwFlag, LwwRegister, MvRegister, OrMap, OrSet, Pair};
use crate::write::MutationContext;

type Registers = Pair<LwwRegister, LwwRegister>;

/// Decodes a state whose dots belong to one replica.
fn decode<C: Crdt>(body: &[u8]) -> Result<C, InvalidEncoding> {
    C::decode(&mut Decoder::new(&[&[VERSION, 1], &[1; 9][..], body].concat())?)
}

fn fault<T>(result: Result<T, InvalidEncoding>) -> &'static str {
    match result.err() {
        Some(InvalidEncoding::Form { what, .. }) => what,
        other => panic!("{other:?}"),
    }
}

#[test]
fn pair_compacts_both_parts_and_has_their_latest_timestamp() {
    for parts in [&[0][..], &[1], &[0, 1]] {
        let kinds = Arc::new(Kinds::default().with::<Registers>());
        let mut all = bucket(9).with_kinds(Arc::clone(&kinds));
        for (node, part) in (1..).zip(parts.repeat(2)) {
            let put =
                |register: &LwwRegister, write: &mut MutationContext<'_>| register.set([1], write);
            let mut writer = bucket(u64::from(node)).with_kinds(Arc::clone(&kinds));
            let change =
                writer.update("key", NOW + HOUR * node, |pair: &Registers, write| match part {
                    0 => pair.update_first(write, put),
                    _ => pair.update_second(write, put),
                });
            all.join(&change.unwrap(), NOW).unwrap();
            let latest = all.slot("key")[0].state().latest().unwrap();
            assert_eq!(u128::from(latest.wall_ms), (NOW + HOUR * node).as_millis());
        }
        let stable = all.context().clone();
        tidied(&mut all, &stable, &[]);
        let pair = all.read::<Registers>("key").unwrap().unwrap();
        assert_eq!(pair.dots().spans_len(), parts.len());
        assert_eq!(pair.piece(&[], pair.weight()), StateChunk { state: pair.clone(), next: None });
    }
}

#[test]
fn bucket_refuses_write_of_unregistered_type() {
    let refused = bucket(1).update("key", NOW, |pair: &Registers, write| {
        pair.update_first(write, |register, write| register.set([1], write))
    });
    assert_eq!(refused, Err(UpdateRefused::UnknownKind(Registers::kind())));
}

#[test]
fn cleared_registers_leave_no_key() {
    let mut bucket = bucket(1);
    set(&mut bucket, b"1", NOW);
    bucket.update("mv", NOW, |register: &MvRegister, write| register.set([1], write)).unwrap();
    bucket.update("key", NOW, |register: &LwwRegister, _| Ok(register.clear())).unwrap();
    bucket.update("mv", NOW, |register: &MvRegister, _| Ok(register.clear())).unwrap();
    assert!(bucket.is_empty());
}

#[test]
fn states_are_equal_only_with_same_type_and_value() {
    let change = set(&mut bucket(1), b"1", NOW);
    let state = change.delta.state.clone();
    assert_eq!(change.clone().split(state.weight()), [change]);
    assert_ne!(state, state.bottom());
    assert_ne!(state.bottom(), State::new(MvRegister::default()));
}

#[test]
fn kinds_are_listed_in_order_of_their_names() {
    assert!(MvRegister::kind() < UntypedState::kind());
    assert!(format!("{:?}", Kinds::default()).starts_with("{dw-flag, ew-flag, g-counter, "));
}

#[test]
fn unknown_type_with_conflicting_shapes_converges() {
    // A dot, a dot with a payload, and a map.
    let bodies = [&[8, 0, 1][..], &[9, 0, 2, 1, 7], &[10, 1, 7, 8, 0, 3]];
    let shapes = bodies.map(|body| decode::<UntypedState>(body).unwrap());
    for (own, other) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
        let (mut state, theirs) = (shapes[own].clone(), &shapes[other]);
        assert_eq!(state.join(&state.dots(), theirs, &theirs.dots()), own < other);
        assert_eq!(state, shapes[own.max(other)]);
    }
}

#[test]
fn decoder_names_fault_of_pairs_ranges_and_tables() {
    assert_eq!(fault(decode::<Registers>(&[8])), "unexpected node type for this kind");
    assert_eq!(fault(decode::<Registers>(&[10, 1, 2])), "invalid key of a pair");
    assert_eq!(fault(decode::<Registers>(&[10, 1, 0, 0])), "element without a live dot");
    for range in [&[4, 0, 0][..], &[4, 1, 7, 1, 1, 7]] {
        assert_eq!(fault(decode::<OrMap<EwFlag>>(range)), "invalid range");
    }
    assert_eq!(fault(Decoder::new(&[&[VERSION, 2], &[1; 18][..]].concat())), "duplicate replica");
    let mut from = Decoder::new(&[VERSION, 0, 0, 1, b'a', 1, 1, b'a']).unwrap();
    from.kind().unwrap();
    assert_eq!(fault(from.kind()), "duplicate kind");
}

#[test]
fn encoder_forgets_rewound_kinds_and_ignores_later_marks() {
    let (mut out, kind) = (Encoder::default(), Kind::new("a"));
    let start = out.mark();
    out.kind(&kind);
    out.replica(replica(1));
    let end = out.mark();
    assert!(!out.is_empty());
    out.rewind(start);
    out.rewind(end);
    assert!(out.is_empty());
    out.kind(&kind);
    assert_eq!(out.finish(), [VERSION, 0, 0, 1, b'a']);
}

/// Type that has only the required methods.
#[derive(Debug, Clone, PartialEq, Default)]
struct PlainSet(OrSet);

impl Crdt for PlainSet {
    fn kind() -> Kind {
        Kind::new("tests.plain")
    }

    fn join(&mut self, ours: &DotSet, theirs: &Self, context: &DotSet) -> bool {
        self.0.join(ours, &theirs.0, context)
    }

    fn visit(&self, each: &mut dyn FnMut(Dot)) {
        self.0.visit(each);
    }

    fn is_bottom(&self) -> bool {
        self.0.is_bottom()
    }

    fn weight(&self) -> usize {
        self.0.weight()
    }

    fn encode(&self, out: &mut Encoder) {
        self.0.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        OrSet::decode(from).map(Self)
    }
}

#[test]
fn custom_type_is_sent_in_one_piece_by_default() {
    let state = decode::<PlainSet>(&[10, 1, 7, 8, 0, 3]).unwrap();
    assert_eq!(state.piece(&[], 1), StateChunk { state, next: None });
}

#[test]
fn element_index_finds_new_variant_after_overflow_or_eviction() {
    let normalize: Normalize = |element| Some(element.to_ascii_lowercase());
    for (other_elements, other_keys) in [(100, 0), (0, 64)] {
        let (mut indexes, mut bucket) = (ElementIndexes::default(), bucket(1));
        let index = indexes.get(&"key".into(), normalize);
        let query = ElementQuery { bytes: (*b"a").into(), normal: vec![b'a'], index };
        assert!(query.variants(&OrSet::default()).is_empty());
        (0..other_keys).for_each(|key: u8| drop(indexes.get(&key.to_string().into(), normalize)));
        let others = (0..other_elements).map(|byte| vec![byte; Limits::default().element_len_max]);
        for element in others.chain([vec![b'A']]) {
            let change = bucket.update("key", NOW, |set: &OrSet, write| set.add(element, write));
            indexes.record_change(&Arc::new(change.unwrap()));
        }
        assert_eq!(query.variants(bucket.read::<OrSet>("key").unwrap().unwrap()).concat(), b"A");
    }
}
