//! The choice among providers: in single steps, by numbers, and against random calls.

mod attempts;
mod directed;
mod latency;
mod model;
mod provider_health;

use std::sync::Arc;

use macula_core::identity::{Keypair, NodeId};
use macula_core::random::SeededRng;

use super::attempts::CallPlan;
use super::balance::Balance;
use super::load_balancer::{CallCandidates, CandidateProvider, LoadBalancer};

fn node(number: u8) -> NodeId {
    Keypair::from_seed([number; 32]).node_id()
}

fn candidates(count: u8, is_idempotent: bool) -> CallCandidates {
    (1..=count).map(|number| CandidateProvider { node: node(number), is_idempotent }).collect()
}

fn balancer(seed: u64) -> LoadBalancer {
    LoadBalancer::new(node(0), SeededRng::from_seed(seed))
}

fn procedure() -> Arc<str> {
    "game.match".into()
}

fn plan(candidates: CallCandidates) -> CallPlan {
    let (procedure, balance) = (procedure(), Balance::PowerOfTwo);
    CallPlan { procedure, candidates, balance, attempts_max: 3, hedges: true }
}
