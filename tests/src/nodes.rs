//! Harness of the tests with nodes in one process: nodes of a realm, an actor that responds to calls, waits with a
//! time limit, and supervision trees.
//!
//! A test that needs a whole cluster, and no control of each start, uses [`macula_workload::test::LocalMesh`].

#![expect(clippy::missing_panics_doc, reason = "a failure of the harness fails the test")]

pub mod trees;
mod wait;

pub use wait::{TimedOut, Wait};

use macula_core::supervision::Worker;
use macula_workload::bootstrap::Seed;
use macula_workload::identity::EphemeralRealm;
use macula_workload::remote::ReplyTo;
use macula_workload::{Config, Node};
use ractor::{Actor, ActorProcessingErr, ActorRef};

/// Starts a node with a new identity in a realm.
pub async fn start_node(realm: &EphemeralRealm, config: Config) -> Node {
    Node::builder().config(config).credentials(realm.issue().unwrap()).start().await.unwrap()
}

/// Returns the default configuration, with the addresses of a node as its seeds.
#[must_use]
pub fn config_with_seed(seed: &Node) -> Config {
    let mut config = Config::default();
    config.mesh.bootstrap.seeds = seed.mesh().listening().into_iter().map(Seed::Address).collect();
    config
}

/// Request to a [`Responder`].
#[derive(Debug)]
pub struct Request(pub u64, pub ReplyTo<u64>);

/// Actor that responds to a number with the result of a function.
#[derive(Debug)]
pub struct Responder<F>(F);

impl<F: Fn(u64) -> u64 + Send + Sync + 'static> Actor for Responder<F> {
    type Msg = Request;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Request>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Request>,
        Request(number, reply): Request,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        // The caller may have gone.
        drop(reply.send(self.0(number)));
        Ok(())
    }
}

/// Returns the worker of a [`Responder`].
pub fn responder<F>(id: &str, respond: F) -> Worker<Responder<F>>
where
    F: Fn(u64) -> u64 + Clone + Send + Sync + 'static,
{
    Worker::new(id, move || (Responder(respond.clone()), ())).unwrap()
}
