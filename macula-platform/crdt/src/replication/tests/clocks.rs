//! Clocks that are wrong by an hour, and jump.

use std::time::Duration;

use macula_core::sim::{Address, Faults};

use super::campaign;
use super::world::{Act, In, Setup, World, config};
use crate::replication::{ConsistencyLevel, Skew};
use crate::types::LwwRegister;

const HOUR_MS: i64 = 3_600_000;

fn jumping(seed: u64) -> Result<World, String> {
    let setup = Setup { seed, nodes: 5, config: config(), disk: |_| true, bug: None };
    let mut world = World::new(setup);
    world.run(Duration::from_secs(2));
    world.sim.set_faults(Faults { crash_every: None, ..Faults::STORM });
    for value in 0..60 {
        let at = Address(u32::try_from(world.dice.gen_range(5)).unwrap());
        if world.dice.gen_bool(0.3) {
            let ms = [-HOUR_MS, 0, HOUR_MS][usize::try_from(world.dice.gen_range(3)).unwrap()];
            world
                .sim
                .input(at, |moment| In { since_epoch: moment.since_epoch, act: Act::Shift(ms) });
        }
        let key = format!("topic/{}", world.dice.gen_range(3));
        world.set(at, &key, value);
        world.run(Duration::from_millis(50));
    }
    world.heal(Duration::from_secs(30))?;
    // In any case one is ahead of another one.
    for (at, ms) in [(0, 0), (1, HOUR_MS)] {
        world.sim.input(Address(at), |m| In { since_epoch: m.since_epoch, act: Act::Shift(ms) });
        world.set(Address(at), "topic/0", 999);
    }
    world.heal(Duration::from_secs(30))?;
    // A write replaces a value that it has seen, whatever the writer's clock shows.
    world.sim.input(Address(0), |m| In { since_epoch: m.since_epoch, act: Act::Shift(-HOUR_MS) });
    world.set(Address(0), "topic/0", 1_000);
    world.heal(Duration::from_secs(30))?;
    for host in world.hosts() {
        let topic = host.replica.bucket().read::<LwwRegister>("topic/0").unwrap();
        let value = topic.and_then(LwwRegister::get).map(|value| value.to_vec());
        if value != Some(1_000_u64.to_be_bytes().to_vec()) {
            return Err(format!("{value:?} is read"));
        }
    }
    let counted = |of: fn(&crate::replication::Stats) -> u64| -> u64 {
        world.hosts().map(|host| of(&host.replica.stats())).sum()
    };
    if counted(|stats| stats.skewed) == 0 || counted(|stats| stats.set_back) == 0 {
        return Err("no skew was counted".to_owned());
    }
    Ok(world)
}

/// The clock of one node is an hour ahead, and is corrected while the node runs or by a restart.
fn corrected(restarts: bool) {
    let setup = Setup { seed: 1, nodes: 3, config: config(), disk: |_| true, bug: None };
    let (mut world, ahead) = (World::new(setup), Address(0));
    world.run(Duration::from_secs(2));
    world.sim.input(ahead, |m| In { since_epoch: m.since_epoch, act: Act::Shift(HOUR_MS) });
    world.set(ahead, "topic/0", 1).unwrap();
    world.mark(ahead, 1, true, ConsistencyLevel::All);
    world.run(Duration::from_secs(1));
    // Both sides are notified, once.
    let told = |at: u32| world.sim.machine(Address(at)).unwrap().skews.clone();
    let ahead_ms = told(1)[0].ahead_ms;
    assert!(ahead_ms.abs_diff(HOUR_MS.unsigned_abs()) < 1_000, "{ahead_ms}");
    assert_eq!(told(1), [Skew { node: 1, is_own: false, ahead_ms }]);
    let own: Vec<(u64, bool)> = told(0).iter().map(|skew| (skew.node, skew.is_own)).collect();
    assert_eq!(own, [(2, true), (3, true)]);
    if restarts {
        world.sim.crash(ahead);
        world.sim.start(ahead);
    } else {
        world.sim.input(ahead, |m| In { since_epoch: m.since_epoch, act: Act::Shift(0) });
    }
    world.run(Duration::from_secs(1));
    // New writes count, although the clock had shown a later time.
    world.set(ahead, "topic/0", 2).unwrap();
    world.mark(ahead, 1, false, ConsistencyLevel::All);
    world.run(Duration::from_secs(2));
    for host in world.hosts() {
        let topic = host.replica.bucket().read::<LwwRegister>("topic/0").unwrap();
        let value = topic.and_then(LwwRegister::get).map(|value| value.to_vec());
        assert_eq!(value, Some(2_u64.to_be_bytes().to_vec()), "restarts: {restarts}");
    }
    world.judge().unwrap();
    assert!(world.latest[&1].iter().all(|asked| world.is_good(asked.ticket)));
}

#[test]
fn member_whose_clock_is_corrected_writes_and_replicates_within_seconds() {
    corrected(false);
    corrected(true);
}

#[test]
fn replicas_agree_on_latest_write_despite_clock_skew() {
    campaign(3, jumping);
}
