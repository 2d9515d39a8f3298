//! The supervised actor that dials seeds as long as its node is alone.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use macula_core::path::InvalidId;
use macula_core::random::SeededRng;
use macula_core::supervision::{LocalMessage, PlainActor, Worker, impl_actor};
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::task::JoinSet;

use super::round::{BootstrapParts, SeedState};

/// End of a round: the number of consecutive rounds without members, or `None` if the round panicked.
#[derive(Debug)]
pub(crate) struct RoundEnded(Option<u32>);

/// Actor that runs the discovery rounds.
#[derive(Debug)]
pub(crate) struct Bootstrap;

/// Creates the worker. `entropy` creates the RNG of each incarnation.
///
/// # Errors
///
/// Never: its id is valid.
pub fn worker(
    parts: BootstrapParts,
    entropy: impl Fn() -> SeededRng + Send + Sync + 'static,
) -> Result<Worker<impl Actor>, InvalidId> {
    Worker::new("bootstrap", move || (Bootstrap, (parts.clone(), entropy())))
}

/// State of one incarnation. A round in progress is aborted with it.
#[derive(Debug)]
pub(crate) struct State {
    parts: BootstrapParts,
    entropy: SeededRng,
    seeds: Arc<Mutex<SeedState>>,
    rounds: JoinSet<()>,
}

impl LocalMessage for RoundEnded {}

impl_actor!(Bootstrap);

impl PlainActor for Bootstrap {
    type Msg = RoundEnded;
    type State = State;
    type Arguments = (BootstrapParts, SeededRng);

    async fn pre_start(
        &self,
        myself: ActorRef<RoundEnded>,
        (parts, entropy): Self::Arguments,
    ) -> Result<State, ActorProcessingErr> {
        if parts.config.seeds.is_empty() {
            parts.membership.set_founder();
        } else {
            myself.cast(RoundEnded(Some(0)))?;
        }
        Ok(State { parts, entropy, seeds: Arc::default(), rounds: JoinSet::new() })
    }

    async fn handle(
        &self,
        myself: ActorRef<RoundEnded>,
        RoundEnded(failures): RoundEnded,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let failures = failures.ok_or("bootstrap round panicked")?;
        // Release the tasks of the rounds that have ended.
        while state.rounds.try_join_next().is_some() {}

        let parts = state.parts.clone();
        let jitter = state.entropy.gen_f64();
        let seeds = Arc::clone(&state.seeds);
        let entropy = state.entropy.split();
        // The round runs in a task of its own, so that the actor can stop at any time.
        state.rounds.spawn(async move {
            let round = async {
                let failures = parts.round(failures, &seeds, entropy).await;
                tokio::time::sleep(parts.wait(failures, jitter)).await;
                failures
            };
            let failures = AssertUnwindSafe(round).catch_unwind().await.ok();
            // Fails only if the actor has stopped.
            drop(myself.cast(RoundEnded(failures)));
        });
        Ok(())
    }
}
