//! Three voters, each a process that is created and started as by a user, and a client node.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::kv::{ClusterMemberStatus, Kv};
use macula_workload::{Config, Node, NodeId};

use super::disk::ScratchDir;
use crate::os::resident_bytes_of;

/// Number of voters.
pub(crate) const VOTERS: usize = 3;

/// Maximum time to wait for a response or for an expected state, even on the slowest machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Default log filter of the voters, which would otherwise log each loss of a killed one.
const QUIET: &str = "error";

/// Rate limit of one node, in requests per second. High enough to measure the capacity of a voter,
/// not its limit.
const REQUESTS_PER_S_MAX: u32 = 10_000_000;

/// Voter in a process of its own, which is killed on drop.
struct VoterProcess {
    node: NodeId,
    configuration: PathBuf,
    address: SocketAddr,
    /// True for the voter that bootstraps the cluster.
    founds: bool,
    /// Further arguments of `macula run`.
    flags: Vec<String>,
    process: Option<Child>,
}

/// Voters and their client node.
pub(crate) struct KvTestbed {
    voters: Vec<VoterProcess>,
    client: Node,
}

impl VoterProcess {
    fn new(scratch: &ScratchDir, number: usize, flags: &[&str]) -> anyhow::Result<Self> {
        let address = free_address()?;
        let folder = scratch.at(&format!("voter-{number}"));
        let first = scratch.at("voter-0");
        let listen = address.to_string();
        let mut arguments = vec!["--listen", &listen];
        let founds = number == 0;
        if !founds {
            arguments.extend(["--join", text(&first)?]);
        }

        let node = init(&folder, &arguments)?;
        let configuration = folder.join("macula.toml");
        let flags = flags.iter().copied().map(str::to_owned).collect();
        Ok(Self { node, configuration, address, founds, flags, process: None })
    }

    fn start(&mut self, seeds: &str) -> anyhow::Result<()> {
        let role = if self.founds { "founder" } else { "voter" };
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("run").arg("--config").arg(&self.configuration).args(&self.flags);
        let sets = [
            format!("mesh.seeds={seeds}"),
            format!("consensus.role={role}"),
            format!("consensus.kv.asks_per_s_max={REQUESTS_PER_S_MAX}"),
        ];
        for set in sets {
            command.args(["--set", &set]);
        }

        let log = std::env::var("MACULA_LOG").unwrap_or_else(|_unset| QUIET.to_owned());
        let command = command.env("MACULA_LOG", log).stdin(Stdio::null()).stdout(Stdio::null());
        self.process = Some(command.spawn().context("cannot start a voter process")?);
        Ok(())
    }

    fn kill(&mut self) -> anyhow::Result<()> {
        let mut process = self.process.take().context("the voter is not running")?;
        process.kill()?;
        process.wait()?;
        Ok(())
    }
}

impl Drop for VoterProcess {
    fn drop(&mut self) {
        // The process may have been killed already.
        drop(self.kill());
    }
}

fn text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().with_context(|| format!("{} is not valid UTF-8", path.display()))
}

/// Returns an address that is not in use.
fn free_address() -> anyhow::Result<SocketAddr> {
    Ok(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?)
}

/// Creates the folder of a node, and returns its id.
fn init(folder: &Path, arguments: &[&str]) -> anyhow::Result<NodeId> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("init").arg(folder).arg("--json").args(arguments).stderr(Stdio::null());
    let output = command.output().context("cannot run `macula init`")?;
    ensure!(output.status.success(), "`macula init` failed: {}", output.status);

    let reported: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let node = reported
        .get("node")
        .and_then(serde_json::Value::as_str)
        .context("`macula init` printed no node id")?;
    Ok(node.parse()?)
}

impl KvTestbed {
    /// Starts the nodes, and waits until all voters are members and have caught up.
    pub(crate) async fn start(scratch: &ScratchDir, flags: &[&str]) -> anyhow::Result<Self> {
        let voters: anyhow::Result<Vec<VoterProcess>> =
            (0..VOTERS).map(|number| VoterProcess::new(scratch, number, flags)).collect();
        let mut voters = voters?;
        let seeds = seeds(&voters);
        for voter in &mut voters {
            voter.start(&seeds)?;
        }

        let client = scratch.at("client");
        init(&client, &["--join", text(&scratch.at("voter-0"))?, "--role", "operator"])?;
        let seeds = format!("mesh.seeds={seeds}");
        let config = Config::load(Some(&client.join("macula.toml")), [], &[seeds])?;
        let client = Node::builder().config(config).start().await?;

        let cluster = Self { voters, client };
        for voter in cluster.voters.iter().filter(|voter| !voter.founds) {
            cluster.add_voter(voter.node).await?;
        }
        cluster.wait_settled().await?;
        Ok(cluster)
    }

    /// Returns the client of the key-value store.
    pub(crate) fn kv(&self) -> &Kv {
        self.client.kv()
    }

    async fn add_voter(&self, node: NodeId) -> anyhow::Result<()> {
        let end = TokioClock.now() + TIMEOUT;
        // The request fails until the nodes have found one another.
        while let Err(error) = self.kv().operator().add_voter(node).await {
            ensure!(TokioClock.now() < end, "cannot add {node} as a voter: {error}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until all voters have caught up, and returns the leader.
    pub(crate) async fn wait_settled(&self) -> anyhow::Result<NodeId> {
        let end = TokioClock.now() + TIMEOUT;
        loop {
            match self.leader().await {
                Ok(Some(leader)) => return Ok(leader),
                Ok(None) => ensure!(
                    TokioClock.now() < end,
                    "the voters did not catch up with a leader in time"
                ),
                Err(error) => ensure!(TokioClock.now() < end, "the voters do not respond: {error}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the leader, if all voters follow it and have caught up.
    async fn leader(&self) -> anyhow::Result<Option<NodeId>> {
        let operator = self.kv().operator();
        let status = operator.status(None).await?;
        let leader_of = |of: &ClusterMemberStatus| of.leader.and_then(|leader| leader.node().ok());
        let leader = leader_of(&status);
        let has_all_voters = status.members.voters.len() == VOTERS && !status.members.is_changing;
        if !has_all_voters || leader.is_none() {
            return Ok(None);
        }

        for voter in &self.voters {
            let theirs = operator.status(Some(voter.node)).await?;
            let is_current = theirs.is_in_touch
                && leader_of(&theirs) == leader
                && theirs.term == status.term
                && theirs.applied >= status.applied;
            if !is_current {
                return Ok(None);
            }
        }
        Ok(leader)
    }

    /// Kills a voter's process, as `kill -9` does.
    pub(crate) fn kill(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.voter(node)?.kill()
    }

    /// Starts a voter again that was killed.
    pub(crate) fn restart(&mut self, node: NodeId) -> anyhow::Result<()> {
        let seeds = seeds(&self.voters);
        self.voter(node)?.start(&seeds)
    }

    /// Stops a voter in order, and waits for its end.
    pub(crate) async fn terminate(&mut self, node: NodeId) -> anyhow::Result<()> {
        let running = &mut self.voter(node)?.process;
        // After an error the voter keeps its process, and kills it on drop.
        if let Some(process) = running.as_ref() {
            macula_terminal::os::process::terminate(process)?;
        }

        let mut process = running.take().context("the voter is not running")?;
        let status = tokio::task::spawn_blocking(move || process.wait()).await??;
        ensure!(status.success(), "the voter has ended with {status}");
        Ok(())
    }

    pub(crate) const fn client(&self) -> &Node {
        &self.client
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().map(|voter| voter.node)
    }

    /// Returns the process ids of the running voters, and of the client.
    pub(crate) fn process_ids(&self) -> impl Iterator<Item = u32> {
        let voters = self.voters.iter().flat_map(|voter| &voter.process);
        voters.map(Child::id).chain([std::process::id()])
    }

    /// Returns the resident memory of the selected voters, in bytes.
    pub(crate) fn resident_bytes(&self, select: impl Fn(NodeId) -> bool) -> anyhow::Result<u64> {
        let processes =
            self.voters.iter().filter(|voter| select(voter.node)).flat_map(|voter| &voter.process);
        processes.map(|process| resident_bytes_of(process.id())).sum()
    }

    fn voter(&mut self, node: NodeId) -> anyhow::Result<&mut VoterProcess> {
        self.voters.iter_mut().find(|voter| voter.node == node).context("the node is not a voter")
    }

    pub(crate) async fn stop(self) -> anyhow::Result<()> {
        self.client.shutdown().await?;
        Ok(())
    }
}

/// Returns the addresses of all voters in the syntax of the configuration.
fn seeds(voters: &[VoterProcess]) -> String {
    let all: Vec<String> = voters.iter().map(|voter| format!("\"{}\"", voter.address)).collect();
    format!("[{}]", all.join(","))
}
