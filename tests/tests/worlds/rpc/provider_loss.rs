//! Loss of one of several providers. Idempotent calls go on within a moment, and others end as soon
//! as the mesh knows that the provider is gone.

use std::convert::Infallible;
use std::time::Duration;

use macula_infra::remote::{CallError, Interruption};
use macula_infra::rpc::{CallOptions, Options, Rpc};
use macula_tests::world::{Faults, Incarnation, Log, LogEvent, Scenario, View, World};
use test_needs::needs;

use super::POLL_INTERVAL;

/// The provider that is killed.
const KILLED: usize = 0;

/// Number of nodes that provide the idempotent procedure. One more node calls it.
const PROVIDERS: usize = 3;

/// Time at which the provider is killed.
const KILLED_AT: Duration = Duration::from_secs(10);

/// Number of calls under way at one time.
const CALLERS: usize = 20;

/// Maximum duration of a call while one provider is well.
const CALL_MAX: Duration = Duration::from_millis(1_500);

/// Maximum time from the kill to the end of a call that is not idempotent. The idle timeout of its connection is twice
/// as long.
const HELD_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Observation {
    /// An idempotent call has ended after this time.
    Worked(Duration, Option<String>),
    /// The provider has begun the call that is not idempotent.
    Held,
    /// The call has ended, and may have run.
    Lost,
}

#[derive(Debug, Clone, Copy)]
struct Killed;

async fn work(incarnation: Incarnation<Observation>, rpc: Rpc) {
    loop {
        let (begun, options) = (incarnation.now(), CallOptions::default());
        let answer = rpc.request::<(), ()>("work", &()).options(options.clone()).await;
        incarnation.record(Observation::Worked(
            incarnation.now() - begun,
            answer.err().map(|error| error.to_string()),
        ));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn hold(incarnation: &Incarnation<Observation>, rpc: &Rpc) {
    let options = CallOptions { within: Duration::from_secs(60), ..CallOptions::default() };
    loop {
        match rpc.request::<(), ()>("hold", &()).options(options.clone()).await {
            Err(CallError::Interrupted(Interruption::ConnectionLost(_))) => break,
            Err(CallError::Unavailable(_)) => tokio::time::sleep(POLL_INTERVAL).await,
            other => panic!("{other:?}"),
        }
    }
    incarnation.record(Observation::Lost);
}

impl Scenario for Killed {
    type Observation = Observation;

    async fn run_node(&self, incarnation: Incarnation<Observation>) {
        let rpc = incarnation.node.rpc().clone();
        if incarnation.index < PROVIDERS {
            let again = Options { idempotent: true, ..Options::default() };
            let work = |(): ()| async {
                tokio::time::sleep(Duration::from_millis(5)).await;
                Ok::<_, Infallible>(())
            };
            rpc.serve("work", work).options(again.clone()).scoped().unwrap().keep();
        }
        if incarnation.index == KILLED {
            let recorder = incarnation.clone();
            let held = move |(): ()| {
                recorder.record(Observation::Held);
                std::future::pending::<Result<(), Infallible>>()
            };
            rpc.serve("hold", held).scoped().unwrap().keep();
        }
        if incarnation.index == PROVIDERS {
            let knows_all = || async {
                let found = rpc.list_providers("work").await.unwrap_or_default();
                found.len() == PROVIDERS
            };
            while !knows_all().await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            for _ in 0..CALLERS {
                incarnation.spawn(work(incarnation.clone(), rpc.clone()));
            }
            hold(&incarnation, &rpc).await;
        }
        std::future::pending::<()>().await;
    }

    fn healed(&self, view: &View<'_, Observation>) -> bool {
        view.log().read(|log| {
            log.iter().any(|entry| entry.event == LogEvent::Observation(Observation::Lost))
        })
    }

    fn check(&self, log: &Log<Observation>) -> Result<(), String> {
        log.read(|log| {
            let at = |seen: &Observation| {
                let found =
                    log.iter().find(|entry| entry.event == LogEvent::Observation(seen.clone()));
                found.map(|entry| entry.at).ok_or_else(|| format!("{seen:?} is missing"))
            };
            let (held, lost) = (at(&Observation::Held)?, at(&Observation::Lost)?);
            if held > KILLED_AT || lost > KILLED_AT + HELD_MAX {
                return Err(format!("the call that may not be repeated: {held:?} to {lost:?}"));
            }
            let worked = log.iter().filter_map(|entry| match &entry.event {
                LogEvent::Observation(Observation::Worked(took, error)) => {
                    Some((entry.at, took, error))
                }
                _ => None,
            });
            let worked: Vec<_> = worked.collect();
            let bad = worked.iter().find(|(_, took, error)| **took > CALL_MAX || error.is_some());
            match bad {
                Some((at, took, error)) => Err(format!("at {at:?}, after {took:?}: {error:?}")),
                None if worked.len() < 1_000 => Err(format!("only {} calls", worked.len())),
                None => Ok(()),
            }
        })
    }
}

#[needs(slow_tier)]
#[test]
fn calls_continue_promptly_when_provider_is_killed() {
    for seed in 0..2 {
        let world = World::builder(seed).nodes(PROVIDERS + 1).joins().faults(Faults::NONE);
        let world = world.storm(KILLED_AT * 2).vanishes(KILLED, KILLED_AT).config(|config| {
            // As long as usual.
            config.transport.idle_timeout = Duration::from_secs(10);
            config.transport.keep_alive = Duration::from_secs(3);
        });
        let run = world.run(&Killed);
        assert!(run.is_ok(), "seed {seed}: {run:?}");
    }
}
