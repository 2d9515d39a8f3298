//! Whole members, over a network that can be cut, in virtual time.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_debug_implementations,
    reason = "only tests use it"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::conditions::ConditionSet;
use macula_core::features::FeatureSet;
use macula_core::identity::NodeId;
use macula_core::network::{
    BoxedFuture, Caller, CallerRights, FramePriority, RequestClient, RequestClientError,
    RequestHandler, RequestRefusal, ReservedOperation, VotingRight,
};
use macula_platform_storage::harness::faulty::Faulty;
use macula_platform_storage::harness::node;
use parking_lot::Mutex;

use crate::bootstrap::Beginning;
pub use crate::bug::RaftDefect;
use crate::timer::{self, Ticking, Timer};
use crate::types::{LogId, MemberId};
use crate::{
    Config, ConsensusNode, ConsensusNodeParts, ConsensusStartError, ProposeError, ReplicatedState,
};

/// Name of the first file of a log.
pub const LOG: &str = "raft-0000000001.seg";

/// Longer than any election takes.
pub const SETTLED: Duration = Duration::from_secs(5);

/// Latency of a message.
pub const LATENCY: Duration = Duration::from_millis(1);

/// Longer messages have a stream of their own, and wait for one another.
const FRAME_LEN_MAX: usize = 64 << 10;

/// Link between two nodes that differs from all others.
#[derive(Debug)]
pub struct Link {
    latency: Duration,
    bytes_per_s: u64,
    long: tokio::sync::Mutex<()>,
}

impl Link {
    pub fn new(latency: Duration, bytes_per_s: u64) -> Arc<Self> {
        Arc::new(Self { latency, bytes_per_s, long: tokio::sync::Mutex::default() })
    }

    async fn carry(&self, len: usize) {
        let _turn = if len > FRAME_LEN_MAX { Some(self.long.lock().await) } else { None };
        let micros = u64::try_from(len).unwrap() * 1_000_000 / self.bytes_per_s;
        tokio::time::sleep(self.latency + Duration::from_micros(micros)).await;
    }
}

#[derive(Debug, Default)]
pub struct Wires {
    serving: Mutex<BTreeMap<(NodeId, u8), Arc<dyn RequestHandler>>>,
    /// Rights of nodes that may not do everything.
    pub rights: Mutex<BTreeMap<NodeId, Arc<dyn CallerRights>>>,
    /// Number of requests to each node on each lane.
    pub asked: Mutex<BTreeMap<(NodeId, u8), u64>>,
    /// Nodes that neither send nor receive any message.
    pub isolated: Mutex<BTreeSet<NodeId>>,
    /// Nodes that exchange no messages with other members.
    pub parted: Mutex<BTreeSet<NodeId>>,
    /// Pairs of nodes that exchange no messages.
    pub cut_pairs: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// Links that lose all messages in one direction, by sender and receiver.
    pub one_way_cuts: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// Features of the nodes that do not announce all.
    pub features: Mutex<BTreeMap<NodeId, FeatureSet>>,
    /// Nodes of an earlier release, which neither send nor take bare frames.
    pub without_frames: Mutex<BTreeSet<NodeId>>,
    /// Number of calls to each node, without bare frames.
    pub calls: Mutex<BTreeMap<NodeId, u64>>,
    /// Number of bare frames without a response that were sent to each node.
    pub notices: Mutex<BTreeMap<NodeId, u64>>,
    /// Links that have a latency and a rate of their own, by sender and receiver.
    pub links: Mutex<BTreeMap<(NodeId, NodeId), Arc<Link>>>,
    /// Processes that do not run, and until when. Their clocks go on.
    pub paused: Mutex<BTreeMap<NodeId, tokio::time::Instant>>,
    /// End of the call within which all requests are made.
    pub call_ends: Mutex<Option<tokio::time::Instant>>,
    /// Conditions of all nodes.
    pub conditions: ConditionSet,
}

impl Wires {
    pub fn serve(&self, node: NodeId, lane: Lane, server: Arc<dyn RequestHandler>) {
        self.serving.lock().insert((node, lane as u8), server);
    }

    /// Cuts two members off from each other, or joins them.
    pub fn cut_pair(&self, one: u8, other: u8, is_cut: bool) {
        let mut pairs = self.cut_pairs.lock();
        for pair in [(node(one), node(other)), (node(other), node(one))] {
            if is_cut {
                pairs.insert(pair)
            } else {
                pairs.remove(&pair)
            };
        }
    }

    /// Gives the link between two members a latency and a rate, in both directions.
    pub fn slow_pair(&self, one: u8, other: u8, latency: Duration, bytes_per_s: u64) {
        for pair in [(node(one), node(other)), (node(other), node(one))] {
            self.links.lock().insert(pair, Link::new(latency, bytes_per_s));
        }
    }

    /// Restores all connections, and makes all links fast.
    pub fn mend(&self) {
        self.parted.lock().clear();
        self.isolated.lock().clear();
        self.cut_pairs.lock().clear();
        self.one_way_cuts.lock().clear();
        self.links.lock().clear();
    }

    async fn carry(&self, from: NodeId, to: NodeId, len: usize) {
        if self.one_way_cuts.lock().contains(&(from, to)) {
            std::future::pending::<()>().await;
        }
        let link = self.links.lock().get(&(from, to)).cloned();
        if let Some(link) = link {
            link.carry(len).await;
        }
    }

    /// Waits until a process runs.
    async fn runs(&self, node: NodeId) {
        let until = self.paused.lock().get(&node).copied();
        if let Some(until) = until {
            tokio::time::sleep_until(until).await;
        }
    }

    pub fn asked(&self, node: NodeId, lane: Lane) -> u64 {
        self.asked.lock().get(&(node, lane as u8)).copied().unwrap_or(0)
    }
}

/// Rights of a member without a role in a realm that reserves operations, with its right to vote.
#[derive(Debug)]
pub struct WithoutRole(pub VotingRight);

impl CallerRights for WithoutRole {
    fn has_part_rules(&self) -> bool {
        false
    }

    fn check_part(&self, _part: &str) -> Result<(), String> {
        Ok(())
    }

    fn voting_right(&self) -> VotingRight {
        self.0
    }

    fn denial_of(&self, operation: ReservedOperation<'_>) -> Option<String> {
        (!operation.is_exempt).then(|| "no role".to_owned())
    }

    fn report(&self, _operation: &str, _reason: &str) {}
}

/// Source of requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// The members' own.
    Raft,
    /// The clients'.
    Kv,
    /// The component that changes the cluster.
    Change,
    /// The voters that a node knows.
    KnownVoters,
    /// A service of a higher layer.
    Application,
}

/// A node's way to others, on one lane.
#[derive(Debug)]
pub struct From(pub Arc<Wires>, pub NodeId, pub Lane);

impl From {
    fn is_cut(&self, to: NodeId) -> bool {
        let is_in = |set: &BTreeSet<NodeId>| set.contains(&self.1) || set.contains(&to);
        self.0.cut_pairs.lock().contains(&(self.1, to))
            || is_in(&self.0.isolated.lock())
            || (self.2 == Lane::Raft && is_in(&self.0.parted.lock()))
    }

    fn caller(&self) -> Caller {
        let rights = self.0.rights.lock().get(&self.1).cloned();
        rights.map_or_else(|| Caller::unrestricted(self.1), |rights| Caller::new(self.1, rights))
    }

    /// Returns the server of a node, if a connection to it takes bare frames.
    fn frame_server(&self, to: NodeId) -> Option<Arc<dyn RequestHandler>> {
        let lacks_frames = |node| self.0.without_frames.lock().contains(&node);
        if lacks_frames(self.1) || lacks_frames(to) || self.is_cut(to) {
            return None;
        }
        self.0.serving.lock().get(&(to, self.2 as u8)).cloned()
    }

    /// Brings a bare frame to a node, and returns the response of its server.
    async fn deliver_frame(&self, to: NodeId, frame: Bytes) -> Option<Vec<u8>> {
        let wires = &*self.0;
        tokio::time::sleep(LATENCY).await;
        let server = self.frame_server(to)?;
        *wires.asked.lock().entry((to, self.2 as u8)).or_default() += 1;

        wires.runs(self.1).await;
        wires.carry(self.1, to, frame.len()).await;
        wires.runs(to).await;
        server.serve_frame(self.caller(), frame).await
    }
}

impl RequestClient for From {
    fn conditions(&self) -> Option<&ConditionSet> {
        Some(&self.0.conditions)
    }

    fn time_left(&self) -> Option<Duration> {
        let ends = *self.0.call_ends.lock();
        ends.map(|ends| ends.saturating_duration_since(timer::now().into()))
    }

    fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.0.links.lock().get(&(self.1, node)).map(|link| link.latency * 2)
    }

    fn features_of(&self, node: NodeId) -> Option<FeatureSet> {
        Some(self.0.features.lock().get(&node).copied().unwrap_or(FeatureSet::ALL))
    }

    fn voting_right_of(&self, node: NodeId) -> Option<VotingRight> {
        Some(
            self.0
                .rights
                .lock()
                .get(&node)
                .map_or(VotingRight::Proven, |rights| rights.voting_right()),
        )
    }

    fn exchange_frame<'a>(
        &'a self,
        node: NodeId,
        request: &'a [u8],
        _priority: FramePriority,
    ) -> BoxedFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            let wires = &*self.0;
            self.frame_server(node)?;
            let response = self.deliver_frame(node, Bytes::copy_from_slice(request)).await;

            wires.runs(node).await;
            wires.carry(node, self.1, response.as_ref().map_or(0, Vec::len)).await;
            wires.runs(self.1).await;
            tokio::time::sleep(LATENCY).await;
            if self.is_cut(node) { None } else { response.map(Bytes::from) }
        })
    }

    fn post_frame(&self, node: NodeId, notice: &[u8]) -> bool {
        if self.frame_server(node).is_none() {
            return false;
        }

        *self.0.notices.lock().entry(node).or_default() += 1;
        let sender = Self(Arc::clone(&self.0), self.1, self.2);
        let notice = Bytes::copy_from_slice(notice);
        tokio::spawn(async move { sender.deliver_frame(node, notice).await });
        true
    }

    fn call<'a>(
        &'a self,
        node: NodeId,
        question: Bytes,
        within: Duration,
    ) -> BoxedFuture<'a, Result<Bytes, RequestClientError>> {
        Box::pin(async move {
            tokio::time::sleep(LATENCY).await;
            let wires = &*self.0;
            let lane = (node, self.2 as u8);
            *wires.asked.lock().entry(lane).or_default() += 1;
            *wires.calls.lock().entry(node).or_default() += 1;
            let server = wires.serving.lock().get(&lane).cloned();
            let is_client = wires.serving.lock().contains_key(&(node, Lane::KnownVoters as u8));
            if server.is_none() && is_client && !self.is_cut(node) {
                return Err(RequestClientError::NotServed("the node is a client".to_owned()));
            }
            let Some(server) = server.filter(|_| !self.is_cut(node)) else {
                return Err(RequestClientError::Unreachable("cut".to_owned()));
            };
            let answer = async {
                wires.runs(self.1).await;
                wires.carry(self.1, node, question.len()).await;
                wires.runs(node).await;
                let answer = server.serve_caller(self.caller(), question).await;
                wires.runs(node).await;
                wires.carry(node, self.1, answer.as_ref().map_or(0, Bytes::len)).await;
                answer
            };
            let answer = tokio::time::timeout(within, answer).await;
            wires.runs(self.1).await;
            tokio::time::sleep(LATENCY).await;
            if self.is_cut(node) {
                return Err(RequestClientError::NoAnswer("cut".to_owned()));
            }
            match answer {
                Ok(Err(RequestRefusal::Forbidden(why))) => Err(RequestClientError::Forbidden(why)),
                Ok(answer) => {
                    answer.map_err(|refusal| RequestClientError::Refused(refusal.to_string()))
                }
                Err(_elapsed) => Err(RequestClientError::NoAnswer("too late".to_owned())),
            }
        })
    }
}

impl<R: ReplicatedState> ConsensusNode<R> {
    /// Founds a cluster of this member alone, whose first index is 1.
    pub async fn found(&self) -> Result<(), ProposeError> {
        self.found_at(Beginning::default()).await
    }

    /// Plants a bug.
    pub fn plant(&self, bug: RaftDefect) {
        self.network.log.plant(bug);
    }

    /// Returns the position of the last entry.
    pub fn last_log(&self) -> Option<LogId> {
        self.network.log.last()
    }
}

pub struct Group<R> {
    pub wires: Arc<Wires>,
    pub members: BTreeMap<u8, Arc<ConsensusNode<R>>>,
    pub disks: BTreeMap<u8, Faulty>,
    /// The clocks of those whose clocks are not like all others'.
    pub timers: BTreeMap<u8, Arc<dyn Timer>>,
    /// Deliberate bug in the logs of members that are started.
    pub bug: Option<RaftDefect>,
    config: Config,
    lives: u64,
}

impl<R> Drop for Group<R> {
    /// Breaks the cycle of references between the servers and the wires, which would prevent their
    /// release.
    fn drop(&mut self) {
        let served = std::mem::take(&mut *self.wires.serving.lock());
        drop(served);
    }
}

impl<R: ReplicatedState> Group<R> {
    pub fn new(config: Config) -> Self {
        let (wires, members, disks, timers) = Default::default();
        Self { wires, members, disks, timers, bug: None, config, lives: 0 }
    }

    pub async fn start(&mut self, number: u8) -> MemberId {
        self.try_start(number).await.unwrap()
    }

    pub async fn try_start(&mut self, number: u8) -> Result<MemberId, ConsensusStartError> {
        self.lives += 1;
        let disk = self.disks.entry(number).or_insert_with(|| Faulty::new(number.into()));
        let parts = ConsensusNodeParts {
            medium: Arc::new(disk.clone()),
            node: node(number),
            new_life: self.lives,
            call: Arc::new(From(Arc::clone(&self.wires), node(number), Lane::Raft)),
            seed: self.lives,
            config: self.config.clone(),
            timer: self.timers.get(&number).cloned().unwrap_or_else(|| Arc::new(Ticking)),
        };
        let member = ConsensusNode::start(parts).await?;
        let id = member.id();
        self.bug.into_iter().for_each(|bug| member.plant(bug));
        self.wires.serve(node(number), Lane::Raft, member.serve());
        self.members.insert(number, Arc::new(member));
        Ok(id)
    }

    /// The power of a member goes; what it has not brought to disk may be gone.
    pub async fn kill(&mut self, number: u8) {
        self.kill_all(&[number]).await;
    }

    /// The power of members goes at one moment.
    pub async fn kill_all(&mut self, numbers: &[u8]) {
        let nodes: BTreeSet<NodeId> = numbers.iter().map(|number| node(*number)).collect();
        self.wires.serving.lock().retain(|(served, _), _| !nodes.contains(served));
        numbers.iter().for_each(|number| self.disks[number].cut_after(0));
        for number in numbers {
            self.members.remove(number).unwrap().stop().await;
        }
        numbers.iter().for_each(|number| self.disks[number].reboot());
    }

    /// Creates a cluster of `count` voters.
    pub async fn of(count: u8, config: Config) -> Self {
        let mut group = Self::new(config);
        let first = group.start(1).await;
        group.members[&1].found().await.unwrap();
        group.leader().await;
        let mut voters = vec![first];
        for number in 2..=count {
            let id = group.start(number).await;
            group.members[&1].add_learner(id).await.unwrap();
            voters.push(id);
        }
        group.members[&1].set_voters(voters).await.unwrap();
        group
    }

    /// Waits until all members have applied what this one has.
    pub async fn all_applied(&self, at: u8) {
        let index = *self.members[&at].applied().borrow();
        for member in self.members.values() {
            let mut applied = member.applied();
            let reached = applied.wait_for(|applied| *applied >= index);
            drop(
                tokio::time::timeout(SETTLED, reached).await.expect("a member is behind").unwrap(),
            );
        }
    }

    /// Waits until one leads and knows it for certain.
    pub async fn leader(&self) -> u8 {
        let found = async {
            loop {
                for (number, member) in &self.members {
                    if !self.wires.isolated.lock().contains(&node(*number))
                        && member.leader() == Some(member.id())
                        && member.read_index().await.is_ok()
                    {
                        return *number;
                    }
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(SETTLED, found).await.expect("nobody leads")
    }
}

/// Waits until a condition holds, for at most the time of some elections.
pub async fn until(condition: impl FnMut() -> bool) {
    until_timeout(SETTLED * 4, condition).await;
}

/// Waits until a condition holds, and panics after the timeout.
pub async fn until_timeout(timeout: Duration, mut condition: impl FnMut() -> bool) {
    let reached = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(timeout, reached).await.expect("the condition does not hold in time");
}
