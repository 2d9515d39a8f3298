//! The example `job_queue` in three processes, whose coordinator is killed again and again while jobs come in.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use macula_tests::examples::example;
use macula_tests::nodes::Wait;
use macula_workload::kv::WatchError;
use macula_workload::prelude::*;
use serde::{Deserialize, Serialize};
use test_needs::needs;
use tokio::task::JoinHandle;

use super::macula;

/// Number of jobs, of which the first are submitted before the first kill.
const JOBS: usize = 80;

const KILLS: usize = 3;

/// Far longer than the test takes.
const WAIT: Wait =
    Wait { timeout: Duration::from_secs(240), interval_max: Duration::from_millis(20) };

/// Id of the job that is written last, so that no earlier change is missed.
const LAST: &str = "last";

/// The example's own type.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Job {
    text: String,
    node: Option<NodeId>,
    result: Option<String>,
}

/// Folders of the nodes, which are removed with the test.
struct Folders(PathBuf);

impl Folders {
    fn new() -> Self {
        let name = format!("job-queue-{}", std::process::id());
        let folders = Self(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name));
        std::fs::create_dir_all(&folders.0).unwrap();
        folders
    }

    /// Makes the folder of a node as a user does. Each node listens on a free port of the loopback.
    fn init(&self, name: &str, flags: &[&str]) -> PathBuf {
        let folder = self.0.join(name);
        let mut command = macula(&["init"]);
        command.arg(&folder).args(flags).current_dir(&self.0);
        let made = command.output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        folder
    }
}

impl Drop for Folders {
    fn drop(&mut self) {
        // A failed test may have left files open.
        drop(std::fs::remove_dir_all(&self.0));
    }
}

/// The example in a process of its own, which is killed with the test.
struct Process {
    folder: PathBuf,
    child: Child,
}

impl Process {
    fn start(folder: PathBuf) -> Self {
        let child = Command::new(example("job_queue")).arg(&folder).spawn().unwrap();
        Self { folder, child }
    }

    /// Ends the process with SIGKILL, and starts it again.
    fn crash(&mut self) {
        self.kill();
        *self = Self::start(self.folder.clone());
    }

    fn kill(&mut self) {
        // The process may have ended already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Submits a job until a node has accepted it.
async fn submit(client: &Node, number: usize) {
    let job = (number.to_string(), format!("job {number}"));
    WAIT.until("a job is accepted", async || {
        let added: Result<bool, CallError> = client.rpc().request("jobs.submit", &job).await;
        added.is_ok()
    })
    .await;
}

/// Counts how often each job is finished, until the last one is.
async fn count_results(client: &Node) -> JoinHandle<BTreeMap<String, u32>> {
    let mut watch = client.kv().watch("jobs/", None).await.unwrap();
    tokio::spawn(async move {
        let mut finished = BTreeMap::new();
        loop {
            let event = match watch.next().await {
                Ok(event) => event,
                // The leader was killed. No change is missed.
                Err(WatchError::NoAnswer(_)) => continue,
                Err(error) => panic!("{error}"),
            };
            let job: Job = event.item.expect("a job was deleted").decode().unwrap();
            let key = String::from_utf8(event.key.to_vec()).unwrap();
            match key.strip_prefix("jobs/").unwrap() {
                LAST => return finished,
                id if job.result.is_some() => *finished.entry(id.to_owned()).or_insert(0) += 1,
                _ => {}
            }
        }
    })
}

#[needs(MACULA_SLOW)]
#[tokio::test(flavor = "multi_thread")]
async fn job_queue_finishes_each_job_once_while_coordinators_are_killed() {
    let folders = Folders::new();
    let first = folders.init("a", &[]);
    let mut processes = BTreeMap::new();
    for folder in [
        first,
        folders.init("b", &["--join", "a", "--voter"]),
        folders.init("c", &["--join", "a", "--voter"]),
    ] {
        let key = macula_core::identity::file::read_key(&folder.join("node.key")).unwrap();
        processes.insert(key.node_id(), Process::start(folder));
    }
    let client = folders.init("client", &["--join", "a", "--role", "operator"]);
    let client = Node::open(client).await.unwrap();
    WAIT.until("all nodes vote", async || {
        let status = client.kv().operator().status(None).await;
        status.is_ok_and(|status| status.members.voters.len() == processes.len())
    })
    .await;

    let results = count_results(&client).await;
    let mut coordinator = client.elections().observe("coordinator").unwrap();
    let (mut kills, mut killed) = (0, None);
    for number in 0..JOBS {
        submit(&client, number).await;
        if kills == KILLS || number < JOBS / (KILLS + 1) * (kills + 1) {
            continue;
        }
        WAIT.until("another coordinator is elected", async || {
            let Ok(observed) = coordinator.next().await else { return false };
            let Some(leader) = observed.leader.filter(|leader| Some(leader.token) > killed) else {
                return false;
            };
            killed = Some(leader.token);
            processes.get_mut(&leader.node).unwrap().crash();
            true
        })
        .await;
        kills += 1;
    }
    assert_eq!(kills, KILLS);

    let jobs = client.kv().map::<Job>("jobs/");
    let mut live = jobs.live().await.unwrap();
    let done = live.wait_for(|jobs| jobs.iter().all(|job| job.result.is_some()));
    WAIT.run("all jobs are finished", done).await.unwrap();
    for number in 0..JOBS {
        let job = live.get(&number.to_string()).expect("a job is lost");
        assert_eq!(job.result, Some(format!("JOB {number}")));
    }
    let last = Job { text: String::new(), node: None, result: Some(String::new()) };
    jobs.insert(LAST, &last).await.unwrap();
    let results = WAIT.run("the watch sees the last job", results).await.unwrap();
    assert_eq!(results.len(), JOBS);
    assert!(results.values().all(|times| *times == 1), "{results:?}");
    client.shutdown().await.unwrap();
}
