//! Random faults of the network, the stores, the clocks and the voters.

use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use macula_platform_storage::harness::node;
use macula_platform_storage::media::CopyDetector;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cluster::{CALLER, HostProgram, SimulatedCluster};
use super::faults::InjectedOutage;

pub fn millis(rng: &mut SeededRng, max: u64) -> Duration {
    Duration::from_millis(rng.gen_range(max))
}

pub fn pick<T: Copy>(rng: &mut SeededRng, from: impl IntoIterator<Item = T>) -> T {
    let all: Vec<_> = from.into_iter().collect();
    all[usize::try_from(rng.gen_range(u64::try_from(all.len()).unwrap())).unwrap()]
}

impl<P: HostProgram> SimulatedCluster<P> {
    /// Holds back all messages from and to a node for a while.
    pub fn pause(&self, number: u8, span: Duration) {
        let until = TokioClock.now() + span;
        self.world.group.wires.paused.lock().insert(node(number), until.into());
    }

    /// Pauses a node for nine tenths of each period, as a limit on its CPU time does. Returns within three seconds.
    pub async fn slow_down(&self, rng: &mut SeededRng, number: u8) {
        let period = Duration::from_millis(100) + millis(rng, 900);
        let until = TokioClock.now() + millis(rng, 2_000);
        while TokioClock.now() < until {
            self.pause(number, period * 9 / 10);
            sleep(period).await;
        }
    }

    /// Begins up to three outages of the stores of entities, which end within 15 seconds. Leases are not affected.
    pub fn interrupt_store(&self, rng: &mut SeededRng) {
        let mut start = TokioClock.now();
        for _ in 0..=rng.gen_range(3) {
            let end = start + millis(rng, 4_000);
            let outage = InjectedOutage { during: start..end, is_silent: rng.gen_bool(0.5) };
            self.rates.lock().outages.push(outage);
            start = end + millis(rng, 1_500);
        }
    }

    /// Gives the disk of a voter a fault for a while, and then restarts the voter.
    async fn strike_disk(&mut self, rng: &mut SeededRng, voter: u8) {
        let world = &mut self.world;
        world.start_all(self.setup.voters()).await.unwrap();
        let disk = &world.group.disks[&voter];
        match rng.gen_range(3) {
            0 => disk.fill(true),
            1 => disk.cut_after(rng.gen_range(8)),
            _ => disk.fail_sync_after(rng.gen_range(4)),
        }
        sleep(millis(rng, 1_500)).await;
        disk.fill(false);
        world.kill(voter).await;
        world.start(voter).await.unwrap();
    }

    /// Replaces the files of a voter by earlier ones, if the two other voters have theirs.
    async fn restore_voter(&mut self, rng: &mut SeededRng, voter: u8) {
        let world = &mut self.world;
        world.start_all(self.setup.voters()).await.unwrap();
        let backup = world.group.disks[&voter].backup();
        sleep(millis(rng, 1_500)).await;
        let has_all_voters =
            world.group.members.values().all(|member| member.members().voters.len() == 3);
        if has_all_voters && !world.group.disks.values().any(CopyDetector::is_copy) {
            world.kill(voter).await;
            world.group.disks[&voter].restore(&backup);
            world.start(voter).await.unwrap();
        }
    }

    /// Causes a fault, or mends some. Returns true if the caller has to cause one of a host instead.
    pub async fn strike(&mut self, rng: &mut SeededRng, background: &mut JoinSet<()>) -> bool {
        if self.setup.workers > 0 && rng.gen_bool(0.4) {
            self.servers.lock().strike(rng);
        }

        let world = &mut self.world;
        let nodes = || (1..=self.setup.voters()).chain([CALLER]).chain(self.hosts.keys().copied());
        let (victim, other, voter) =
            (pick(rng, nodes()), pick(rng, nodes()), pick(rng, 1..=self.setup.voters()));
        let wires = Arc::clone(&world.group.wires);
        match rng.gen_range(26) {
            0 => world.cut(victim),
            // The victim still reaches the other hosts, and the store outside of the cluster.
            1 | 2 => {
                (1..=self.setup.voters()).for_each(|voter| wires.cut_pair(victim, voter, true));
            }
            3 => wires.cut_pair(victim, other, true),
            4 => drop(wires.one_way_cuts.lock().insert((node(victim), node(other)))),
            5 => wires.slow_pair(victim, other, millis(rng, 300), 20_000 + rng.gen_range(200_000)),
            6 => self.pause(victim, millis(rng, 5_000)),
            7 if world.group.members.len() == 3 => world.kill(voter).await,
            7 => {
                let all: Vec<_> = world.group.members.keys().copied().collect();
                world.kill_all(&all).await;
                world.start_all(self.setup.voters()).await.unwrap();
            }
            8..=10 => {
                let mut rates = self.rates.lock();
                (rates.store, rates.calls) = (rng.gen_f64() * 0.15, rng.gen_f64() * 0.2);
                (rates.is_full, rates.loses_notifications) =
                    (rng.gen_bool(0.15), rng.gen_bool(0.5));
            }
            15 => {
                let (operator, is_transfer) = (world.client().operator(), rng.gen_bool(0.5));
                background.spawn(async move {
                    drop(if is_transfer {
                        operator.transfer(node(voter)).await.map(drop)
                    } else {
                        operator.remove(node(voter)).await.map(drop)
                    });
                    drop(operator.add_voter(node(voter)).await);
                });
            }
            16 => self.voter_clocks[usize::from(voter - 1)]
                .correct(955 + u32::try_from(rng.gen_range(91)).unwrap()),
            17 => *self.wall_start.lock() += millis(rng, 10_000),
            21 => self.strike_disk(rng, voter).await,
            22 => self.restore_voter(rng, voter).await,
            23 => self.slow_down(rng, victim).await,
            24 => self.interrupt_store(rng),
            11..=14 => return true,
            _ => {
                world.start_all(self.setup.voters()).await.unwrap();
                self.mend();
            }
        }
        false
    }

    pub async fn heal(&mut self) {
        self.mend();
        self.servers.lock().outages.clear();
        self.world.group.wires.paused.lock().clear();
        self.world.start_all(self.setup.voters()).await.unwrap();
        let mut rates = self.rates.lock();
        (rates.store, rates.calls, rates.is_full) = (0.0, 0.0, false);
        rates.outages.clear();
    }
}
