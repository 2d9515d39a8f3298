//! Elections among nodes that are killed, disconnected and suspended, while voters fail and clocks
//! differ.
//!
//! `MACULA_ELECTION_KILLS` sets the number of killed leaders, and `MACULA_SEEDS` the
//! number of storms.

use std::time::Duration;

use macula_platform_raft::timer;
use test_needs::needs;

use super::world::{CANDIDATES, FAILOVER, Nodes, TTL, Writes, in_virtual_time, number_of};
use crate::election::bug::ElectionDefect;
use crate::election::{Event, Options};

/// Default number of killed leaders.
const KILLS: u64 = 60;

/// Default number of storms.
const STORMS: u64 = 4;

/// Kills `count` leaders, some of them together with the cluster's Raft leader.
async fn kills(seed: u64, count: u64) -> Result<(), String> {
    let mut nodes = Nodes::new(seed, None).await;
    let mut since = timer::now();
    CANDIDATES.into_iter().for_each(|number| nodes.start(number));
    for kill in 0..count {
        let failed = format!("seed {seed}: nobody is elected after {kill} kills");
        let (leader, took) = nodes.next_elected(since, FAILOVER).await.ok_or(failed)?;
        let pause = nodes.dice.gen_range(3_000);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        // The first leader stays until it is killed.
        let last = nodes.elected_after(since).map(|(_, number, _)| number);
        if last != Some(leader) {
            return Err(format!("seed {seed}: {leader} was deposed by {last:?}, after {took:?}"));
        }
        since = timer::now();
        nodes.kill(leader).await;
        let voter = if nodes.dice.gen_bool(0.5) {
            let voter = nodes.world.leader().await;
            nodes.world.kill(voter).await;
            Some(voter)
        } else {
            None
        };
        let down = nodes.dice.gen_range(1_500);
        tokio::time::sleep(Duration::from_millis(down)).await;
        nodes.start(leader);
        if let Some(voter) = voter {
            nodes.world.start(voter).await.map_err(|error| error.to_string())?;
        }
    }
    let log = nodes.log.lock();
    if let Some(wrong) = &log.wrong {
        return Err(format!("seed {seed}: {wrong}"));
    }
    // At least one for each kill; the last one's successor may not be there yet.
    let elected = u64::try_from(log.elected.len()).unwrap();
    if elected < count { Err(format!("seed {seed}: {elected} elections")) } else { Ok(()) }
}

#[needs(slow_tier)]
#[test]
fn new_leader_is_elected_in_bounded_time_after_each_kill() {
    let count = number_of("MACULA_ELECTION_KILLS", KILLS);
    for (seed, done) in (0..count).step_by(20).enumerate() {
        let seed = u64::try_from(seed).unwrap();
        in_virtual_time(kills(seed, 20.min(count - done))).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn raft_failover_deposes_no_leader_with_default_ttl() {
    let mut nodes = Nodes::new(1, None).await;
    let elections = nodes.boot(11);
    let mut candidacy = elections.campaign("a", Options::default()).unwrap();
    let Some(Event::Elected(leadership)) = candidacy.next().await else { panic!() };
    for _ in 0..10 {
        let voter = nodes.world.leader().await;
        nodes.world.kill(voter).await;
        tokio::time::sleep(Options::default().ttl()).await;
        nodes.world.start(voter).await.unwrap();
        assert!(leadership.is_valid());
    }
}

/// Statistics of a storm.
#[derive(Debug, Default)]
struct Seen {
    elected: usize,
    writes: usize,
    overslept: u64,
}

/// Suspends, disconnects and kills random nodes, and then repairs all. Returns statistics, or the
/// violation.
async fn storm(seed: u64, bug: Option<ElectionDefect>, writes: Writes) -> Result<Seen, String> {
    let mut nodes = Nodes::new(seed, bug).await;
    nodes.writes = writes;
    (nodes.slowness, nodes.busy_ms_max) = (TTL / 2, 1_500);
    CANDIDATES.into_iter().for_each(|number| nodes.start(number));
    for _ in 0..40 {
        let pause = 200 + nodes.dice.gen_range(1_800);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let last = nodes.log.lock().elected.last().map(|(_, number, _)| *number);
        let any = CANDIDATES[usize::try_from(nodes.dice.gen_range(3)).unwrap()];
        // Most faults hit the leader.
        let victim = last.filter(|_| nodes.dice.gen_bool(0.7)).unwrap_or(any);
        match nodes.dice.gen_range(8) {
            0 => nodes.cut(victim),
            1 => nodes.congest_and_cut(victim).await,
            2 | 3 => nodes.stop(victim),
            4 => {
                CANDIDATES.into_iter().for_each(|number| nodes.go_on(number));
            }
            5 => {
                nodes.kill(victim).await;
                nodes.start(victim);
            }
            6 => {
                let voter = nodes.world.leader().await;
                nodes.world.kill(voter).await;
                tokio::time::sleep(Duration::from_millis(300)).await;
                nodes.world.start(voter).await.map_err(|error| error.to_string())?;
            }
            _ => {
                nodes.world.mend();
                CANDIDATES.into_iter().for_each(|number| nodes.go_on(number));
            }
        }
        let wrong = nodes.log.lock().wrong.take();
        if let Some(wrong) = wrong {
            return Err(format!("seed {seed}: {wrong}"));
        }
    }
    nodes.world.mend();
    CANDIDATES.into_iter().for_each(|number| nodes.go_on(number));
    // After the repair, a leader acts again.
    let acts = nodes.log.lock().acts;
    let until = timer::now() + TTL * 6;
    while nodes.log.lock().acts < acts + 10 {
        if timer::now() > until {
            return Err(format!("seed {seed}: it does not heal"));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let mut log = nodes.log.lock();
    log.judge_writes();
    match &log.wrong {
        Some(wrong) => Err(format!("seed {seed}: {wrong}")),
        None => {
            Ok(Seen { elected: log.elected.len(), writes: log.writes(), overslept: log.overslept })
        }
    }
}

#[needs(slow_tier)]
#[test]
fn deposed_leader_never_acts_or_writes_under_another_leader() {
    let mut all = Seen::default();
    let seeds = macula_core::sim::seeds(STORMS);
    let storms = seeds.end - seeds.start;
    for seed in seeds {
        let seen = in_virtual_time(storm(seed, None, Writes::Guarded)).unwrap();
        all.elected += seen.elected;
        all.writes += seen.writes;
        all.overslept += seen.overslept;
    }
    let each = usize::try_from(storms).unwrap().max(1);
    // Some leaders do not run for longer than their lease, and go on while another one leads.
    assert!(
        storms == 1
            || (all.elected / each > 5 && all.overslept * 2 > storms && all.writes / each > 50),
        "{all:?}"
    );
}

/// Asserts that one of 30 seeds finds a planted bug.
fn finds(bug: ElectionDefect) {
    let mut seeds = 0..30;
    let found =
        seeds.find_map(|seed| in_virtual_time(storm(seed, Some(bug), Writes::Nothing)).err());
    println!("{bug:?}: {found:?}");
    assert!(found.as_ref().is_some_and(|found| !found.contains("heal")), "{bug:?}: {found:?}");
}

#[test]
fn storm_detects_lease_counted_from_response() {
    finds(ElectionDefect::CountsFromResponse);
}

#[test]
fn storm_detects_unguarded_writes() {
    let stormy = |seed| in_virtual_time(storm(seed, None, Writes::Unguarded)).err();
    let found = (0..30).find_map(stormy);
    assert!(found.as_ref().is_some_and(|found| found.contains("writes at")), "{found:?}");
}
