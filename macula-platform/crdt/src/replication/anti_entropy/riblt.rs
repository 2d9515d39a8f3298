//! Rateless set reconciliation: finds the difference of two sets of numbers, at a cost proportional
//! to the difference.
//!
//! One side sends *symbols*, as many as are requested. Each is the sum of some of its numbers. The
//! other side subtracts the same sums of its own numbers, which cancels the common ones. A symbol
//! with a single number left reveals it. The number is then removed from all other symbols that
//! include it, and so on until nothing is left. Each number is in the first symbol, and in the one
//! of index `i` with a probability of `1 / (1 + i / 2)`. So about 1.4 symbols for each differing
//! number are enough, and the size of the difference need not be estimated.
//!
//! As in Yang, Gilad and Alizadeh, *Practical Rateless Set Reconciliation* (SIGCOMM 2024).

use std::ops::Range;

use macula_core::random::mix;

/// Sum of some numbers, from which a single remaining one can be recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Symbol {
    /// XOR of the numbers.
    pub(crate) sum: u64,
    /// XOR of their checksums.
    pub(crate) check: u32,
    /// Number of added numbers, less the subtracted ones.
    pub(crate) count: i64,
}

impl Symbol {
    const fn add(&mut self, number: u64, times: i64) {
        self.sum ^= number;
        self.check ^= check(number);
        self.count = self.count.wrapping_add(times);
    }

    /// Returns the single remaining number, and whether it was added (1) or subtracted (-1).
    const fn single(&self) -> Option<(u64, i64)> {
        let is_one = self.count == 1 || self.count == -1;
        if is_one && check(self.sum) == self.check { Some((self.sum, self.count)) } else { None }
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

const fn check(number: u64) -> u32 {
    let [.., a, b, c, d] = mix(number ^ 0xa5a5_a5a5_a5a5_a5a5).to_be_bytes();
    u32::from_be_bytes([a, b, c, d])
}

/// Number, with its position in the sequence of symbols that include it.
#[derive(Debug, Clone, Copy)]
struct Walker {
    number: u64,
    bits: u64,
    /// Index of the next symbol that includes the number.
    next: u64,
}

impl Walker {
    const fn new(number: u64) -> Self {
        Self { number, bits: number, next: 0 }
    }

    /// Advances to the next symbol. The probability that the next one after `i` lies beyond `j` is
    /// `(i + 1) (i + 2) / ((j + 1) (j + 2))`.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "an index is far below 2^52, and one beyond it is the last there is"
    )]
    fn step(&mut self) {
        self.bits = mix(self.bits);
        let chance = ((self.bits >> 11) as f64 + 1.0) / (1_u64 << 53) as f64;
        let at = self.next as f64;
        let beyond = ((at + 1.0) * (at + 2.0) / chance + 0.25).sqrt() - 1.5;
        self.next = (beyond.ceil() as u64).max(self.next.saturating_add(1));
    }
}

/// Generator of the symbols of a set.
#[derive(Debug, Default)]
pub(crate) struct Sketch {
    walkers: Vec<Walker>,
    symbols: Vec<Symbol>,
}

impl Sketch {
    pub(crate) fn of(numbers: impl Iterator<Item = u64>) -> Self {
        Self { walkers: numbers.map(Walker::new).collect(), symbols: Vec::new() }
    }

    /// Returns the symbols of some indices.
    pub(crate) fn symbols(&mut self, range: Range<usize>) -> &[Symbol] {
        if range.end > self.symbols.len() {
            self.symbols.resize(range.end, Symbol::default());
            let end = u64::try_from(range.end).unwrap_or(u64::MAX);
            for walker in &mut self.walkers {
                add_number(&mut self.symbols, walker, 1, end, |_| {});
            }
        }
        self.symbols.get(range).unwrap_or_default()
    }
}

/// Decoder that finds the set difference from the other side's symbols.
#[derive(Debug, Default)]
pub(crate) struct SymbolDecoder {
    ours: Sketch,
    left: Vec<Symbol>,
    /// Recovered numbers, each with its next symbol beyond those received.
    found: Vec<(Walker, i64)>,
}

impl SymbolDecoder {
    pub(crate) fn new(ours: Sketch) -> Self {
        Self { ours, ..Self::default() }
    }

    /// Returns the number of symbols received.
    pub(crate) const fn len(&self) -> usize {
        self.left.len()
    }

    /// Returns `true` if the whole difference was found.
    pub(crate) fn is_done(&self) -> bool {
        !self.left.is_empty() && self.left.iter().all(Symbol::is_empty)
    }

    /// Returns the numbers that only the other side has, and those that only this side has.
    pub(crate) fn found(&self) -> (Vec<u64>, Vec<u64>) {
        let numbers = |is_theirs: bool| {
            let found = self.found.iter().filter(|(_, sign)| (*sign > 0) == is_theirs);
            found.map(|(walker, _)| walker.number).collect()
        };
        (numbers(true), numbers(false))
    }

    /// Adds the next symbols of the other side.
    pub(crate) fn take(&mut self, theirs: &[Symbol]) {
        // The numbers that both sides have cancel out.
        let from = self.left.len();
        let range = from..from + theirs.len();
        let ours = self.ours.symbols(range);
        self.left.extend(theirs.iter().zip(ours).map(|(theirs, ours)| Symbol {
            sum: theirs.sum ^ ours.sum,
            check: theirs.check ^ ours.check,
            count: theirs.count.wrapping_sub(ours.count),
        }));

        // Numbers that were recovered earlier are taken out of the new symbols too.
        let end = u64::try_from(self.left.len()).unwrap_or(u64::MAX);
        for (walker, sign) in &mut self.found {
            add_number(&mut self.left, walker, -*sign, end, |_| {});
        }

        // Taking out a recovered number may leave a single one in other symbols.
        let mut ready: Vec<usize> = (0..self.left.len()).collect();
        while let Some(at) = ready.pop() {
            let Some((number, sign)) = self.left.get(at).and_then(Symbol::single) else { continue };
            // More numbers than symbols cannot be recovered, so the symbols are invalid.
            if self.found.len() > self.left.len() {
                return;
            }

            let mut walker = Walker::new(number);
            add_number(&mut self.left, &mut walker, -sign, end, |index| ready.push(index));
            self.found.push((walker, sign));
        }
    }
}

/// Adds a number to all symbols that it is in, from its next one up to an end. Negative `times` take it out. Calls
/// `each` with the indexes of the symbols that are not empty then.
fn add_number(
    symbols: &mut [Symbol],
    walker: &mut Walker,
    times: i64,
    end: u64,
    mut each: impl FnMut(usize),
) {
    while walker.next < end {
        let index = usize::try_from(walker.next).unwrap_or(usize::MAX);
        if let Some(symbol) = symbols.get_mut(index) {
            symbol.add(walker.number, times);
            if !symbol.is_empty() {
                each(index);
            }
        }
        walker.step();
    }
}

#[cfg(test)]
mod tests {
    use super::{Sketch, Symbol, SymbolDecoder};
    use macula_core::random::SeededRng;
    use std::collections::BTreeSet;

    /// Sends symbols until the difference is found, and returns their number.
    fn reconcile(
        theirs: &BTreeSet<u64>,
        ours: &BTreeSet<u64>,
        step: usize,
    ) -> (SymbolDecoder, usize) {
        let mut sketch = Sketch::of(theirs.iter().copied());
        let mut decoder = SymbolDecoder::new(Sketch::of(ours.iter().copied()));
        while !decoder.is_done() {
            let from = decoder.len();
            let symbols = sketch.symbols(from..from + step).to_vec();
            decoder.take(&symbols);
            assert!(decoder.len() < 10 * (theirs.len() + ours.len() + 100), "it does not end");
        }
        let len = decoder.len();
        (decoder, len)
    }

    fn sets(seed: u64, both: usize, theirs: usize, ours: usize) -> (BTreeSet<u64>, BTreeSet<u64>) {
        let mut rng = SeededRng::from_seed(seed);
        let mut draw = |len| (0..len).map(|_| rng.next_u64()).collect::<BTreeSet<u64>>();
        let both = draw(both);
        (&draw(theirs) | &both, &draw(ours) | &both)
    }

    #[test]
    fn sketch_finds_all_differences() {
        for seed in 0..200 {
            let mut rng = SeededRng::from_seed(seed);
            let mut size = |max| usize::try_from(rng.gen_range(max)).unwrap();
            let (both, a, b) = (size(500), size(60), size(60));
            let (theirs, ours) = sets(seed, both, a, b);
            let (decoder, _) = reconcile(&theirs, &ours, 1 + size(20));
            let (only_theirs, only_ours) = decoder.found();
            assert_eq!(only_theirs.into_iter().collect::<BTreeSet<_>>(), &theirs - &ours);
            assert_eq!(only_ours.into_iter().collect::<BTreeSet<_>>(), &ours - &theirs);
        }
    }

    #[test]
    fn sketch_needs_about_one_and_a_half_symbols_per_difference() {
        let (theirs, ours) = sets(1, 20_000, 1_000, 1_000);
        let (_, symbols) = reconcile(&theirs, &ours, 10);
        assert!((2_000..3_200).contains(&symbols), "{symbols}");
        let (same, _) = sets(2, 1_000, 0, 0);
        assert_eq!(reconcile(&same, &same, 1).1, 1);
    }

    #[test]
    fn sketch_decoder_stays_incomplete_with_invalid_symbols() {
        let mut decoder = SymbolDecoder::new(Sketch::of(0..100));
        let mut rng = SeededRng::from_seed(3);
        let mut nonsense = || Symbol { sum: rng.next_u64(), check: 7, count: 1 };
        let symbols: Vec<Symbol> = (0..500).map(|_| nonsense()).collect();
        decoder.take(&symbols);
        assert!(!decoder.is_done());
    }

    #[test]
    fn sketch_decoder_stops_when_symbols_yield_numbers_without_end() {
        let second = |number: u64| Sketch::of(std::iter::once(number)).symbols(0..2)[1];
        let single = (0..100).map(second).find(|symbol| symbol.count == 1).unwrap();
        // The first symbol lacks the number, so each removal from one symbol adds it to the other.
        let mut decoder = SymbolDecoder::default();
        decoder.take(&[Symbol::default(), single]);
        assert!(!decoder.is_done());
        assert_eq!(decoder.found(), (vec![single.sum; 2], vec![single.sum]));
    }
}
