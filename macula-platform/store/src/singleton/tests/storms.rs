//! At most one child runs at a time, whatever fails.

use std::time::Duration;

use macula_core::supervision::Restart;
use macula_platform_raft::timer;
use test_needs::needs;

use super::child::{Habit, Stage};
use crate::election::bug::ElectionDefect;
use crate::election::tests::world::{CANDIDATES, FAILOVER, TTL, in_virtual_time, number_of};

/// Default number of storms.
const STORMS: u64 = 3;

/// Default number of killed nodes.
const KILLS: u64 = 60;

const HABITS: [Habit; 3] = [
    habit(true, false, Restart::Permanent),
    habit(true, true, Restart::Permanent),
    habit(false, false, Restart::Transient),
];

const fn habit(is_stubborn: bool, is_careless: bool, restart: Restart) -> Habit {
    Habit { is_stubborn, is_careless, starts_for: Duration::ZERO, restart, is_limited: false }
}

/// Gives how many children have begun, or what is wrong.
async fn storm(seed: u64, bug: Option<ElectionDefect>) -> Result<u64, String> {
    let mut stage = Stage::new(seed, bug).await;
    stage.nodes.slowness = TTL / 2;
    for (number, habit) in CANDIDATES.into_iter().zip(HABITS) {
        stage.start(number, habit).await;
    }
    for _ in 0..40 {
        let pause = 200 + stage.nodes.dice.gen_range(1_800);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let any = usize::try_from(stage.nodes.dice.gen_range(3)).unwrap();
        let runs = stage.seen().map(|seen| seen.number);
        let victim = runs.filter(|_| stage.nodes.dice.gen_bool(0.7)).unwrap_or(CANDIDATES[any]);
        match stage.nodes.dice.gen_range(11) {
            0 => stage.nodes.cut(victim),
            1 => stage.nodes.congest_and_cut(victim).await,
            2 | 3 => stage.stop(victim),
            4 => stage.crash(victim),
            5 => stage.finish(victim),
            6 => {
                stage.kill(victim).await;
                let habit = HABITS[usize::from(victim - CANDIDATES[0])];
                stage.start(victim, habit).await;
            }
            7 => stage.ask_to_resign().await,
            8 => {
                let paths = ["alone", "alone/reigns", "alone/reigns/reign"];
                stage.kill_actor(victim, paths[any]);
            }
            _ => {
                stage.nodes.world.mend();
                CANDIDATES.into_iter().for_each(|number| stage.go_on(number));
            }
        }
        let wrong = stage.runs.lock().wrong.take();
        if let Some(wrong) = wrong {
            return Err(format!("seed {seed}: {wrong}"));
        }
    }
    stage.nodes.world.mend();
    CANDIDATES.into_iter().for_each(|number| stage.go_on(number));
    let until = timer::now() + TTL * 6;
    let mut runs = 0;
    while runs < 10 {
        runs += u32::from(stage.seen().is_some());
        if timer::now() > until {
            return Err(format!("seed {seed}: it does not heal"));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let runs = stage.runs.lock();
    match &runs.wrong {
        Some(wrong) => Err(format!("seed {seed}: {wrong}")),
        None => Ok(runs.started),
    }
}

#[needs(slow_tier)]
#[test]
fn singleton_never_runs_twice_at_the_same_time() {
    let seeds = macula_core::sim::seeds(STORMS);
    let storms = seeds.end - seeds.start;
    let mut started = 0;
    for seed in seeds {
        started += in_virtual_time(storm(seed, None)).unwrap();
    }
    let each = started / storms.max(1);
    assert!(each > 5, "{each} children begin in a storm");
}

/// Kills `count` nodes that run the child, some of them together with the cluster's Raft leader.
async fn kills(seed: u64, count: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed, None).await;
    for (number, habit) in CANDIDATES.into_iter().zip(HABITS) {
        stage.start(number, habit).await;
    }
    let mut since = timer::now();
    for kill in 0..count {
        let alive = stage.running().await;
        let took = timer::now() - since;
        if took > FAILOVER {
            return Err(format!("seed {seed}: after {kill} kills it took {took:?}"));
        }
        let pause = stage.nodes.dice.gen_range(3_000);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        since = timer::now();
        stage.kill(alive.number).await;
        let voter = if stage.nodes.dice.gen_bool(0.5) {
            let voter = stage.nodes.world.leader().await;
            stage.nodes.world.kill(voter).await;
            Some(voter)
        } else {
            None
        };
        let down = stage.nodes.dice.gen_range(1_500);
        tokio::time::sleep(Duration::from_millis(down)).await;
        stage.start(alive.number, HABITS[usize::from(alive.number - CANDIDATES[0])]).await;
        if let Some(voter) = voter {
            stage.nodes.world.start(voter).await.map_err(|error| error.to_string())?;
        }
    }
    let wrong = stage.runs.lock().wrong.take();
    wrong.map_or(Ok(()), |wrong| Err(format!("seed {seed}: {wrong}")))
}

#[needs(slow_tier)]
#[test]
fn singleton_restarts_on_another_node_in_bounded_time_after_kill() {
    let count = number_of("MACULA_ELECTION_KILLS", KILLS);
    for (seed, done) in (0..count).step_by(20).enumerate() {
        let seed = u64::try_from(seed).unwrap();
        in_virtual_time(kills(seed, 20.min(count - done))).unwrap();
    }
}

/// Asserts that one of 30 seeds finds a planted bug.
fn finds(bug: ElectionDefect) {
    let found = (0..30).find_map(|seed| in_virtual_time(storm(seed, Some(bug))).err());
    assert!(found.as_ref().is_some_and(|found| !found.contains("heal")), "{bug:?}: {found:?}");
}

#[needs(slow_tier)]
#[test]
fn storm_detects_lease_counted_from_response() {
    finds(ElectionDefect::CountsFromResponse);
}
