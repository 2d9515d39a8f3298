//! Nested calls through three whole nodes in virtual time. When the first caller cancels or times
//! out, the last handler stops at once.

mod failover;
mod provider_loss;

use std::convert::Infallible;
use std::time::Duration;

use macula_core::topic::Topic;
use macula_infra::remote::CallError;
use macula_infra::rpc::{CallOptions, Rpc};
use macula_tests::world::{Faults, Incarnation, Log, LogEvent, Scenario, View, World};
use tokio::sync::mpsc;

/// Maximum time that a handler runs after its caller has gone.
const STOP_DELAY_MAX: Duration = Duration::from_millis(50);

/// Time that a caller waits.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval of lookups for a procedure without a provider.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Observation {
    /// The innermost handler has begun.
    Begun,
    /// The innermost handler has stopped.
    Stopped,
    /// The first caller has cancelled its call.
    GivenUp,
    /// The call of the first caller has timed out.
    TimedOut,
}

/// The first node calls the second, which calls the third, which never answers.
#[derive(Clone)]
struct Nested;

fn topic(name: &str) -> Topic {
    name.parse().unwrap()
}

/// Guard that reports when it is dropped.
struct Guard(mpsc::Sender<Observation>);

impl Drop for Guard {
    fn drop(&mut self) {
        let _sent = self.0.try_send(Observation::Stopped);
    }
}

async fn inner(incarnation: &Incarnation<Observation>, rpc: &Rpc) {
    let (sender, mut receiver) = mpsc::channel(16);
    let handler = move |(): ()| {
        let sender = sender.clone();
        async move {
            sender.try_send(Observation::Begun).unwrap();
            let guard = Guard(sender);
            std::future::pending::<()>().await;
            drop(guard);
            Ok::<_, Infallible>(())
        }
    };
    rpc.serve("inner", handler).scoped().unwrap().keep();
    while let Some(seen) = receiver.recv().await {
        incarnation.record(seen);
    }
}

fn outer(rpc: &Rpc) {
    let calls = rpc.clone();
    let handler = move |(): ()| {
        let rpc = calls.clone();
        async move {
            let long = Duration::from_secs(3_600);
            let options = CallOptions { within: long, ..CallOptions::default() };
            rpc.request::<_, ()>("inner", &()).options(options.clone()).await
        }
    };
    rpc.serve("outer", handler).scoped().unwrap().keep();
}

/// Makes the call once both procedures are found. Then cancels it after a while, or lets it time
/// out.
async fn call(rpc: &Rpc, gives_up: bool) -> Observation {
    let within = if gives_up { CALL_TIMEOUT * 2 } else { CALL_TIMEOUT };
    let (outer, options) = (topic("outer"), CallOptions { within, ..CallOptions::default() });
    loop {
        let called = rpc.request::<_, ()>(&outer, &()).options(options.clone());
        match tokio::time::timeout(CALL_TIMEOUT + CALL_TIMEOUT / 2, called).await {
            Err(_elapsed) => return Observation::GivenUp,
            Ok(Err(CallError::TimedOut { .. })) => return Observation::TimedOut,
            Ok(Err(CallError::Unavailable(_) | CallError::Failed(_))) => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(other) => panic!("{other:?}"),
        }
    }
}

impl Scenario for Nested {
    type Observation = Observation;

    async fn run_node(&self, incarnation: Incarnation<Observation>) {
        for (_, id) in incarnation.others() {
            while incarnation.node.mesh().connect(id).await.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        let rpc = incarnation.node.mesh().rpc().clone();
        match incarnation.index {
            0 => {
                for gives_up in [true, false, true, false] {
                    incarnation.record(call(&rpc, gives_up).await);
                }
            }
            1 => outer(&rpc),
            _ => inner(&incarnation, &rpc).await,
        }
    }

    fn healed(&self, view: &View<'_, Observation>) -> bool {
        view.log().read(|log| log.iter().filter(|entry| ends(&entry.event)).count() >= 4)
    }

    fn check(&self, log: &Log<Observation>) -> Result<(), String> {
        log.read(|log| {
            let mut running = false;
            for (position, entry) in log.iter().enumerate() {
                match entry.event {
                    LogEvent::Observation(Observation::Begun) => running = true,
                    LogEvent::Observation(Observation::Stopped) => running = false,
                    _ => {}
                }
                if !ends(&entry.event) {
                    continue;
                }
                let until = entry.at + STOP_DELAY_MAX;
                let after = log.iter().skip(position).take_while(|after| after.at <= until);
                let mut after = after
                    .filter(|after| after.event == LogEvent::Observation(Observation::Stopped));
                // Both sides know when the time of a call is over, and either may be first.
                if running && after.next().is_none() {
                    return Err(format!("it goes on after {:?}", entry.at));
                }
            }
            let begun = log
                .iter()
                .filter(|entry| entry.event == LogEvent::Observation(Observation::Begun))
                .count();
            if begun == 4 { Ok(()) } else { Err(format!("{begun} handlers have begun")) }
        })
    }
}

fn ends(event: &LogEvent<Observation>) -> bool {
    matches!(event, LogEvent::Observation(Observation::GivenUp | Observation::TimedOut))
}

#[test]
fn nested_handler_stops_within_50_ms_after_first_call_ends() {
    for seed in macula_core::sim::seeds(3) {
        let world = World::builder(seed).nodes(3).storm(Duration::ZERO).faults(Faults::NONE);
        let world = world.joins().config(macula_tests::world::meet_quickly);
        let run = world.healing_max(Duration::from_secs(60)).run(&Nested);
        assert!(run.unwrap().healed_after > CALL_TIMEOUT, "seed {seed}");
    }
}
