//! Symbols and fragments, on which nodes of all releases must agree.

use bytes::Bytes;

use crate::config::Config;
use crate::replication::anti_entropy::riblt::{Sketch, Symbol, SymbolDecoder};
use crate::replication::fragments::{Fragments, split};
use crate::replication::gc::epoch::GcGeneration;
use crate::replication::message::{CrdtHeader, Message, SymbolRange};
use crate::state::Kinds;

#[test]
fn symbols_match_test_vectors() {
    let mut sketch = Sketch::of([42].into_iter());
    let symbols = sketch.symbols(0..1_000);
    assert_eq!(symbols[0], Symbol { sum: 42, check: 0x40d0_0a64, count: 1 });
    let indices: Vec<usize> = (0..1_000).filter(|index| symbols[*index].count == 1).collect();
    assert_eq!(indices, [0, 1, 3, 6, 8, 10, 14, 20, 23, 41, 63, 71, 83, 228, 456]);
    // About `1000 / (1 + index / 2)` numbers are in each symbol.
    let counts: Vec<i64> =
        Sketch::of(0..1_000).symbols(0..5).iter().map(|symbol| symbol.count).collect();
    assert_eq!(counts, [1000, 666, 493, 388, 327]);
}

#[test]
fn symbol_decoder_finds_differences_of_both_sides_in_one_batch() {
    let mut decoder = SymbolDecoder::new(Sketch::of(0..200));
    decoder.take(Sketch::of(100..300).symbols(0..320));
    assert!(decoder.is_done());
    let (mut theirs, mut ours) = decoder.found();
    theirs.sort_unstable();
    ours.sort_unstable();
    assert_eq!((theirs, ours), (Vec::from_iter(200..300), Vec::from_iter(0..100)));
}

#[test]
fn symbol_count_is_encoded_as_signed_difference_from_expected_count() {
    let header = CrdtHeader { epoch: GcGeneration::default(), start: 1, lineage: 0 };
    for (count, byte) in [(10, 0), (11, 2), (9, 3)] {
        let symbols =
            SymbolRange { from: 4, keys: 30, symbols: vec![Symbol { sum: 1, check: 2, count }] };
        let message = Message::Symbols { session: 1, symbols };
        let bytes = message.encode(header);
        assert_eq!(bytes.last(), Some(&byte));
        assert_eq!(
            Message::decode(&Kinds::default(), &Config::default(), &bytes),
            Ok((header, message))
        );
    }
}

#[test]
fn message_is_split_when_type_byte_does_not_fit() {
    assert_eq!([63, 64].map(|len| split(&vec![7; len], 64).len()), [1, 2]);
}

#[test]
fn fragments_accept_longest_message_with_one_spare_fragment() {
    for (frame_len_max, parts) in [(64, 2), (63, 3)] {
        let (mut fragments, frames) = (Fragments::default(), split(&[7; 94], frame_len_max));
        assert_eq!(frames.len(), parts);
        let message = frames.iter().find_map(|frame| fragments.take(frame, 64, 94).unwrap());
        assert_eq!(message, Some(Bytes::from_static(&[7; 94])));
    }
}
