//! Tokens that are cancelled when an incarnation of a node departs.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use macula_core::identity::NodeId;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Minimum number of tokens at which unused ones are removed.
const TOKENS_MIN: usize = 64;

/// Tokens of all incarnations whose departure is awaited. Waiters for one incarnation share a token.
#[derive(Default)]
pub(super) struct DepartureWaiters(Mutex<DepartureTokens>);

#[derive(Default)]
struct DepartureTokens {
    /// Tokens by node and incarnation.
    by_incarnation: BTreeMap<(NodeId, u64), Weak<CancellationToken>>,
    /// Number of tokens at which unused ones are removed.
    purge_at: usize,
}

impl DepartureWaiters {
    /// Returns a token that is cancelled once this incarnation of a node, or a later one, has
    /// departed.
    pub(super) fn of(&self, node: NodeId, incarnation: u64) -> Arc<CancellationToken> {
        let mut tokens = self.0.lock();
        if let Some(token) = tokens.by_incarnation.get(&(node, incarnation)).and_then(Weak::upgrade)
        {
            return token;
        }

        if tokens.by_incarnation.len() >= tokens.purge_at.max(TOKENS_MIN) {
            tokens.by_incarnation.retain(|_, token| token.strong_count() > 0);
            tokens.purge_at = tokens.by_incarnation.len() * 2;
        }

        let token = Arc::new(CancellationToken::new());
        tokens.by_incarnation.insert((node, incarnation), Arc::downgrade(&token));
        token
    }

    /// Cancels the tokens of an incarnation of a node, and of all earlier ones.
    pub(super) fn cancel(&self, node: NodeId, incarnation: u64) {
        let mut tokens = self.0.lock();
        let gone = tokens.by_incarnation.extract_if((node, 0)..=(node, incarnation), |_, _| true);
        let cancelled: Vec<_> = gone.map(|(_, token)| token).collect();
        drop(tokens);
        cancelled.iter().filter_map(Weak::upgrade).for_each(|token| token.cancel());
    }
}

#[cfg(test)]
mod tests {
    use super::{DepartureWaiters, TOKENS_MIN};
    use macula_core::identity::{Keypair, NodeId};

    fn node(number: u16) -> NodeId {
        let [high, low] = number.to_be_bytes();
        let mut seed = [0; 32];
        (seed[0], seed[1]) = (high, low);
        Keypair::from_seed(seed).node_id()
    }

    #[test]
    fn departure_waiter_is_notified_only_of_matching_node_and_incarnation() {
        let departures = DepartureWaiters::default();
        let of = |number, incarnation| departures.of(node(number), incarnation);
        let (one, same, later, other) = (of(1, 7), of(1, 7), of(1, 8), of(2, 1));
        departures.cancel(node(1), 6);
        assert!(!one.is_cancelled(), "an earlier incarnation");
        departures.cancel(node(1), 7);
        assert!(one.is_cancelled() && same.is_cancelled());
        assert!(!later.is_cancelled() && !other.is_cancelled(), "it lives anew");
        departures.cancel(node(1), 9);
        assert!(later.is_cancelled() && !of(1, 7).is_cancelled() && !other.is_cancelled());
    }

    #[test]
    fn dropped_departure_waiters_are_released() {
        let departures = DepartureWaiters::default();
        for number in 0..1_000 {
            drop(departures.of(node(number), 1));
        }
        assert!(departures.0.lock().by_incarnation.len() <= TOKENS_MIN);
    }
}
