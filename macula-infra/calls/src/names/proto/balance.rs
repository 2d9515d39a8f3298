//! Load balancing over several providers.

use std::sync::Arc;
use std::time::Duration;

use macula_core::identity::{NodeId, digest};
use macula_core::random::SeededRng;

/// Difference of two latencies that says nothing about their providers.
const LATENCY_NOISE: Duration = Duration::from_millis(1);

/// Load-balancing policy for the providers of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Balance {
    /// The better of two random providers, by their calls in progress and their latencies
    /// (M. Mitzenmacher, *The Power of Two Choices in Randomized Load Balancing*).
    #[default]
    PowerOfTwo,
    /// The provider with the lowest recent latency. This node is nearest to itself.
    Nearest,
    /// All providers in turn.
    RoundRobin,
    /// The same provider for one key (D. Thaler, C. Ravishankar,
    /// *Using Name-Based Mappings to Increase Hit Rates*): when a provider leaves or joins, only its keys
    /// move.
    Sticky(Arc<str>),
    /// The caller's node if it is a provider, or else the member with the lowest id. For providers with a state: another
    /// one gets a request only if that one is missing or cannot decode it. Overload and timeouts move no call, and open no circuit.
    First,
}

/// Provider that may be selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) node: NodeId,
    /// Number of calls under way to the provider.
    pub(crate) outstanding: u32,
    /// Current latency of the provider; `None` if unknown.
    pub(crate) latency: Option<Duration>,
    /// The shortest time lately.
    pub(crate) floor: Option<Duration>,
    /// True if the call probes whether the provider has recovered.
    pub(crate) is_probe: bool,
}

impl Choice {
    /// Returns true if one more call costs less here than at another provider. Latencies count only if both are known
    /// and differ clearly. Otherwise one provider would get all calls of a caller that makes one at a time.
    fn is_cheaper_than(&self, other: &Self) -> bool {
        let cost = |latency: Duration, calls: u32| latency.as_micros() * (u128::from(calls) + 1);
        match self.latency.zip(other.latency) {
            Some((own, others)) if own.abs_diff(others) > own.min(others) + LATENCY_NOISE => {
                cost(own, self.outstanding) < cost(others, other.outstanding)
            }
            _ => self.outstanding < other.outstanding,
        }
    }
}

/// Selects a provider, if there is any. `last` is the provider of the previous selection.
pub(crate) fn pick(
    balance: &Balance,
    choices: &[Choice],
    last: Option<NodeId>,
    entropy: &mut SeededRng,
) -> Option<Choice> {
    let probe = choices.iter().find(|choice| choice.is_probe).copied();
    match balance {
        Balance::PowerOfTwo => probe.or_else(|| better_of_two(choices, entropy)),
        Balance::Nearest => {
            probe.or_else(|| choices.iter().min_by_key(|choice| choice.floor).copied())
        }
        // The caller has sorted the providers.
        Balance::First => choices.first().copied(),
        Balance::RoundRobin => {
            let next = choices.iter().filter(|choice| last.is_none_or(|last| choice.node > last));
            let next = next.min_by_key(|choice| choice.node);
            next.or_else(|| choices.iter().min_by_key(|choice| choice.node)).copied()
        }
        Balance::Sticky(key) => {
            let weight =
                |choice: &&Choice| digest(&[key.as_bytes(), choice.node.as_bytes()].concat());
            choices.iter().max_by_key(weight).copied()
        }
    }
}

fn better_of_two(choices: &[Choice], entropy: &mut SeededRng) -> Option<Choice> {
    let count = u64::try_from(choices.len()).unwrap_or(u64::MAX);
    let first = usize::try_from(entropy.gen_range(count)).unwrap_or_default();
    // Another one, each with the same chance.
    let second = usize::try_from(entropy.gen_range(count.saturating_sub(1))).unwrap_or_default();
    let second = if second >= first { second + 1 } else { second };

    let first = *choices.get(first)?;
    match choices.get(second) {
        Some(second) if second.is_cheaper_than(&first) => Some(*second),
        _ => Some(first),
    }
}
