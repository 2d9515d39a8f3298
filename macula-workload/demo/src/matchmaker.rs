//! Matchmaker that pairs the players: one for all nodes, on the leader of its election. Each match
//! has the fencing token of the leadership, so that a former leader is ignored.

use std::time::Duration;

use anyhow::Context as _;
use macula_core::path::InvalidId;
use macula_workload::Node;
use macula_workload::election::{FencingToken, Leadership};
use macula_workload::names::NamedHandle;
use macula_workload::remote::{ReplyTo, ServiceRegistration};
use macula_workload::singleton::Singleton;
use macula_workload::supervision::{Backoff, ChildSpec, Handle, Restart, Worker};
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::cluster::TIMEOUT;
use super::game::{InjectedFailure, PLAYERS, ROOMS, fail, waiting_mailbox};

/// The name of the election, and that under which the matchmaker is found.
const NAME: &str = "matchmaker";

/// The longest time for which the matchmaker may be busy.
const LIVENESS: Duration = Duration::from_millis(250);

pub(super) enum MatchMsg {
    Pair(u32, ReplyTo<Match>),
    InjectedFailure(InjectedFailure),
}

/// Pair of players, their room, and the fencing token of the matchmaker.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Match {
    pub(super) pair: (usize, usize),
    pub(super) room: usize,
    pub(super) token: FencingToken,
}

struct Matchmaker;

impl Actor for Matchmaker {
    type Msg = MatchMsg;
    type State = Leadership;
    type Arguments = Leadership;

    async fn pre_start(
        &self,
        _myself: ActorRef<MatchMsg>,
        leadership: Leadership,
    ) -> Result<Leadership, ActorProcessingErr> {
        Ok(leadership)
    }

    async fn handle(
        &self,
        _myself: ActorRef<MatchMsg>,
        message: MatchMsg,
        leadership: &mut Leadership,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            MatchMsg::Pair(round, reply) => {
                let round = usize::try_from(round)?;
                let one = round % PLAYERS.len();
                // The offset is at least 1 and below the number of players, so the two differ.
                let offset = 1 + round / PLAYERS.len() % (PLAYERS.len() - 1);
                let other = (one + offset) % PLAYERS.len();
                let pair = (one, other);
                let room = round % ROOMS.len();
                match leadership.check() {
                    // A caller that misses the response repeats its request.
                    Ok(token) => drop(reply.send(Match { pair, room, token })),
                    Err(deposed) => reply.fail(deposed.to_string()),
                }
                Ok(())
            }
            MatchMsg::InjectedFailure(failure) => fail(failure).await,
        }
    }
}

/// Matchmaker of the current leadership.
#[derive(Clone)]
pub(super) struct CurrentMatchmaker {
    /// The name of its node.
    pub(super) node: String,
    pub(super) token: FencingToken,
    pub(super) handle: Handle<MatchMsg>,
}

/// Registry of the current matchmaker.
#[derive(Clone, Default)]
pub(super) struct MatchLocator(watch::Sender<Option<CurrentMatchmaker>>);

impl MatchLocator {
    /// Makes a node a candidate in the election.
    pub(super) async fn open(&self, name: &str, node: &Node) -> anyhow::Result<()> {
        let locator = self.clone();
        let name = name.to_owned();
        let mesh = node.mesh().clone();
        let served = Mutex::<Option<ServiceRegistration>>::default();
        let make = move |leadership: Leadership| {
            let (spec, handle) = worker(leadership.clone())?;

            let mut served = served.lock();
            // The one before has ended, and its name is free.
            drop(served.take());
            *served = mesh.register(NAME, &handle, MatchMsg::Pair).scoped().ok();

            let current =
                CurrentMatchmaker { node: name.clone(), token: leadership.token(), handle };
            locator.0.send_replace(Some(current));
            Ok(spec)
        };

        let singleton = Singleton::new("matchmaking", node.elections(), NAME, make);
        node.spawn_singleton(singleton).await.context("no matchmaker is running")?;
        Ok(())
    }

    /// Waits for a matchmaker with a later token, or for the first one.
    pub(super) async fn after(
        &self,
        token: Option<FencingToken>,
    ) -> anyhow::Result<CurrentMatchmaker> {
        let mut locator = self.0.subscribe();
        let is_later = |current: &Option<CurrentMatchmaker>| {
            current.as_ref().is_some_and(|current| token.is_none_or(|token| current.token > token))
        };
        let elected = tokio::time::timeout(TIMEOUT, locator.wait_for(is_later)).await;
        elected
            .context("no matchmaker was elected in time")??
            .clone()
            .context("no matchmaker is running")
    }

    /// Returns the handle by which a node calls the matchmaker.
    pub(super) fn client(node: &Node) -> NamedHandle<u32, Match> {
        node.named(NAME)
    }
}

fn worker(leadership: Leadership) -> Result<(ChildSpec, Handle<MatchMsg>), InvalidId> {
    let first = Duration::from_millis(20);
    let longest = Duration::from_millis(200);
    let matchmaker = Worker::new("matchmaker", move || (Matchmaker, leadership.clone()))?;
    Ok(matchmaker
        .restart(Restart::Transient)
        .liveness(LIVENESS)
        .backoff(Backoff::exponential(first, longest))
        .mailbox(waiting_mailbox())
        .split())
}

#[cfg(test)]
mod tests {
    use macula_workload::election::{Event, Options};
    use macula_workload::remote::CallError;

    use super::*;
    use crate::cluster::call_named;

    #[tokio::test(start_paused = true)]
    async fn deposed_matchmaker_refuses_and_its_caller_waits_for_another() {
        let node = Node::start().await.unwrap();
        let mut candidacy = node.elections().campaign(NAME, Options::default()).unwrap();
        let Some(Event::Elected(leadership)) = candidacy.next().await else {
            panic!("the only candidate was not elected")
        };
        let (spec, handle) = worker(leadership.clone()).unwrap();
        node.spawn_child(spec).await.unwrap();
        node.register(NAME, &handle, MatchMsg::Pair).scoped().unwrap().keep();
        let client = MatchLocator::client(&node);
        assert_eq!(call_named(&client, &1).await.unwrap().token, leadership.token());

        drop(candidacy);
        let _reason = leadership.lost().await;
        let refused = client.call(&2).await;
        assert!(matches!(refused, Err(CallError::Failed(_))), "{refused:?}");
        assert_eq!(call_named(&client, &2).await.unwrap_err().to_string(), "no response in time");
    }
}
