//! Jobs that panic, that block their threads, and that run or wait when their node stops.

use std::convert::Infallible;
use std::io::{Read as _, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, mpsc::sync_channel};
use std::time::Duration;

use macula_infra::mesh::MeshInternals as _;
use macula_tests::nodes::{Wait, config_with_seed, start_node};
use macula_workload::config::Listen;
use macula_workload::identity::EphemeralRealm;
use macula_workload::kv::Map;
use macula_workload::prelude::*;
use macula_workload::supervision::TaskSupervisor;
use macula_workload::{Config, membership};
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use test_needs::needs;
use tokio::runtime::{self, Runtime};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};

const WAIT: Wait = Wait::LONG;

/// Longer than the lease of an election.
const BLOCKED_FOR: Duration = Duration::from_secs(7);

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn record_log() {
    tracing_subscriber::fmt().with_writer(|| LogWriter).init();
}

/// Waits for a line of the log that has all these texts.
async fn logged(texts: &[&str]) {
    let has_all = |line: &str| texts.iter().all(|text| line.contains(text));
    WAIT.until(&format!("a log line has {texts:?}"), async || {
        String::from_utf8_lossy(&LOG.lock()).lines().any(has_all)
    })
    .await;
}

/// Waits until the holds on the drain of a node are these.
async fn held(node: &Node, expected: &[(&str, u64)]) {
    let holds = || node.drain_signal().holds();
    WAIT.until(&format!("the holds are {expected:?}"), async || {
        holds().iter().map(|(name, count)| (&**name, *count)).eq(expected.iter().copied())
    })
    .await;
}

async fn jobs_of(node: &Node, prefix: &str, values: &[u32]) -> Map<u32> {
    let jobs = node.kv().map(prefix);
    for (key, value) in values.iter().enumerate() {
        jobs.insert(&key.to_string(), value).await.unwrap();
    }
    jobs
}

/// Waits until a map has these values.
async fn has_values(jobs: &Map<u32>, values: &[u32]) {
    let mut live = jobs.live().await.unwrap();
    let reached = live.wait_for(|live| live.iter().map(|job| *job).eq(values.iter().copied()));
    WAIT.run(&format!("the values are {values:?}"), reached).await.unwrap();
}

#[tokio::test]
async fn panicking_entry_stops_no_other_and_is_given_up_until_it_changes() {
    if macula_tests::process::ran_alone() {
        return;
    }
    record_log();
    let node = Node::start().await.unwrap();
    let (jobs, attempts) = (jobs_of(&node, "poison/", &[0, 1, 2, 99]).await, AtomicU32::new(0));
    let is_open = |value: &u32| {
        assert_ne!(*value, 99, "the condition panics too");
        *value < 100
    };
    let handling = jobs.for_each_live(is_open, 1, async |mut job| {
        attempts.fetch_add(u32::from(job.key() == "0"), Relaxed);
        // A claim changes the entry with each attempt.
        job.save().await?;
        *job = 100 + 100 / *job;
        job.save().await?;
        Ok(())
    });
    let check = async {
        has_values(&jobs, &[0, 200, 150, 99]).await;
        logged(&["gave up an entry", "poison/", "key=0", "divide by zero", "jobs.rs:"]).await;
        // The queue is in order, so a further attempt would come before this job.
        jobs.insert("4", &4).await.unwrap();
        has_values(&jobs, &[0, 200, 150, 99, 125]).await;
        assert_eq!(attempts.load(Relaxed), 5);
        jobs.insert("0", &5).await.unwrap();
        has_values(&jobs, &[120, 200, 150, 99, 125]).await;
    };
    tokio::select! {
        ended = handling => panic!("the handlers have ended: {ended:?}"),
        () = check => {}
    }
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn failing_entry_has_no_limit_of_attempts_unless_one_is_set() {
    let node = Node::start().await.unwrap();
    let (limited, endless) = (jobs_of(&node, "a/", &[0]).await, jobs_of(&node, "b/", &[0]).await);
    let attempts = [AtomicU32::new(0), AtomicU32::new(0)];
    let fail = |attempts: &AtomicU32| {
        attempts.fetch_add(1, Relaxed);
        std::future::ready(Err("no database".into()))
    };
    let first = limited
        .for_each_live(|value| *value == 0, 1, |_job| fail(&attempts[0]))
        .attempts_max(3)
        .on_last_failure(async |mut job, reason| {
            assert_eq!(reason.to_string(), "error: no database");
            *job = 1;
            job.save().await?;
            Ok(())
        })
        .backoff(Backoff::NONE);
    let second =
        endless.for_each_live(|_| true, 1, |_job| fail(&attempts[1])).backoff(Backoff::NONE);
    let check = async {
        has_values(&limited, &[1]).await;
        WAIT.until("the attempts go on", async || attempts[1].load(Relaxed) > 20).await;
    };
    tokio::select! {
        ended = first => panic!("the handlers have ended: {ended:?}"),
        ended = second => panic!("the handlers have ended: {ended:?}"),
        () = check => assert_eq!(attempts[0].load(Relaxed), 3),
    }
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn drain_waits_for_running_entry_and_pauses_the_others_until_it_is_cancelled() {
    let node = Node::start().await.unwrap();
    let (jobs, gate) = (jobs_of(&node, "jobs/", &[0, 0]).await, Arc::new(Semaphore::new(0)));
    let (queue, permits) = (jobs.clone(), Arc::clone(&gate));
    let handling = tokio::spawn(async move {
        let handling = queue.for_each_live(
            |value| *value == 0,
            1,
            async |mut job| {
                permits.acquire().await?.forget();
                *job = 1;
                job.save().await?;
                Ok(())
            },
        );
        handling.await
    });
    held(&node, &[("for_each_live jobs/", 1)]).await;
    node.mesh().drain();
    gate.add_permits(1);
    // A second job would hold the drain, because it gets no permit.
    WAIT.run("the drain ends", node.drain(WAIT.timeout * 2)).await;
    assert_eq!(*jobs.get("0").await.unwrap().unwrap(), 1, "the drain did not wait");
    node.mesh().cancel_drain();
    gate.add_permits(1);
    has_values(&jobs, &[1, 1]).await;
    handling.abort();
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn drain_waits_for_running_and_queued_jobs_of_pools_and_for_tasks() {
    let node = Node::start().await.unwrap();
    let (gate, done) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicU32::new(0)));
    let (permits, count) = (Arc::clone(&gate), Arc::clone(&done));
    let work = move |()| {
        let (permits, count) = (Arc::clone(&permits), Arc::clone(&count));
        async move {
            permits.acquire().await.unwrap().forget();
            count.fetch_add(1, Relaxed);
        }
    };
    let (spec, tasks) = TaskSupervisor::new("tasks", 8).unwrap().split();
    node.spawn_child(spec).await.unwrap();
    tasks.spawn_nolink(work(())).await.unwrap();
    let pool = node.spawn_pool(WorkerPool::new("pool", 1, work).unwrap()).await.unwrap();
    let open = async {
        held(&node, &[("workload/pool", 2), ("workload/tasks", 1)]).await;
        gate.add_permits(3);
    };
    let drain = async {
        WAIT.run("the drain ends", node.drain(WAIT.timeout * 2)).await;
        done.load(Relaxed)
    };
    let (first, second, done, ()) = tokio::join!(pool.call(()), pool.call(()), drain, open);
    assert_eq!((first, second, done), (Ok(()), Ok(()), 3));
    let health = format!("{:?}", node.health().await);
    assert!(health.contains("Draining") && !health.contains("SubsystemDown"), "{health}");
    node.shutdown().await.unwrap();
}

/// Actor that takes the time that each message names, and counts the messages.
struct Sleeper(Arc<AtomicU32>);

impl Actor for Sleeper {
    type Msg = Duration;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Duration>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Duration>,
        time: Duration,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        sleep(time).await;
        self.0.fetch_add(1, Relaxed);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn stop_handles_queued_messages_and_logs_those_that_take_too_long() {
    if macula_tests::process::ran_alone() {
        return;
    }
    record_log();
    let node = Node::start().await.unwrap();
    let start = async |id: &str, time: Duration| {
        let handled = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&handled);
        let worker = Worker::new(id, move || (Sleeper(Arc::clone(&count)), ())).unwrap();
        let actor = node.spawn(worker).await.unwrap();
        (0..50).for_each(|_| actor.cast(time).unwrap());
        handled
    };
    let quick = start("quick", Duration::from_millis(100)).await;
    start("slow", Duration::MAX).await;
    assert_eq!(node.shutdown().await, Ok(ExitReason::Shutdown));
    assert_eq!(quick.load(Relaxed), 50);
    logged(&["dropped queued messages", "workload/slow", "count=49"]).await;
}

#[tokio::test]
async fn configuration_keeps_earlier_reload_function() {
    let reads = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&reads);
    let builder = Node::builder().reload_with(move || {
        count.fetch_add(1, Relaxed);
        Ok(Config::default())
    });
    let node = builder.config(Config::default()).start().await.unwrap();
    drop(node.reload());
    assert_eq!(reads.load(Relaxed), 1);
    node.shutdown().await.unwrap();
}

fn program_with_two_threads() -> Runtime {
    runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

fn healthz(address: SocketAddr) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
    stream.set_read_timeout(Some(WAIT.timeout)).unwrap();
    write!(stream, "GET /healthz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")
        .unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Starts a pool and a procedure that call `block`, and an elected task. Returns the pool and the leadership.
async fn start_workload(
    node: &Node,
    block: impl Fn() + Clone + Send + Sync + 'static,
) -> (PoolHandle<(), Result<(), String>>, Leadership) {
    let work = move |()| {
        block();
        std::future::ready(Ok::<_, String>(()))
    };
    node.rpc().serve("resize", work.clone()).await.unwrap();
    let pool = node.spawn_pool(WorkerPool::new("resize", 1, work).unwrap()).await.unwrap();
    let (elected, mut leaderships) = mpsc::channel(1);
    let lead = move |leadership| {
        drop(elected.try_send(leadership));
        std::future::pending::<Result<(), Infallible>>()
    };
    node.spawn_singleton_task("janitor", lead).await.unwrap();
    (pool, leaderships.recv().await.unwrap())
}

#[needs(slow_tier)]
#[test]
fn blocked_program_keeps_membership_vote_and_election_and_is_named_in_log() {
    if macula_tests::process::ran_alone() {
        return;
    }
    record_log();
    let (realm, program) = (EphemeralRealm::new().unwrap(), program_with_two_threads());
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut config = Config::default();
    config.admin.listen = Listen::At(address);
    // The node is the only voter.
    let node = program.block_on(start_node(&realm, config));
    // The threads go on when `release` is dropped, also after a failed assertion.
    let (release, gate) = sync_channel::<()>(0);
    let (gate, blocked) = (Arc::new(Mutex::new(gate)), Arc::new(AtomicU32::new(0)));
    let count = Arc::clone(&blocked);
    let block = move || {
        count.fetch_add(1, Relaxed);
        gate.lock().recv().ok();
    };
    let (pool, leadership) =
        program.block_on(WAIT.run("the workload starts", start_workload(&node, block)));
    program_with_two_threads().block_on(async {
        let other = start_node(&realm, config_with_seed(&node)).await;
        other.kv().put("colour", "red").await.unwrap();
        let (rpc, mut events) = (other.rpc().clone(), other.mesh().membership().events());
        let call = tokio::spawn(async move {
            while rpc.request::<(), ()>("resize", &()).await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
        });
        WAIT.until("the handler blocks", async || blocked.load(Relaxed) == 1).await;
        let job = tokio::spawn(async move { pool.call(()).await });
        WAIT.until("the job blocks", async || blocked.load(Relaxed) == 2).await;
        let work = async {
            while leadership.is_valid() {
                other.kv().put("colour", "blue").await.unwrap();
                // A read that the blocked program has begun holds up no read of another node.
                let read = {
                    let _program = program.enter();
                    let mut read = Box::pin(node.kv().get("colour"));
                    let waker = std::task::Waker::noop();
                    drop(read.as_mut().poll(&mut std::task::Context::from_waker(waker)));
                    read
                };
                other.kv().get("colour").await.unwrap();
                drop(read);
                sleep(Duration::from_millis(100)).await;
            }
        };
        assert!(timeout(BLOCKED_FOR, work).await.is_err(), "the election was lost");
        assert!(healthz(address).starts_with("HTTP/1.1 200"));
        logged(&["code blocks its thread", "path=workload/resize/0"]).await;
        logged(&["code blocks its thread", "path=infrastructure/services/handlers/"]).await;
        drop(release);
        assert_eq!(WAIT.run("the job ends", job).await.unwrap(), Ok(Ok(())));
        WAIT.run("the call ends", call).await.unwrap();
        logged(&["no longer blocks", "path=workload/resize/0"]).await;
        while let Ok(event) = events.try_recv() {
            assert!(!matches!(event, membership::Event::Gone { .. }), "{event:?}");
        }
        assert!(leadership.is_valid());
        drop(leadership);
        other.shutdown().await.unwrap();
        node.shutdown().await.unwrap();
    });
}
