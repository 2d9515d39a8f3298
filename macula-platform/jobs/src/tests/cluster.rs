//! Cluster whose hosts own queues, and work on them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use macula_core::random::SeededRng;
use macula_core::stopping::DrainSignal;
use macula_core::supervision::{
    Backoff, RunningTree, Supervisor, SupervisorInternals as _, TreeOptions,
};
use macula_platform_entity::harness::{ClusterSetup, SimulatedCluster};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::audit::Snapshot;
use super::program::{ORDER, Probe, Run, Task, wall_ms};
use crate::client::address;
use crate::queue_kind::QUEUE_KIND;
use crate::{
    Enqueue, Job, JobState, Jobs, JobsInternals as _, Queue, QueueRef, QueueSpec, QueueStatus,
    StoredJob, queue_worker,
};

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const HOUR: Duration = Duration::from_secs(3_600);

/// Returns a queue with the shortest lease.
pub(super) fn queue() -> Queue<Task> {
    Queue::new().lease(5 * SECOND)
}

/// Returns the settings that take the least time to simulate.
pub(super) fn setup() -> ClusterSetup {
    let mut setup = ClusterSetup { has_one_voter: true, ..Default::default() };
    (setup.config.lease_ttl, setup.config.moves_max) = (60 * SECOND, 128);
    setup
}

pub(super) fn fixed(delay: Duration) -> Backoff {
    Backoff { jitter: 0.0, ..Backoff::exponential(delay, delay) }
}

/// Returns a time of RFC 3339 in milliseconds.
pub(super) fn time_ms(text: &str) -> u64 {
    text.parse::<jiff::Timestamp>().unwrap().as_millisecond().cast_unsigned()
}

pub(super) struct JobCluster {
    pub(super) nodes: SimulatedCluster<Probe>,
    pub(super) workers: BTreeMap<u8, (Jobs, RunningTree)>,
    /// Queues of the node that hosts nothing.
    pub(super) jobs: Jobs,
    pub(super) queue: QueueRef,
}

impl JobCluster {
    pub(super) async fn start(setup: ClusterSetup) -> Self {
        let nodes = Box::pin(SimulatedCluster::<Probe>::start(0, setup)).await;
        nodes.probe.lock().kinds = &[QUEUE_KIND];
        let jobs = Jobs::new(nodes.caller.clone(), DrainSignal::default(), 0);
        Self { nodes, workers: BTreeMap::new(), queue: jobs.queue(Task::QUEUE), jobs }
    }

    /// Starts a cluster with one node, and returns its number too.
    pub(super) async fn of(queue: Queue<Task>) -> (Self, u8) {
        Self::with(setup(), queue).await
    }

    /// As [`of`](Self::of), with the usual time for a takeover after a crash.
    pub(super) async fn for_crashes(queue: Queue<Task>) -> (Self, u8) {
        let mut setup = setup();
        setup.config.lease_ttl = 2_500 * MS;
        Self::with(setup, queue).await
    }

    pub(super) async fn with(setup: ClusterSetup, queue: Queue<Task>) -> (Self, u8) {
        let mut cluster = Self::start(setup).await;
        let number = cluster.add(queue).await;
        cluster.until(|_| true).await;
        (cluster, number)
    }

    pub(super) async fn add(&mut self, queue: Queue<Task>) -> u8 {
        let number = self.nodes.add_host().await;
        self.work(number, queue).await;
        number
    }

    /// Adds a host that has only the entities which enqueue.
    pub(super) async fn host_orders(&mut self) {
        self.nodes.probe.lock().kinds = &[ORDER];
        self.nodes.add_host().await;
        self.nodes.probe.lock().kinds = &[QUEUE_KIND];
    }

    /// Starts or replaces the worker of a host.
    pub(super) async fn work(&mut self, number: u8, queue: Queue<Task>) {
        let probe = self.nodes.probe.clone();
        self.spawn(number, queue.handle(move |task, cx| probe.clone().handle(number, task, cx)))
            .await;
    }

    pub(super) async fn spawn<J: Job>(&mut self, number: u8, queue: Queue<J>) {
        self.spawn_spec(number, QueueSpec::new(queue)).await;
    }

    pub(super) async fn spawn_spec(&mut self, number: u8, spec: QueueSpec) {
        self.stop_worker(number).await;
        let (host, seed) = (&self.nodes.hosts[&number], self.nodes.probe.event());
        let jobs = Jobs::new(host.runtime.clone(), host.drain.clone(), seed);
        let worker = queue_worker(&jobs, spec, Handle::current()).unwrap();
        let options =
            TreeOptions { entropy: Some(SeededRng::from_seed(seed)), ..TreeOptions::default() };
        let root = Supervisor::new("workers").unwrap().child(worker);
        self.workers
            .insert(number, (jobs, root.start_in(options, Default::default()).await.unwrap()));
    }

    pub(super) async fn stop_worker(&mut self, number: u8) {
        if let Some((_, tree)) = self.workers.remove(&number) {
            tree.stop().await;
        }
    }

    pub(super) async fn stop(&mut self, number: u8) {
        self.stop_worker(number).await;
        self.nodes.stop(number).await;
    }

    pub(super) fn kill(&mut self, number: u8) {
        self.workers.remove(&number).into_iter().for_each(|(_, tree)| tree.kill());
        self.nodes.kill(number);
    }

    /// Kills the nodes whose jobs have asked for that, and starts as many new ones.
    pub(super) async fn replace_doomed(&mut self, queue: impl Fn() -> Queue<Task>) {
        let doomed = std::mem::take(&mut self.nodes.probe.lock().doomed);
        for number in doomed {
            if self.workers.contains_key(&number) {
                self.kill(number);
                self.add(queue()).await;
            }
        }
    }

    pub(super) async fn owner(&self) -> u8 {
        self.nodes.owner_of(&address(None, Task::QUEUE).unwrap()).await
    }

    pub(super) fn set_clock(&self, to_ms: u64) {
        let [now, to] = [wall_ms(), to_ms].map(Duration::from_millis);
        let mut start = self.nodes.wall_start.lock();
        *start = *start + to - now;
    }

    /// Sets the wall clock forward.
    pub(super) fn skip(&self, time: Duration) {
        *self.nodes.wall_start.lock() += time;
    }

    /// Enqueues jobs at the same time, and returns their ids.
    pub(super) async fn fill(
        &self,
        count: u64,
        job: impl Fn(&Jobs, u64) -> Enqueue,
    ) -> Vec<String> {
        let all = join_all((0..count).map(|token| job(&self.jobs, token).into_future())).await;
        all.into_iter().map(|receipt| receipt.unwrap().id).collect()
    }

    pub(super) async fn until(&self, holds: impl Fn(&QueueStatus) -> bool) -> QueueStatus {
        let (mut last, mut pause) = (self.queue.status().await, 5 * MS);
        let reached = timeout(120 * SECOND, async {
            while !last.as_ref().is_ok_and(&holds) {
                sleep(pause).await;
                (last, pause) = (self.queue.status().await, (pause * 2).min(500 * MS));
            }
        });
        assert!(reached.await.is_ok(), "the queue stays at {last:?}");
        last.unwrap()
    }

    /// Waits until so many jobs are done and dead, and all reports have arrived. Then checks the rows.
    pub(super) async fn ends_with(&self, done: u64, dead: u64) -> Snapshot {
        self.until(|it| {
            (it.done, it.dead, it.ready + it.running + it.delayed + it.blocked) == (done, dead, 0)
        })
        .await;
        self.until_stored(|it| it.messages == 0).await
    }

    /// Waits for a content of the store, without a call to the queue.
    pub(super) async fn until_stored(&self, holds: impl Fn(&Snapshot) -> bool) -> Snapshot {
        for _ in 0..100 {
            let snapshot = self.snapshot().await;
            if holds(&snapshot) {
                return snapshot;
            }
            sleep(SECOND).await;
        }
        panic!("the store stays at {:?}", self.snapshot().await);
    }

    pub(super) async fn snapshot(&self) -> Snapshot {
        let snapshot = Snapshot::new(self.nodes.rows().await.unwrap());
        snapshot.audit().unwrap();
        snapshot
    }

    /// Reads all jobs with a state, in pages of this size.
    pub(super) async fn list(&self, state: JobState, max: usize) -> Vec<StoredJob> {
        let (mut all, mut next) = (Vec::new(), None::<String>);
        loop {
            let page = self.queue.list(state, next.as_deref(), max).await.unwrap();
            assert!(page.jobs.len() <= max && (next.is_none() || page.next != next), "{page:?}");
            all.extend(page.jobs);
            next = page.next;
            if next.is_none() {
                return all;
            }
        }
    }

    /// Returns a value of each run.
    pub(super) fn runs<T>(&self, value: impl Fn(&Run) -> T) -> Vec<T> {
        self.nodes.probe.lock().runs.iter().map(value).collect()
    }

    /// Returns the number of rows that were read since the last call.
    pub(super) fn take_rows_read(&self) -> usize {
        std::mem::take(&mut self.nodes.rates.lock().rows_read)
    }
}
