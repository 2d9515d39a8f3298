//! Entities and jobs on Citus while its servers crash and its rows move, and the copy from another database.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use test_needs::needs;
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{sleep, timeout};

use crate::entity::{EntityContext, EntityLog, Error};
use crate::health::FindingKind;
use crate::job::{Finished, Job, JobError, Queue};
use crate::test::{CitusCluster, PostgresServer};
use crate::tests::{assert_contains, until};
use crate::{Config, Node, Result, entity};

/// Time limit of calls, for a machine that runs many tests at once.
const PATIENCE: Duration = Duration::from_mins(2);

const RELAYS: usize = 8;

/// Passes each of its numbers to another relay, and to a job.
#[derive(Default, Serialize, Deserialize)]
struct Relay {
    sent: EntityLog<u64>,
    received: Vec<u64>,
    reported: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
struct RelayedNumber(u64);

impl Job for RelayedNumber {
    const QUEUE: &str = "numbers";
    type Output = ();
}

#[entity(kind = "relay", crate = crate)]
impl Relay {
    async fn pass(&mut self, to: String, cx: &EntityContext<Self>) -> Result<u64> {
        // This reads the row that the last commit has written.
        let last = self.sent.range(..).last(1).await?;
        let number = last.first().map_or(0, |(_, number)| number + 1);

        self.sent.push(number);
        cx.tell(&to, &RelayReceive { number })?;
        cx.enqueue(&RelayedNumber(number))?.report::<RelayFinished>();
        Ok(number)
    }

    async fn receive(&mut self, number: u64) {
        self.received.push(number);
    }

    #[request(report)]
    async fn finished(&mut self, done: Finished<RelayedNumber>) {
        self.reported.push(done.job.0);
    }

    async fn numbers(&self) -> (Vec<u64>, Vec<u64>) {
        (self.received.clone(), self.reported.clone())
    }
}

async fn start(config: Config) -> Node {
    let node = Node::builder().config(config).start().await.unwrap();
    // A relay is read again for most calls.
    node.spawn_entities(Relay::entities().idle(Duration::from_millis(20))).await.unwrap();
    let run = async |_: RelayedNumber, _| Ok::<_, JobError>(());
    node.spawn_queue(Queue::new().handle(run)).await.unwrap();
    node
}

/// Calls of all relays, none of which may fail.
struct RelayLoad {
    node: Node,
    counts: watch::Receiver<[u64; RELAYS]>,
    is_stopping: watch::Sender<bool>,
    callers: JoinSet<()>,
}

impl RelayLoad {
    fn start(node: &Node) -> Self {
        let (counter, counts) = watch::channel([0; RELAYS]);
        let counter = Arc::new(counter);
        let is_stopping = watch::Sender::new(false);

        let mut callers = JoinSet::new();
        for index in 0..RELAYS {
            let relay = node.entity::<Relay>(index.to_string());
            let pass = RelayPass { to: ((index + 1) % RELAYS).to_string() };
            let counter = Arc::clone(&counter);
            let is_stopping = is_stopping.subscribe();
            callers.spawn(async move {
                for number in (0..).take_while(|_| !*is_stopping.borrow()) {
                    assert_eq!(relay.call(&pass).timeout(PATIENCE).await, Ok(number));
                    counter.send_modify(|counts| counts[index] += 1);
                    sleep(Duration::from_millis(30)).await;
                }
            });
        }
        Self { node: node.clone(), counts, is_stopping, callers }
    }

    /// Waits until each relay has got some more calls.
    async fn progress(&mut self) {
        let before = *self.counts.borrow();
        let has_grown =
            |now: &[u64; RELAYS]| now.iter().zip(before).all(|(now, before)| *now > before + 3);
        tokio::select! {
            grown = self.counts.wait_for(has_grown) => drop(grown.unwrap()),
            ended = self.callers.join_next() => panic!("a caller has ended: {ended:?}"),
        }
    }

    /// Checks that each message has arrived once and in order, and that each job has reported once.
    async fn finish(self) {
        self.is_stopping.send_replace(true);
        self.callers.join_all().await;

        let counts = *self.counts.borrow();
        for (index, own) in counts.into_iter().enumerate() {
            let relay = self.node.entity::<Relay>(index.to_string());
            let of_sender = counts[(index + RELAYS - 1) % RELAYS];
            let complete = async {
                loop {
                    let (received, reported) =
                        relay.call(&RelayNumbers).timeout(PATIENCE).await.unwrap();
                    if received.len() as u64 >= of_sender && reported.len() as u64 >= own {
                        return (received, reported);
                    }
                    sleep(Duration::from_millis(100)).await;
                }
            };

            let (received, mut reported) =
                timeout(PATIENCE, complete).await.expect("a number is lost");
            reported.sort_unstable();
            assert_eq!(received, Vec::from_iter(0..of_sender));
            assert_eq!(reported, Vec::from_iter(0..own));
        }
    }
}

#[needs(slow_tier, citus)]
#[tokio::test(flavor = "multi_thread")]
async fn citus_loses_and_doubles_nothing_through_crashes_and_a_rebalance() {
    let mut cluster = CitusCluster::start(2).unwrap();
    let mut config = Config::default();
    config.entities.postgres_url_file = Some(cluster.coordinator.url_file().unwrap());
    let node = start(config).await;
    let mut load = RelayLoad::start(&node);

    for server in cluster.workers.iter().chain([&cluster.coordinator]) {
        load.progress().await;
        block_in_place(|| server.crash().and_then(|()| server.resume())).unwrap();
    }

    load.progress().await;
    block_in_place(|| cluster.add_worker().and_then(|()| cluster.rebalance())).unwrap();
    let used = "SELECT count(DISTINCT nodeport) FROM citus_shards";
    assert_eq!(cluster.coordinator.sql(used).unwrap(), "3");

    load.progress().await;
    load.finish().await;
    node.shutdown().await.unwrap();
}

/// Copies the entities of a running node to another database and back, and continues without the first one.
async fn check_copy(first: PostgresServer, next: &PostgresServer) {
    let mut config = Config::default();
    config.entities.postgres_url_file = Some(first.url_file().unwrap());
    config.entities.postgres_next_url_file = Some(next.url_file().unwrap());
    let node = start(config).await;
    let mut load = RelayLoad::start(&node);

    for (to, is_forced) in [("postgres-next", false), ("postgres", true), ("postgres-next", true)] {
        load.progress().await;
        assert_eq!(
            node.entities().copy_to(to, is_forced).await.unwrap().entities,
            RELAYS as u64 + 1
        );
        let again = node.entities().copy_to(to, true).await.unwrap_err();
        assert!(matches!(again, Error::Conflict(_)), "{again}");
        assert_contains(again.to_string(), "already in the store");
    }

    drop(first);
    load.progress().await;
    load.finish().await;
    assert_eq!(node.entities().placement().await.unwrap().store.unwrap(), "postgres");
    node.shutdown().await.unwrap();
}

#[needs(slow_tier, citus)]
#[tokio::test(flavor = "multi_thread")]
async fn citus_takes_the_entities_of_a_plain_database_and_returns_them() {
    let cluster = CitusCluster::start(2).unwrap();
    check_copy(PostgresServer::start(None).unwrap(), &cluster.coordinator).await;
}

#[needs(slow_tier, citus)]
#[tokio::test(flavor = "multi_thread")]
async fn citus_tables_of_the_previous_release_work_and_are_copied_to_new_ones() {
    let earlier = CitusCluster::start(1).unwrap();
    earlier.create_earlier_tables().unwrap();
    let cluster = CitusCluster::start(2).unwrap();
    check_copy(earlier.coordinator, &cluster.coordinator).await;
}

#[needs(slow_tier, postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn entities_are_copied_between_two_databases() {
    check_copy(PostgresServer::start(None).unwrap(), &PostgresServer::start(None).unwrap()).await;
}

#[needs(slow_tier, postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn database_without_fsync_works_and_is_a_warning() {
    let server = PostgresServer::start(None).unwrap();
    server.set("fsync", "off").unwrap();
    let mut config = Config::default();
    config.entities.postgres_url_file = Some(server.url_file().unwrap());
    let node = start(config).await;
    node.entity::<Relay>("a").call(&RelayNumbers).timeout(PATIENCE).await.unwrap();

    let warning = async || {
        let health = node.health().await;
        health.warnings().find(|it| it.kind == FindingKind::EntityStoreUnsafe).cloned()
    };
    until(async || warning().await.is_some()).await;
    assert_contains(warning().await.unwrap(), "`fsync = off`");

    server.set("fsync", "on").unwrap();
    until(async || warning().await.is_none()).await;
    node.shutdown().await.unwrap();
}
