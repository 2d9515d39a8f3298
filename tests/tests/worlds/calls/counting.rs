//! The scenario: every node serves a counter, calls the counters of all others all the time, and
//! watches them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_core::random::SeededRng;
use macula_tests::world::{Incarnation, Log, LogEvent, Scenario, View};
use macula_workload::NodeId;
use macula_workload::prelude::Worker;
use macula_workload::remote::{CallError, ReplyTo};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde::{Deserialize, Serialize};

use super::invariants;

/// Duration of the faults.
pub(crate) const STORM: Duration = Duration::from_secs(6);

/// Timeout of a call.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(800);

const NAME: &str = "workload/counter";

/// Planted bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A client repeats an interrupted request that may have been handled.
    RepeatsRequest,
    /// The actor sometimes sends the response to another request.
    MixesUp,
    /// A watcher now and then forgets that it watches.
    MissesTheEnd,
}

/// Entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Observation {
    /// A request is sent to a node.
    Requested { call: u64, of: usize },
    /// The call got a response.
    Responded { call: u64, answer: u64 },
    /// The call failed, and may not have been handled.
    Failed { call: u64, may_have_run: bool, reason: String },
    /// The counter starts, initially or after a restart.
    Begun,
    /// The counter handles a request.
    Handled { call: u64 },
    /// A node watches the counter of another.
    Watched { watch: u64, of: usize },
    /// The monitoring node is notified of the counter's end.
    Down { watch: u64, reason: String },
    /// The monitoring node is notified once more.
    DownAgain { watch: u64 },
}

/// Returns the response to a request.
pub(crate) const fn response_to(call: u64) -> u64 {
    !call
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Then {
    Answer,
    AnswerLate,
    Fail,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct CounterRequest {
    call: u64,
    then: Then,
}

struct Counter {
    incarnation: Incarnation<Observation>,
    bug: Option<Bug>,
}

struct CounterMessage(CounterRequest, ReplyTo<u64>);

impl Actor for Counter {
    type Msg = CounterMessage;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        _: ActorRef<CounterMessage>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        self.incarnation.record(Observation::Begun);
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<CounterMessage>,
        CounterMessage(CounterRequest { call, then }, reply): CounterMessage,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        self.incarnation.record(Observation::Handled { call });
        let mixed_up = self.bug == Some(Bug::MixesUp) && call % 50 == 49;
        let answer = response_to(if mixed_up { call - 1 } else { call });
        match then {
            Then::Fail => return Err("asked to".into()),
            // The caller may have gone, here and below.
            Then::Answer => drop(reply.send(answer)),
            Then::AnswerLate => {
                tokio::spawn(async move {
                    tokio::time::sleep(TIMEOUT / 4).await;
                    drop(reply.send(answer));
                });
            }
        }
        Ok(())
    }
}

/// The scenario.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Counting {
    pub(crate) bug: Option<Bug>,
}

impl Scenario for Counting {
    type Observation = Observation;

    async fn run_node(&self, mut incarnation: Incarnation<Observation>) {
        let (serves, bug) = (incarnation.clone(), self.bug);
        let make = move || (Counter { incarnation: serves.clone(), bug }, ());
        let counter = incarnation.node.spawn(Worker::new("counter", make).unwrap()).await.unwrap();
        incarnation.node.register(NAME, &counter, CounterMessage).scoped().unwrap().keep();
        for (of, id) in incarnation.others() {
            let (one, other) = (incarnation.rng.split(), incarnation.rng.split());
            let client = |rng| Client { incarnation: incarnation.clone(), of, id, rng, bug };
            incarnation.spawn(client(one).call_always());
            incarnation.spawn(client(other).watch_always());
        }
    }

    fn healed(&self, view: &View<'_, Observation>) -> bool {
        view.is_whole() && all_pairs_have_response(view)
    }

    fn check(&self, log: &Log<Observation>) -> Result<(), String> {
        log.read(invariants::check)
    }
}

/// Returns true if each node has had a response from each other one since the faults ended.
fn all_pairs_have_response(view: &View<'_, Observation>) -> bool {
    let nodes = view.nodes().len();
    view.log().read(|entries| {
        let first = entries.partition_point(|entry| entry.at < view.since());
        let (mut requested, mut pairs) = (BTreeMap::new(), BTreeSet::new());
        for entry in entries.iter().skip(first) {
            match &entry.event {
                LogEvent::Observation(Observation::Requested { call, of }) => {
                    requested.insert(*call, *of);
                }
                LogEvent::Observation(Observation::Responded { call, .. }) => {
                    if let Some(of) = requested.remove(call) {
                        pairs.insert((entry.node, of));
                    }
                }
                _ => {}
            }
        }
        pairs.len() == nodes * (nodes - 1)
    })
}

/// Client on one node, with calls and monitors to another.
struct Client {
    incarnation: Incarnation<Observation>,
    of: usize,
    id: NodeId,
    rng: SeededRng,
    bug: Option<Bug>,
}

impl Client {
    /// Returns a number that no other call and no other watch has.
    fn number(&self, n: u64) -> u64 {
        let wide = |of: usize| u64::try_from(of).unwrap();
        (wide(self.incarnation.index) << 56)
            | (wide(self.of) << 48)
            | (self.incarnation.number << 32)
            | n
    }

    async fn call_always(mut self) {
        let counter = self.incarnation.node.remote(self.id).handle::<CounterRequest, u64>(NAME);
        for n in 0..u64::MAX {
            let (call, then) = (self.number(n), self.then());
            self.incarnation.record(Observation::Requested { call, of: self.of });
            let mut answer = counter.timeout(TIMEOUT).call(&CounterRequest { call, then }).await;
            if self.bug == Some(Bug::RepeatsRequest)
                && matches!(answer, Err(CallError::Interrupted(_)))
            {
                answer = counter.timeout(TIMEOUT).call(&CounterRequest { call, then }).await;
            }
            self.incarnation.record(match answer {
                Ok(answer) => Observation::Responded { call, answer },
                Err(error) => {
                    let (may_have_run, reason) = (error.may_have_run(), error.to_string());
                    Observation::Failed { call, may_have_run, reason }
                }
            });
            self.pause(150).await;
        }
    }

    fn then(&mut self) -> Then {
        if self.rng.gen_bool(0.1) {
            return Then::AnswerLate;
        }
        if self.incarnation.now() < STORM && self.rng.gen_bool(0.01) {
            return Then::Fail;
        }
        Then::Answer
    }

    async fn watch_always(mut self) {
        let counter = self.incarnation.node.remote(self.id).handle::<CounterRequest, u64>(NAME);
        for n in 0..u64::MAX {
            let watch = self.number(n);
            let Ok(mut monitor) = counter.monitor().await else {
                self.pause(200).await;
                continue;
            };
            self.incarnation.record(Observation::Watched { watch, of: self.of });
            let down = monitor.down().await;
            if self.bug == Some(Bug::MissesTheEnd) && n % 3 == 2 {
                continue;
            }
            let reason =
                down.map_or_else(|| "nothing".to_owned(), |down| format!("{:?}", down.reason));
            self.incarnation.record(Observation::Down { watch, reason });
            if monitor.down().await.is_some() {
                self.incarnation.record(Observation::DownAgain { watch });
            }
        }
    }

    async fn pause(&mut self, max_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.rng.gen_range(max_ms) + 1)).await;
    }
}
