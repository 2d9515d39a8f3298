//! Seeded randomness. Each machine gets a generator when it is created, so that a seed replays a
//! run.

use std::time::Duration;

use chacha20::ChaCha8Rng;
use chacha20::rand_core::{Rng, SeedableRng};

/// A deterministic stream of random numbers (`ChaCha` with 8 rounds).
///
/// It is meant for jitter, choices and simulation, and not for keys.
#[derive(Debug)]
pub struct SeededRng(ChaCha8Rng);

impl Clone for SeededRng {
    fn clone(&self) -> Self {
        Self(ChaCha8Rng::deserialize_state(&self.0.serialize_state()))
    }
}

impl SeededRng {
    /// Creates the stream of a seed, which is the same on every machine and in every version.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }

    /// Creates a stream that cannot be replayed, seeded from the process's own hash keys.
    #[must_use]
    pub fn from_process() -> Self {
        use std::hash::{BuildHasher, RandomState};
        Self::from_seed(RandomState::new().hash_one("macula"))
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..bound`, without modulo bias; 0 if `bound` is 0.
    pub fn gen_range(&mut self, bound: u64) -> u64 {
        if bound == 0 {
            return 0;
        }

        // Lemire's multiplication: the high word of a 128-bit product is uniform if the few biased
        // low words are drawn again.
        let threshold = bound.wrapping_neg() % bound;
        loop {
            let wide = u128::from(self.next_u64()) * u128::from(bound);
            let low = wide & u128::from(u64::MAX);
            let high = wide >> 64;
            if low >= u128::from(threshold) {
                return u64::try_from(high).unwrap_or(0);
            }
        }
    }

    /// Returns a number in `0.0..1.0`.
    pub fn gen_f64(&mut self) -> f64 {
        let bits = u32::try_from(self.next_u64() >> 32).unwrap_or(0);
        f64::from(bits) / (f64::from(u32::MAX) + 1.0)
    }

    /// Returns `true` with the given probability: never for 0, always for 1.
    pub fn gen_bool(&mut self, probability: f64) -> bool {
        self.gen_f64() < probability
    }

    /// Derives an independent stream, so that one component's draws do not affect those of another.
    #[must_use]
    pub fn split(&mut self) -> Self {
        Self::from_seed(self.next_u64())
    }
}

/// Methods of [`SeededRng`] for the other crates of Macula.
#[doc(hidden)]
pub trait SeededRngInternals {
    /// Returns `wait`, changed at random by up to `fraction` of it in either direction.
    fn jitter(&mut self, wait: Duration, fraction: f64) -> Duration;
}

impl SeededRngInternals for SeededRng {
    fn jitter(&mut self, wait: Duration, fraction: f64) -> Duration {
        wait.mul_f64(1.0 + fraction.clamp(0.0, 1.0) * (2.0 * self.gen_f64() - 1.0))
    }
}

/// Returns the output of `SplitMix64` for a state. Checksums that nodes compare depend on it.
#[doc(hidden)]
pub const fn mix(state: u64) -> u64 {
    let bits = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::SeededRng;

    #[test]
    fn seeded_rng_stream_is_stable_across_versions() {
        let mut entropy = SeededRng::from_seed(7);
        let drawn: Vec<u64> = (0..3).map(|_| entropy.next_u64()).collect();
        insta::assert_debug_snapshot!(drawn);
    }

    #[test]
    fn clone_continues_stream_at_same_position() {
        let mut entropy = SeededRng::from_seed(7);
        for _ in 0..100 {
            assert_eq!(entropy.clone().next_u64(), entropy.next_u64());
        }
    }

    #[test]
    fn gen_range_covers_whole_range_evenly() {
        let mut entropy = SeededRng::from_seed(1);
        let mut seen = [0_u32; 6];
        for _ in 0..6000 {
            seen[usize::try_from(entropy.gen_range(6)).unwrap()] += 1;
        }
        assert!(seen.iter().all(|&n| (800..1200).contains(&n)), "{seen:?}");
        assert_eq!(entropy.gen_range(0), 0);
        assert_eq!(entropy.gen_range(1), 0);
    }

    #[test]
    fn gen_bool_is_exact_at_probability_zero_and_one() {
        let mut entropy = SeededRng::from_seed(2);
        assert!((0..1000).all(|_| !entropy.gen_bool(0.0)));
        assert!((0..1000).all(|_| entropy.gen_bool(1.0)));
    }

    #[test]
    fn gen_range_has_no_bias_with_large_bound() {
        // Without repeated draws, half of the results would be multiples of three.
        let mut entropy = SeededRng::from_seed(3);
        let multiples = (0..3000).filter(|_| entropy.gen_range(3 << 62).is_multiple_of(3)).count();
        assert!((900..1100).contains(&multiples), "{multiples}");
    }
}
