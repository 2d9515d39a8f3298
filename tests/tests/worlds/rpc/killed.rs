//! Loss of one of several providers. Idempotent calls go on within a moment, and others end as soon
//! as the mesh knows that the provider is gone.

use std::convert::Infallible;
use std::time::Duration;

use macula_infra::remote::{CallError, Interruption};
use macula_infra::rpc::{CallOptions, Options, Rpc};
use macula_tests::world::{Faults, Life, Log, Look, Scenario, What, World};

use super::{LOOK_EVERY, topic};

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
enum Seen {
    /// A call that may be repeated has ended after so long.
    Worked(Duration, Option<String>),
    /// The call that may not has begun, as its provider sees it.
    Held,
    /// The call has ended, and may have run.
    Lost,
}

#[derive(Debug, Clone, Copy)]
struct Killed;

async fn work(life: Life<Seen>, rpc: Rpc) {
    loop {
        let (begun, options) = (life.now(), CallOptions::default());
        let answer = rpc.request::<(), ()>("work", &()).options(options.clone()).await;
        life.saw(Seen::Worked(life.now() - begun, answer.err().map(|error| error.to_string())));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn hold(life: &Life<Seen>, rpc: &Rpc) {
    let options = CallOptions { within: Duration::from_secs(60), ..CallOptions::default() };
    loop {
        match rpc.request::<(), ()>("hold", &()).options(options.clone()).await {
            Err(CallError::Interrupted(Interruption::ConnectionLost(_))) => break,
            Err(CallError::Unavailable(_)) => tokio::time::sleep(LOOK_EVERY).await,
            other => panic!("{other:?}"),
        }
    }
    life.saw(Seen::Lost);
}

impl Scenario for Killed {
    type Seen = Seen;

    async fn live(&self, life: Life<Seen>) {
        let rpc = life.node.rpc().clone();
        if life.index < PROVIDERS {
            let again = Options { idempotent: true, ..Options::default() };
            let work = |(): ()| async {
                tokio::time::sleep(Duration::from_millis(5)).await;
                Ok::<_, Infallible>(())
            };
            rpc.serve("work", work).options(again.clone()).scoped().unwrap().keep();
        }
        if life.index == KILLED {
            let told = life.clone();
            let held = move |(): ()| {
                told.saw(Seen::Held);
                std::future::pending::<Result<(), Infallible>>()
            };
            rpc.serve("hold", held).scoped().unwrap().keep();
        }
        if life.index == PROVIDERS {
            let knows_all = || async {
                let found = rpc.providers(&topic("work")).await.unwrap_or_default();
                found.len() == PROVIDERS
            };
            while !knows_all().await {
                tokio::time::sleep(LOOK_EVERY).await;
            }
            for _ in 0..CALLERS {
                life.spawn(work(life.clone(), rpc.clone()));
            }
            hold(&life, &rpc).await;
        }
        std::future::pending::<()>().await;
    }

    fn healed(&self, look: &Look<'_, Seen>) -> bool {
        look.log().read(|log| log.iter().any(|entry| entry.what == What::Seen(Seen::Lost)))
    }

    fn check(&self, log: &Log<Seen>) -> Result<(), String> {
        log.read(|log| {
            let at = |seen: &Seen| {
                let found = log.iter().find(|entry| entry.what == What::Seen(seen.clone()));
                found.map(|entry| entry.at).ok_or_else(|| format!("{seen:?} is missing"))
            };
            let (held, lost) = (at(&Seen::Held)?, at(&Seen::Lost)?);
            if held > KILLED_AT || lost > KILLED_AT + HELD_MAX {
                return Err(format!("the call that may not be repeated: {held:?} to {lost:?}"));
            }
            let worked = log.iter().filter_map(|entry| match &entry.what {
                What::Seen(Seen::Worked(took, error)) => Some((entry.at, took, error)),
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
