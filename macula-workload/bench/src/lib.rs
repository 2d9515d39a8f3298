//! `macula bench`: each subsystem beside the raw layer below it, in the same run.
//!
//! The suites `rpc`, `kv`, `entities` and `jobs` start nodes with the current program, which has to be the `macula` command.

mod crdt;
mod dht;
mod entities;
mod jobs;
mod kv;
mod os;
mod pubsub;
mod recording;
mod report;
mod rpc;
mod supervision;

use std::path::PathBuf;
use std::pin::Pin;

use macula_terminal::output::{print, print_json};
use macula_workload::Node;

/// Options of a benchmark.
#[derive(Debug, clap::Args)]
pub struct BenchArgs {
    /// Subsystem to measure.
    #[arg(value_enum)]
    suite: SuiteName,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    /// Divide all amounts by this number, for a quick look; figures count only at 1.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    scale: u32,
    /// Seed of the simulated meshes (dht, crdt).
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Simulate a mesh of 100,000 nodes as well, which takes many minutes and some GiB (dht). Store a million entities or jobs (entities, jobs).
    #[arg(long)]
    large: bool,
    /// Measure only what requests to a long log and to a large state cost, beside small ones (entities).
    #[arg(long, conflicts_with = "large")]
    costs: bool,
    /// Measure only how hosts with a tenth of the CPU time serve twice their best rate, which takes about 90 s and needs Linux (entities).
    #[arg(long, conflicts_with_all = ["large", "costs"])]
    overload: bool,
    /// Measure only the CPU time of the servers of two empty databases on this machine, such as one PostgreSQL and Citus (entities).
    /// Write each as URL_FILE,DATA_DIR and then the data directories of its workers, also separated by commas. Needs Linux.
    #[arg(long, num_args = 2, value_names = ["BASELINE", "DATABASE"], conflicts_with_all = ["large", "costs", "overload"])]
    #[expect(clippy::doc_markdown, reason = "the text is the help of the command")]
    server_cpu: Vec<entities::server_cpu::LocalDatabase>,
    /// Measure only what 1,000 empty queues cost, on an otherwise quiet machine (jobs).
    #[arg(long, conflicts_with = "large")]
    idle: bool,
    /// Folder for temporary files, which has to be on a disk (kv, entities, jobs).
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
}

/// Runs a suite, and prints its results.
///
/// # Errors
///
/// If a measurement fails, or the results cannot be printed.
pub fn run(args: &BenchArgs) -> anyhow::Result<()> {
    let amounts = Amounts { scale: args.scale as usize, seed: args.seed, large: args.large };
    let suite = match args.suite {
        SuiteName::Supervision => supervision::run(amounts),
        SuiteName::Rpc => rpc::run(amounts),
        SuiteName::Pubsub => pubsub::run(amounts),
        SuiteName::Dht => dht::run(amounts),
        SuiteName::Kv => kv::run(amounts, &args.dir),
        SuiteName::Entities if args.costs => entities::run_costs(amounts, &args.dir),
        SuiteName::Entities if args.overload => entities::run_overload(amounts, &args.dir),
        SuiteName::Entities if !args.server_cpu.is_empty() => {
            entities::server_cpu::run(amounts, &args.dir, &args.server_cpu)
        }
        SuiteName::Entities => entities::run(amounts, &args.dir),
        SuiteName::Jobs if args.idle => jobs::idle::run(amounts, &args.dir),
        SuiteName::Jobs => jobs::run(amounts, &args.dir),
        SuiteName::Crdt => crdt::run(amounts),
    }?;
    match args.json {
        true => print_json(&suite),
        false => print(suite.table().trim_end()),
    }
}

/// Makes a node a host of the entities of the suite `entities`. With the box, the command does not compile the future.
pub fn host_entities(
    node: &Node,
) -> Pin<Box<dyn Future<Output = macula_workload::Result<()>> + '_>> {
    Box::pin(entities::host(node))
}

/// Makes a node a worker of the suite `jobs`. With the box, the command does not compile the future.
pub fn host_jobs(node: &Node) -> Pin<Box<dyn Future<Output = macula_workload::Result<()>> + '_>> {
    Box::pin(jobs::host(node))
}

/// Makes a node a provider for the suite `rpc`. With the box, the command does not compile the future.
pub fn serve_calls(node: &Node) -> Pin<Box<dyn Future<Output = macula_workload::Result<()>> + '_>> {
    Box::pin(rpc::procedures::serve(node))
}

/// Amounts to measure.
#[derive(Debug, Clone, Copy)]
struct Amounts {
    /// Divides all amounts, for a quick look and for tests; 1 is the real one, and the least.
    scale: usize,
    /// Seed of the simulations.
    seed: u64,
    /// True to include measurements that take very long.
    large: bool,
}

/// Returns the number of rounds of a measurement that usually has so many: fewer for less than a tenth of the amounts.
fn round_count(scale: usize, usual: usize) -> usize {
    (10 * usual / scale.max(1)).clamp(1, usual)
}

/// The suites there are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum SuiteName {
    /// Restarts, handles, and a hundred thousand dynamic children, beside raw ractor.
    Supervision,
    /// Calls of procedures in other processes. Then calls to an actor, and what connections cost, beside raw QUIC.
    Rpc,
    /// Pub/sub: messages of 128 bytes between nodes. The baseline of `one_to_one` and
    /// `acknowledged` is raw frames pipelined on one QUIC stream. A task encodes and writes each
    /// separately without waiting, and another decodes them. The baseline of `one_to_one_of_bulk`
    /// is the same bytes in writes of 256 frames, neither encoded nor decoded: an upper bound for
    /// any protocol.
    Pubsub,
    /// The distributed hash table: simulated meshes of up to 10,000 nodes, or 100,000 with --large,
    /// and real ones on the loopback interface. It takes some minutes.
    Dht,
    /// Key-value store: three voters, each a process with its own files on one disk. The baseline
    /// is appends to a plain file. Kills the leader a hundred times, so it takes some minutes.
    /// `macula bench --help` shows how to measure etcd on the same disk.
    Kv,
    /// Replicated types: updates and merges in memory beside plain collections and the `crdts` crate, and
    /// what two replicas of a million keys send to come together. It takes a minute or two, and some GiB.
    Crdt,
    /// Entities: three processes that are hosts and voters, beside plain calls and puts. With --large, a million stored
    /// entities beside a tenth of them. `MACULA_ENTITIES__POSTGRES_URL_FILE` selects an empty PostgreSQL database.
    Entities,
    /// Durable jobs: three processes that are workers and voters, beside puts. With --large, a backlog of a million
    /// beside a tenth of it. `MACULA_ENTITIES__POSTGRES_URL_FILE` selects an empty PostgreSQL database.
    Jobs,
}

/// Instructions to measure other systems on the same machine.
pub const COMPARISON_HELP: &str = "\
Example:
  macula bench rpc --scale 100

etcd 3.4 beside `bench kv`, with Debian's packages etcd-server, etcd-client and apache2-utils, in a folder on
the same disk:

  for i in 1 2 3; do etcd --name n$i --data-dir etcd-bench/n$i --log-level error \\
    --listen-client-urls http://127.0.0.1:2${i}79 --advertise-client-urls http://127.0.0.1:2${i}79 \\
    --listen-peer-urls http://127.0.0.1:2${i}80 \\
    --initial-advertise-peer-urls http://127.0.0.1:2${i}80 \\
    --initial-cluster n1=http://127.0.0.1:2180,n2=http://127.0.0.1:2280,n3=http://127.0.0.1:2380 &
  done
  export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=127.0.0.1:2179,127.0.0.1:2279,127.0.0.1:2379
  etcdctl endpoint status -w table                            # shows the address for LEADER
  key=$(printf bench | base64); value=$(head -c 256 /dev/zero | base64 -w 0)
  printf '{\"key\":\"%s\",\"value\":\"%s\"}' $key $value > put.json
  printf '{\"key\":\"%s\"}' $key > get.json
  ab='ab -q -l -k -T application/json'
  $ab -c 1 -n 2000 -p put.json http://LEADER/v3/kv/put        # put_sequential
  $ab -c 64 -n 40000 -p put.json http://LEADER/v3/kv/put      # put_64
  $ab -c 1024 -n 100000 -p put.json http://LEADER/v3/kv/put   # put_1024
  $ab -c 64 -n 100000 -p get.json http://LEADER/v3/kv/range   # get_linearizable_64
  etcdctl check perf --load=xl                                # puts of 1,000 callers by gRPC
  kill -9 PID_OF_THE_LEADER
  time sh -c 'until etcdctl --command-timeout=1s put a b; do :; done'   # failover, once

`ab` asks by HTTP and JSON, which costs etcd more than gRPC does; `check perf` asks for at most 15,000 a
second. The client of `bench kv` is a node of the mesh, over QUIC.";
