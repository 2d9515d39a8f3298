//! CPU time that the servers of a database take for one change, beside those of another database with the same load.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::Node;

use super::counter::{Hot, Work};
use super::{hot, run_callers, wait_balanced};
use crate::kv::cluster::{KvTestbed, TIMEOUT};
use crate::kv::disk::ScratchDir;
use crate::os::cpu_time_with_children_of;
use crate::report::{Measure, Suite, quantile};
use crate::{Amounts, round_count};

const ROUNDS: usize = 3;

/// Number of entities, all of which stay in memory.
const ENTITIES: usize = 2_000;

const LOADS: [ServerLoad; 3] = [
    ServerLoad {
        names: ["cpu_1024", "coordinator_1024", "busiest_1024", "write_1024"],
        callers: 1_024,
        changes: 60_000,
        has_messages: false,
    },
    ServerLoad {
        names: ["cpu_64", "coordinator_64", "busiest_64", "write_64"],
        callers: 64,
        changes: 20_000,
        has_messages: false,
    },
    ServerLoad {
        names: [
            "cpu_messages_64",
            "coordinator_messages_64",
            "busiest_messages_64",
            "write_messages_64",
        ],
        callers: 64,
        changes: 6_000,
        has_messages: true,
    },
];

/// Database whose servers run on this machine.
#[derive(Debug, Clone)]
pub(crate) struct LocalDatabase {
    url_file: PathBuf,
    /// Data directories: that of the server of the URL, and then those of its workers.
    servers: Vec<PathBuf>,
}

#[derive(Debug, Clone, Copy)]
struct ServerLoad {
    /// Names of the measures, in the order of the fields of [`ServerSamples`].
    names: [&'static str; 4],
    callers: usize,
    changes: usize,
    /// True if each change sends a message, whose handling counts as a part of the change.
    has_messages: bool,
}

/// Hosts that use a database.
struct DatabaseTestbed {
    cluster: KvTestbed,
    /// Main processes of the servers.
    processes: Vec<u32>,
    entities: usize,
}

/// Results of one load, with a sample for each round.
#[derive(Default)]
struct ServerSamples {
    /// CPU time of all servers for one change, in microseconds.
    cpu: Vec<f64>,
    /// Parts of that time that the first server and the busiest one have.
    first_share: Vec<f64>,
    busiest_share: Vec<f64>,
    /// Changes per second.
    rate: Vec<f64>,
}

impl FromStr for LocalDatabase {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (url_file, servers) = text
            .split_once(',')
            .ok_or("write the file with the URL, a comma, and a data directory")?;
        Ok(Self {
            url_file: url_file.into(),
            servers: servers.split(',').map(PathBuf::from).collect(),
        })
    }
}

/// Measures two databases in alternating rounds. The first one is the baseline.
pub(crate) fn run(
    amounts: Amounts,
    folder: &Path,
    databases: &[LocalDatabase],
) -> anyhow::Result<Suite> {
    let [baseline, measured] = databases else { anyhow::bail!("name two databases") };
    let scale = amounts.scale;
    let outer = ScratchDir::new(folder)?;
    let inner = ScratchDir::new(&outer.at("."))?;

    macula_terminal::process::runtime()?.block_on(async {
        let baseline = Box::pin(DatabaseTestbed::start(&outer, baseline, scale)).await?;
        let measured = Box::pin(DatabaseTestbed::start(&inner, measured, scale)).await?;

        let mut results = Vec::new();
        for mut load in LOADS {
            load.changes = (load.changes / scale).max(measured.entities);
            let mut of_baseline = ServerSamples::default();
            let mut samples = ServerSamples::default();
            for _ in 0..round_count(scale, ROUNDS) {
                baseline.measure(load, &mut of_baseline).await?;
                measured.measure(load, &mut samples).await?;
            }
            results.extend(samples.beside(of_baseline, load.names));
        }

        baseline.cluster.stop().await?;
        measured.cluster.stop().await?;
        Ok(Suite::new("entities", results))
    })
}

impl DatabaseTestbed {
    async fn start(
        scratch: &ScratchDir,
        database: &LocalDatabase,
        scale: usize,
    ) -> anyhow::Result<Self> {
        let processes =
            database.servers.iter().map(|it| main_process(it)).collect::<anyhow::Result<_>>()?;
        let url_file = std::path::absolute(&database.url_file)?;
        let setting = format!("entities.postgres_url_file={}", url_file.display());

        let cluster =
            KvTestbed::start(scratch, &["--host-bench-entities", "--set", &setting]).await?;
        wait_balanced(&cluster).await?;

        // The entities are read and created before the first measurement.
        let entities = (ENTITIES / scale).max(8);
        hot(cluster.client(), Work::Write, 64, entities, entities).await?;
        Ok(Self { cluster, processes, entities })
    }

    #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
    async fn measure(&self, load: ServerLoad, samples: &mut ServerSamples) -> anyhow::Result<()> {
        let node = self.cluster.client();
        let entities = self.entities;
        let writes_before = self.count_writes().await?;
        let before = self.cpu_times()?;
        let began = TokioClock.now();

        let change = move |node: Node, number: usize| async move {
            // Each message of a sender has another receiver.
            let receiver = (7 * number + number / entities) % entities;
            let work = if load.has_messages { Work::WriteAndTell(receiver) } else { Work::Write };
            node.entity::<Hot>((number % entities).to_string())
                .call(&work)
                .timeout(TIMEOUT)
                .await?;
            Ok(())
        };
        run_callers(node, load.callers, load.changes, change).await?;

        let expected = writes_before + 2 * load.changes as u64;
        while load.has_messages && self.count_writes().await? < expected {
            ensure!(TokioClock.now() < began + 2 * TIMEOUT, "messages have not arrived in time");
        }
        samples.rate.push(load.changes as f64 / (TokioClock.now() - began).as_secs_f64());

        let times = self.cpu_times()?.into_iter().zip(before);
        let times: Vec<_> =
            times.map(|(now, before)| now.saturating_sub(before).as_secs_f64()).collect();
        let total = times.iter().sum::<f64>().max(f64::MIN_POSITIVE);
        samples.cpu.push(total * 1e6 / load.changes as f64);
        samples.first_share.push(times.first().copied().unwrap_or_default() / total);
        samples.busiest_share.push(times.into_iter().fold(0.0, f64::max) / total);
        Ok(())
    }

    fn cpu_times(&self) -> anyhow::Result<Vec<Duration>> {
        self.processes.iter().copied().map(cpu_time_with_children_of).collect()
    }

    /// Returns the number of the writes of all entities, which these read from memory.
    async fn count_writes(&self) -> anyhow::Result<u64> {
        let mut count = 0;
        for number in 0..self.entities {
            let entity = self.cluster.client().entity::<Hot>(number.to_string());
            count += entity.call(&Work::Read).timeout(TIMEOUT).await?;
        }
        Ok(count)
    }
}

impl ServerSamples {
    fn beside(mut self, mut baseline: Self, names: [&'static str; 4]) -> [Measure; 4] {
        let [cpu, coordinator, busiest, rate] = names;
        let median = |samples: &mut Vec<f64>| quantile(samples, 0.5);
        [
            Measure::new(cpu, "us", median(&mut self.cpu))
                .against("the first database", median(&mut baseline.cpu)),
            Measure::new(coordinator, "%", 100.0 * median(&mut self.first_share)),
            Measure::new(busiest, "%", 100.0 * median(&mut self.busiest_share)),
            Measure::new(rate, "1/s", median(&mut self.rate))
                .against("the first database", median(&mut baseline.rate)),
        ]
    }
}

/// Returns the id of the main process of the server with a data directory.
fn main_process(data: &Path) -> anyhow::Result<u32> {
    let path = data.join("postmaster.pid");
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("cannot read {}: does that server run?", path.display()))?;
    let first = text.lines().next().unwrap_or_default();
    first.parse().with_context(|| format!("unexpected format of {}", path.display()))
}
