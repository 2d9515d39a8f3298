//! Nodes of one election in a simulated cluster, with a checker of their events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, RequestClient, RequestClientError};
use macula_core::random::SeededRng;
use macula_platform_raft as raft;
use macula_platform_raft::harness::{From, Lane};
use macula_platform_raft::timer::{self, Timer};
use macula_platform_storage::harness::node;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::election::bug::ElectionDefect;
use crate::election::tests::pause::Gate;
use crate::election::{
    Candidacy, CandidateParts, Elections, Event, FencingToken, Leadership, Options,
};
use crate::kv::harness::{Skewed, World};
use crate::kv::{self, Kv};

pub(crate) const NAME: &str = "game/match";

pub(crate) const TTL: Duration = Duration::from_secs(2);

/// Until another one is elected: the lease has to end, by whatever clocks, and the group may have to
/// find a leader of its own.
pub(crate) const FAILOVER: Duration = Duration::from_millis(2_000 * 121 / 100 + 2_000);

pub(crate) fn number_of(variable: &str, otherwise: u64) -> u64 {
    std::env::var(variable).map_or(otherwise, |value| value.parse().unwrap())
}

/// The nodes that take part.
pub(crate) const CANDIDATES: [u8; 3] = [11, 12, 13];

/// Writes of leaders in storms. A leader checks that it leads before each write. The write is then
/// delayed, and the node may be suspended meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Writes {
    #[default]
    Nothing,
    /// On condition that they lead still.
    Guarded,
    /// Whatever has happened since they looked, which is wrong.
    Unguarded,
}

/// Log of all events and actions, in the order of true time.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// Reported elections, the latest one last.
    pub(crate) elected: Vec<(Instant, u8, FencingToken)>,
    /// Highest token that was reported or used.
    highest: FencingToken,
    /// Nodes whose election was reported, and whose deposition was not.
    told: BTreeMap<u8, FencingToken>,
    pub(crate) acts: u64,
    /// Tokens of all writes, by revision.
    written: BTreeMap<u64, FencingToken>,
    /// Suspended leaders, with the time of their suspension.
    stopped: BTreeMap<u8, Instant>,
    /// Number of leaders that were suspended until another one was elected.
    pub(crate) overslept: u64,
    pub(crate) wrong: Option<String>,
}

impl Log {
    fn fail(&mut self, why: String) {
        self.wrong.get_or_insert(why);
    }

    pub(crate) fn elected(&mut self, number: u8, token: FencingToken) {
        if token <= self.highest {
            self.fail(format!("{number} is elected with {token} after {}", self.highest));
        }
        if let Some(before) = self.told.insert(number, token) {
            self.fail(format!("{number} is elected with {token} and was with {before}"));
        }
        self.highest = self.highest.max(token);
        self.elected.push((timer::now(), number, token));
    }

    pub(crate) fn deposed(&mut self, number: u8, token: FencingToken) {
        if self.told.remove(&number) != Some(token) {
            self.fail(format!("{number} is deposed with {token}, and was not elected"));
        }
    }

    pub(crate) fn acts(&mut self, number: u8, token: FencingToken) {
        if token < self.highest {
            self.fail(format!("{number} acts under {token} after {}", self.highest));
        }
        self.highest = self.highest.max(token);
        self.acts += 1;
    }

    /// Checks that a write was made by the leader at its revision. A token is the revision at which
    /// its holder began to lead.
    pub(crate) fn wrote(&mut self, number: u8, token: FencingToken, at: u64) {
        if let Some(other) =
            self.elected.iter().find(|(_, _, other)| token < *other && other.0 < at)
        {
            self.fail(format!("{number} writes at {at} under {token}, and {} led", other.2));
        }
        self.written.insert(at, token);
    }

    /// Checks that the tokens of successive writes only grow. A leader may learn of its election
    /// after another leader's write was acknowledged.
    pub(crate) fn judge_writes(&mut self) {
        let mut tokens = self.written.iter().zip(self.written.iter().skip(1));
        let turned = tokens.find(|((_, before), (_, after))| before > after);
        if let Some(why) = turned.map(|(before, after)| format!("{after:?} is after {before:?}")) {
            self.fail(why);
        }
    }

    pub(crate) fn writes(&self) -> usize {
        self.written.len()
    }

    fn stops(&mut self, number: u8) {
        if self.told.contains_key(&number) {
            self.stopped.entry(number).or_insert_with(timer::now);
        }
    }

    fn goes_on(&mut self, number: u8) {
        let Some(since) = self.stopped.remove(&number) else { return };
        let is_long = timer::now() - since > TTL;
        let other =
            self.elected.last().is_some_and(|(at, other, _)| *other != number && *at > since);
        self.overslept += u64::from(is_long && other);
    }

    pub(crate) fn dies(&mut self, number: u8) {
        self.told.remove(&number);
        self.stopped.remove(&number);
    }
}

/// A way on which answers take their time.
#[derive(Debug)]
struct Slow {
    way: From,
    dice: Mutex<SeededRng>,
    most: Duration,
    lags: ResponseLags,
}

/// Delays that replace the random ones of some nodes.
type ResponseLags = Arc<Mutex<BTreeMap<NodeId, Duration>>>;

impl RequestClient for Slow {
    fn call<'a>(
        &'a self,
        node: NodeId,
        question: Bytes,
        within: Duration,
    ) -> BoxedFuture<'a, Result<Bytes, RequestClientError>> {
        Box::pin(async move {
            let answer = self.way.call(node, question, within).await;
            let most = u64::try_from(self.most.as_millis()).unwrap();
            let ms = self.dice.lock().gen_range(most + 1);
            let lag = self.lags.lock().get(&self.way.1).copied();
            tokio::time::sleep(lag.unwrap_or_else(|| Duration::from_millis(ms))).await;
            answer
        })
    }
}

impl Elections {
    /// Returns the gate that suspends all parts of this node.
    pub(crate) fn gate(&self) -> &Gate {
        &self.0.gate
    }

    /// Returns the tokens under which this node leads now.
    pub(crate) fn leads(&self) -> Vec<FencingToken> {
        let candidacies = self.0.candidacies.lock();
        candidacies.values().filter_map(|state| state.check()?.ok()).collect()
    }

    pub(crate) fn kv(&self) -> &Kv {
        &self.0.context.kv
    }
}

/// A node that takes part.
pub(crate) struct Node {
    pub(crate) elections: Elections,
    pub(crate) tasks: JoinSet<()>,
    /// Has what looks after candidacies end in order.
    pub(crate) stop: watch::Sender<bool>,
}

pub(crate) struct Nodes {
    pub(crate) world: World,
    pub(crate) nodes: BTreeMap<u8, Node>,
    pub(crate) log: Arc<Mutex<Log>>,
    pub(crate) dice: SeededRng,
    pub(crate) bug: Option<ElectionDefect>,
    /// Maximum delay of a response.
    pub(crate) slowness: Duration,
    /// Maximum time for which a candidate is busy before it reads its events, in milliseconds.
    pub(crate) busy_ms_max: u64,
    pub(crate) writes: Writes,
    rates: BTreeMap<u8, u32>,
    lags: ResponseLags,
    lives: u64,
}

impl Nodes {
    /// Voters, whose clocks and those of candidates differ by a tenth at most.
    pub(crate) async fn new(seed: u64, bug: Option<ElectionDefect>) -> Self {
        let mut dice = SeededRng::from_seed(seed);
        let mut world = World::empty(raft::Config::default());
        world.config.within_ms = 4_000;
        world.config.attempt_ms = 1_500;
        world.config.watch_wait_ms = 2_000;
        let mut rates = BTreeMap::new();
        for number in (1..=3).chain(CANDIDATES) {
            let rate = u32::try_from(955 + dice.gen_range(91)).unwrap();
            rates.insert(number, rate);
            world.group.timers.insert(number, Skewed::new(rate));
        }
        let world = world.grown(3).await;
        let (nodes, log, lags) = Default::default();
        let (slowness, busy_ms_max, writes, lives) = Default::default();
        Self { world, nodes, log, dice, bug, slowness, busy_ms_max, writes, rates, lags, lives }
    }

    /// A process of a candidate's node that takes part in nothing yet.
    pub(crate) fn boot(&mut self, number: u8) -> Elections {
        let elections = self.elections(number);
        let mut tasks = JoinSet::new();
        let (looked_after, stop) = (elections.clone(), watch::Sender::new(false));
        let stopping = stop.subscribe();
        tasks.spawn(async move { looked_after.run_candidacies(stopping).await });
        self.nodes.insert(number, Node { elections: elections.clone(), tasks, stop });
        elections
    }

    /// Creates the elections of a process, without a driver.
    pub(crate) fn elections(&mut self, number: u8) -> Elections {
        self.lives += 1;
        let seed = self.lives << 8 | u64::from(number);
        let way = |lane| From(Arc::clone(&self.world.group.wires), node(number), lane);
        let dice = Mutex::new(self.dice.split());
        // Some are slow, and others are not.
        let most = if self.dice.gen_bool(0.5) { self.slowness } else { Duration::ZERO };
        let parts = kv::StoreClientParts {
            node: node(number),
            call: Arc::new(Slow { way: way(Lane::Kv), dice, most, lags: Arc::clone(&self.lags) }),
            change: Arc::new(way(Lane::Change)),
            directory: self.world.board.at(node(number)),
            local: None,
            seed,
        };
        let kv = Kv::new(self.world.config, parts).unwrap();
        let timer: Arc<dyn Timer> = Skewed::new(self.rates.get(&number).copied().unwrap_or(1_000));
        let parts = CandidateParts { node: node(number), kv, timer, seed };
        let mut elections = Elections::new(parts);
        Arc::get_mut(&mut elections.0).unwrap().bug = self.bug;
        elections
    }

    /// A process of a candidate's node that takes part.
    pub(crate) fn start(&mut self, number: u8) {
        let elections = self.boot(number);
        let candidacy = elections.campaign(NAME, options()).unwrap();
        let consumer = Consumer {
            number,
            log: Arc::clone(&self.log),
            dice: self.dice.split(),
            busy_ms_max: self.busy_ms_max,
            elections: elections.clone(),
            writes: self.writes,
        };
        let part = elections.suspendable(consumer.run(candidacy));
        self.nodes.get_mut(&number).unwrap().tasks.spawn(part);
    }

    /// Ends a process without notice to the others.
    pub(crate) async fn kill(&mut self, number: u8) {
        if let Some(mut node) = self.nodes.remove(&number) {
            node.tasks.shutdown().await;
            self.log.lock().dies(number);
        }
    }

    pub(crate) fn cut(&self, number: u8) {
        self.world.cut(number);
    }

    /// Delays the responses to a node more and more, and then cuts the node off until its lease has ended.
    ///
    /// The last keep-alives are acknowledged long after the leader has counted them.
    pub(crate) async fn congest_and_cut(&self, number: u8) {
        for lag in [TTL / 3, TTL * 3 / 5] {
            self.lags.lock().insert(node(number), lag);
            tokio::time::sleep(TTL / 3).await;
        }
        self.lags.lock().remove(&node(number));

        self.cut(number);
        tokio::time::sleep(TTL * 3 / 2).await;
    }

    pub(crate) fn stop(&self, number: u8) {
        if let Some(node) = self.nodes.get(&number) {
            node.elections.gate().stop();
            self.log.lock().stops(number);
        }
    }

    pub(crate) fn go_on(&self, number: u8) {
        if let Some(node) = self.nodes.get(&number) {
            node.elections.gate().go_on();
            self.log.lock().goes_on(number);
        }
    }

    /// Returns the last election, if it was after a time.
    pub(crate) fn elected_after(&self, after: Instant) -> Option<(Instant, u8, FencingToken)> {
        self.log.lock().elected.last().copied().filter(|(at, _, _)| *at > after)
    }

    /// Waits for an election after a time.
    pub(crate) async fn next_elected(
        &self,
        after: Instant,
        within: Duration,
    ) -> Option<(u8, Duration)> {
        let until = after + within;
        loop {
            if let Some((at, number, _)) = self.elected_after(after) {
                return Some((number, at - after));
            }
            if timer::now() >= until {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

pub(crate) fn options() -> Options {
    Options { ttl_ms: u64::try_from(TTL.as_millis()).unwrap() }
}

/// Candidate that acts while it leads, and checks that before each action.
struct Consumer {
    number: u8,
    log: Arc<Mutex<Log>>,
    dice: SeededRng,
    busy_ms_max: u64,
    elections: Elections,
    writes: Writes,
}

impl Consumer {
    async fn run(mut self, mut candidacy: Candidacy) {
        // Writes in flight continue after their writer has ended.
        let mut writing = JoinSet::new();
        self.busy().await;
        while let Some(event) = candidacy.next().await {
            match event {
                Event::Elected(leadership) => {
                    self.log.lock().elected(self.number, leadership.token());
                    if self.writes != Writes::Nothing {
                        let write = self.write(leadership.clone());
                        writing.spawn(self.elections.suspendable(write));
                    }
                    while let Ok(token) = leadership.check() {
                        self.log.lock().acts(self.number, token);
                        tokio::select! {
                            _ = leadership.lost() => {}
                            () = tokio::time::sleep(Duration::from_millis(20)) => {}
                        }
                    }
                }
                Event::Deposed { token, .. } => {
                    self.log.lock().deposed(self.number, token);
                    self.busy().await;
                }
            }
        }
    }

    /// Writes again and again as long as it leads.
    fn write(&mut self, leadership: Leadership) -> impl Future<Output = ()> + Send + use<> {
        let (mut dice, log) = (self.dice.split(), Arc::clone(&self.log));
        let (number, writes) = (self.number, self.writes);
        let kv = self.elections.kv().clone();
        async move {
            while let Ok(token) = leadership.check() {
                tokio::time::sleep(Duration::from_millis(dice.gen_range(200))).await;
                let written = if writes == Writes::Guarded {
                    kv.guarded(NAME, token).put("resource", "written").await.ok()
                } else {
                    kv.put("resource", "written").await.ok()
                };
                if let Some(at) = written {
                    log.lock().wrote(number, token, at);
                }
            }
        }
    }

    async fn busy(&mut self) {
        let ms = self.dice.gen_range(self.busy_ms_max + 1);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

pub(crate) fn in_virtual_time<T>(what: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true).build().unwrap().block_on(what)
}
