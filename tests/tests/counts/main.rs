//! Allocations and spawned tasks of each operation, against the counts in `tests/counts.txt`.
//!
//! The counters belong to the process, so this program has one test. Timers, acknowledgements and split batches add to
//! some samples, and more so on a busy machine. So the test takes a low quantile of many short samples.

mod workload;

use std::alloc::System;

use futures_util::future::join_all;
use macula_tests::nodes::Wait;
use stats_alloc::StatsAlloc;
use test_needs::needs;
use tokio::runtime::Builder;

use workload::{OPERATIONS, Workload};

#[global_allocator]
static ALLOCATOR: StatsAlloc<System> = StatsAlloc::system();

/// File of the expected counts, in the folder of the package.
const FILE: &str = "counts.txt";

const HEADER: &str = "\
# Allocations and spawned tasks of one operation, on all nodes together. To write the file again:
# MACULA_WRITE_COUNTS=1 cargo test --workspace --all-features --test counts -- --include-ignored
# operation   callers  allocations  tasks
";

/// Number of measurements after which a count that is too high fails the test.
const ATTEMPTS: usize = 5;

/// Maximum size of the heap of an idle entity, in bytes.
const IDLE_ENTITY_LEN_MAX: usize = 5_000;

/// Counts of one operation.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Counts {
    allocations: f64,
    tasks: f64,
}

impl Counts {
    fn read(file: &str, operation: &str, callers: u32) -> Option<Self> {
        let mut rows = file.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let row = rows.find(|row| row.starts_with(&[operation, &callers.to_string()]))?;
        Some(Self { allocations: row.get(2)?.parse().ok()?, tasks: row.get(3)?.parse().ok()? })
    }

    /// Returns true if a count has grown by more than two runs differ.
    fn exceeds(self, expected: Self, is_steady: bool) -> bool {
        let factor = if is_steady { 1.02 } else { 1.2 };
        self.allocations > expected.allocations * factor + 0.25
            || self.tasks > expected.tasks * factor + 0.5
    }
}

/// Returns the number of a new task. Tokio numbers the tasks of all runtimes in sequence, the blocking ones too.
fn task_number() -> u32 {
    tokio::spawn(async {}).id().to_string().parse().unwrap()
}

/// Returns the counts of the process while a future runs.
async fn count(work: impl Future) -> Counts {
    let (first, before) = (task_number(), ALLOCATOR.stats());
    work.await;
    let used = ALLOCATOR.stats() - before;
    let allocations = u32::try_from(used.allocations + used.reallocations).unwrap();
    Counts { allocations: allocations.into(), tasks: (task_number() - first - 1).into() }
}

/// Returns the first decile of the counts of an operation that some callers begin at once.
async fn measure(workload: &Workload, operation: &str, callers: u32) -> Counts {
    let mut samples = Vec::new();
    for _ in 0..if callers == 1 { 200 } else { 20 } {
        let run = |caller| async move { workload.run(operation, caller).await.unwrap() };
        samples.push(Wait::LONG.run(operation, count(join_all((0..callers).map(run)))).await);
    }
    let decile = |of: fn(&Counts) -> f64| {
        let mut values: Vec<f64> = samples.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 10).unwrap() / f64::from(callers)
    };
    Counts { allocations: decile(|of| of.allocations), tasks: decile(|of| of.tasks) }
}

/// Checks that the counters see a task of another runtime, which Tokio does not promise.
async fn check_counters() {
    let other = Builder::new_current_thread().build().unwrap();
    let (idle, spawning) =
        (count(async {}).await, count(async { drop(other.spawn(async {})) }).await);
    other.shutdown_background();
    assert_eq!((idle.tasks, spawning.tasks), (0.0, 1.0));
    assert!(spawning.allocations >= 1.0 && spawning.exceeds(idle, true), "{spawning:?}");
}

/// Checks the growth of the heap for each entity that a read has brought into memory.
async fn check_idle_entities(workload: &Workload) {
    const ENTITIES: usize = 1_024;
    let live_len = || {
        let stats = ALLOCATOR.stats();
        stats.bytes_allocated.saturating_sub(stats.bytes_deallocated)
    };
    let unused_ids: Vec<u32> = (10_000..).take(ENTITIES).collect();

    let before = live_len();
    for ids in unused_ids.chunks(64) {
        let read = async |id: &u32| workload.run("entity-read", *id).await.unwrap();
        Wait::LONG.run("entity-read", join_all(ids.iter().map(read))).await;
    }

    let len = live_len().saturating_sub(before) / ENTITIES;
    assert!((1..=IDLE_ENTITY_LEN_MAX).contains(&len), "an idle entity takes {len} bytes");
}

/// Returns a row of the file for each operation, and adds a line to `grown` for each that exceeds its row in `file`.
async fn measure_all(file: &str, callers: u32, grown: &mut Vec<String>) -> String {
    let (workload, mut rows) = (Box::pin(Workload::start()).await.unwrap(), String::new());
    for operation in OPERATIONS {
        let expected = Counts::read(file, operation, callers);
        // Batches and acknowledgements depend on the scheduler and on the disk.
        let is_steady = callers == 1 && !["message", "put", "entity-write"].contains(&operation);
        let passes = |found: &Counts| expected.is_some_and(|of| !found.exceeds(of, is_steady));
        let mut attempts = Vec::new();
        while attempts.len() < ATTEMPTS && !attempts.last().is_some_and(passes) {
            attempts.push(measure(&workload, operation, callers).await);
        }
        if !attempts.last().is_some_and(passes) {
            grown.push(format!("{operation} of {callers}: {attempts:?}, expected {expected:?}"));
        }
        attempts.sort_by(|one, other| one.allocations.total_cmp(&other.allocations));
        let Counts { allocations, tasks } = attempts.get(attempts.len() / 2).unwrap();
        rows += &format!("{operation:<14}{callers:>7}{allocations:>13.1}{tasks:>7.1}\n");
    }

    check_idle_entities(&workload).await;
    workload.stop().await;
    rows
}

#[needs(slow_tier)]
#[test]
fn operations_allocate_and_spawn_no_more_than_recorded() {
    macula_workload::telemetry::install().unwrap();
    let writes = std::env::var_os("MACULA_WRITE_COUNTS").is_some();
    let file = if writes { String::new() } else { std::fs::read_to_string(FILE).unwrap() };
    let (mut table, mut grown) = (HEADER.to_owned(), Vec::new());
    Builder::new_current_thread().build().unwrap().block_on(check_counters());
    // A single caller uses isolated nodes, as a program does. Many callers share one thread with all nodes, because a
    // race between threads would decide the sizes of their batches.
    for (callers, mut builder) in
        [(1, Builder::new_multi_thread()), (64, Builder::new_current_thread())]
    {
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        table += &runtime.block_on(measure_all(&file, callers, &mut grown));
    }
    println!("{table}");
    if writes {
        return std::fs::write(FILE, table).unwrap();
    }
    let advice = "remove the new work, or write tests/counts.txt again and give the reason";
    assert!(grown.is_empty(), "counts have grown: {advice}\n{}", grown.join("\n"));
}
