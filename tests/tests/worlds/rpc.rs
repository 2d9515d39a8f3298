//! Nested calls through three whole nodes in virtual time. When the first caller cancels or times
//! out, the last handler stops at once.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test may panic")]

mod failover;
mod killed;

use std::convert::Infallible;
use std::time::Duration;

use macula_core::topic::Topic;
use macula_infra::remote::CallError;
use macula_infra::rpc::{CallOptions, Rpc};
use macula_tests::world::{Faults, Life, Log, Look, Scenario, What, World};
use tokio::sync::mpsc;

/// Maximum time that a handler runs after its caller has gone.
const STOPPED_WITHIN: Duration = Duration::from_millis(50);

/// Time that a caller waits.
const PATIENCE: Duration = Duration::from_secs(2);

/// Interval of lookups for a procedure without a provider.
const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Seen {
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
struct Guard(mpsc::Sender<Seen>);

impl Drop for Guard {
    fn drop(&mut self) {
        let _told = self.0.try_send(Seen::Stopped);
    }
}

async fn inner(life: &Life<Seen>, rpc: &Rpc) {
    let (tell, mut told) = mpsc::channel(16);
    let handler = move |(): ()| {
        let tell = tell.clone();
        async move {
            tell.try_send(Seen::Begun).unwrap();
            let guard = Guard(tell);
            std::future::pending::<()>().await;
            drop(guard);
            Ok::<_, Infallible>(())
        }
    };
    rpc.serve("inner", handler).scoped().unwrap().keep();
    while let Some(seen) = told.recv().await {
        life.saw(seen);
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
async fn call(rpc: &Rpc, gives_up: bool) -> Seen {
    let within = if gives_up { PATIENCE * 2 } else { PATIENCE };
    let (outer, options) = (topic("outer"), CallOptions { within, ..CallOptions::default() });
    loop {
        let called = rpc.request::<_, ()>(&outer, &()).options(options.clone());
        match tokio::time::timeout(PATIENCE + PATIENCE / 2, called).await {
            Err(_elapsed) => return Seen::GivenUp,
            Ok(Err(CallError::TimedOut { .. })) => return Seen::TimedOut,
            Ok(Err(CallError::Unavailable(_) | CallError::Failed(_))) => {
                tokio::time::sleep(LOOK_EVERY).await;
            }
            Ok(other) => panic!("{other:?}"),
        }
    }
}

impl Scenario for Nested {
    type Seen = Seen;

    async fn live(&self, life: Life<Seen>) {
        for (_, id) in life.others() {
            while life.node.mesh().connect(id).await.is_err() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        }
        let rpc = life.node.mesh().rpc().clone();
        match life.index {
            0 => {
                for gives_up in [true, false, true, false] {
                    life.saw(call(&rpc, gives_up).await);
                }
            }
            1 => outer(&rpc),
            _ => inner(&life, &rpc).await,
        }
    }

    fn healed(&self, look: &Look<'_, Seen>) -> bool {
        look.log().read(|log| log.iter().filter(|entry| ends(&entry.what)).count() >= 4)
    }

    fn check(&self, log: &Log<Seen>) -> Result<(), String> {
        log.read(|log| {
            let mut running = false;
            for (place, entry) in log.iter().enumerate() {
                match entry.what {
                    What::Seen(Seen::Begun) => running = true,
                    What::Seen(Seen::Stopped) => running = false,
                    _ => {}
                }
                if !ends(&entry.what) {
                    continue;
                }
                let until = entry.at + STOPPED_WITHIN;
                let after = log.iter().skip(place).take_while(|after| after.at <= until);
                let mut after = after.filter(|after| after.what == What::Seen(Seen::Stopped));
                // Both sides know when the time of a call is over, and either may be first.
                if running && after.next().is_none() {
                    return Err(format!("it goes on after {:?}", entry.at));
                }
            }
            let begun = log.iter().filter(|entry| entry.what == What::Seen(Seen::Begun)).count();
            if begun == 4 { Ok(()) } else { Err(format!("{begun} handlers have begun")) }
        })
    }
}

fn ends(what: &What<Seen>) -> bool {
    matches!(what, What::Seen(Seen::GivenUp | Seen::TimedOut))
}

#[test]
fn nested_handler_stops_within_50_ms_after_first_call_ends() {
    for seed in macula_core::sim::seeds(3) {
        let world = World::builder(seed).nodes(3).storm(Duration::ZERO).faults(Faults::NONE);
        let world = world.joins().config(macula_tests::world::meet_quickly);
        let run = world.healing_max(Duration::from_secs(60)).run(&Nested);
        assert!(run.unwrap().healed_after > PATIENCE, "seed {seed}");
    }
}
