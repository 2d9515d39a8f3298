//! Iterative lookup: a state machine for each.
//!
//! The lookup sorts the discovered nodes by their distance from the target, and queries the closest
//! ones for closer ones, [`alpha`](Config::alpha) at a time. Once the responses contain no closer
//! node, it queries all remaining nodes of the k closest at once (section 2.3 of the paper). The
//! lookup ends when the k closest nodes that did not fail have all responded. No node is queried
//! twice.
//!
//! # Invariants
//!
//! - A node enters `queried` once, on one path. Its states `Answered` and `Failed` are final.
//! - The `waiting` of a path is the number of its queried nodes in the state `Waiting`.
//! - [`Output::Done`] is the last output, and later inputs are ignored.
//!
//! # Disjoint paths
//!
//! A malicious node can lead a lookup to its accomplices. A lookup can therefore use several paths.
//! A node's response counts only on the path on which the node was queried (Baumgart and Mies,
//! *S/Kademlia*, ICPADS 2007, "lookup over disjoint paths"). A node discovered by two paths is
//! queried on one of them, and counts as done for the other once it has responded. So all paths but
//! the first cost only their first few steps.
//!
//! # Density
//!
//! Accomplices that only name one another are fewer than all nodes, and therefore farther apart. If
//! the k closest nodes that responded are [sparser](super::density) than the population suggests,
//! the lookup continues with the nodes that were passed over. That ends when the result is dense
//! enough, or when twice as many more have been queried.
//!
//! # Slow nodes
//!
//! A caller that has waited for longer than usual reports [`Slow`](Input::Slow). The lookup then
//! queries a further node, and still accepts a response from the slow one.

mod path;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::settings::{InvalidValue, Settings as _, ms, secs};

use super::density::{Density, advise};
use super::peer::KeyedContact;
use crate::dht::key::{Distance, KademliaId};

use path::{LookupFrontier, LookupPeer};

/// Maximum number of peers used from one response.
pub const PEERS_MAX: usize = 20;

/// Maximum number of nodes that a widened lookup finds, as a multiple of k.
const WIDEN_MAX: usize = 3;

macula_core::settings! {
    /// Configuration of a lookup.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Config {
        /// Number of nodes to find.
        pub k: usize = 20, 1..=80, internal;
        /// Maximum number of concurrent queries of a lookup on all its paths together. Each path
        /// has at least one.
        pub alpha: usize = 3, 1..=16;
        /// Number of disjoint paths of a lookup. Several paths protect a lookup against malicious
        /// nodes. If all nodes have certificates, one path is enough, and needs a third of the
        /// messages.
        pub paths: usize = 1, 1..=8;
        /// Maximum number of nodes to query, shared equally by the paths.
        pub asks_max: usize = 192, 1..=1_024, internal;
        /// Time after which the lookup ends with the nodes found so far.
        pub deadline: Duration = secs(30), ms(100)..=secs(600), internal;
        /// Number of responses with the value after which the lookup ends. `None` for a lookup of
        /// nodes.
        pub quorum: Option<usize> = None;
        /// Number of nodes in the mesh, if known. The density of the result is compared with it.
        pub population: Option<f64> = None;
        /// Planted bug.
        #[cfg(any(test, feature = "turmoil"))]
        pub bug: Option<super::bug::DhtDefect> = None;
    }
}

impl Config {
    /// Returns a configuration for a mesh that any node can join: four disjoint paths, and more
    /// queries. Of 1,000 lookups among 10,000 nodes, a quarter of them hostile, 984 found exactly
    /// the closest. On three paths with 192 queries it was 947, and on one path among 5,000 nodes
    /// 886.
    #[must_use]
    pub fn guarded() -> Self {
        Self { paths: 4, alpha: 4, asks_max: 256, ..Self::default() }
    }

    /// Checks that the values are in range.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()
    }
}

/// Input of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A node has answered.
    Answered {
        /// Node that responded.
        node: NodeId,
        /// Peers in the response. They are unverified, and invalid ones are dropped.
        peers: Vec<KeyedContact>,
        /// True if the response had the value, which the caller has taken.
        found: bool,
    },
    /// A node has not answered, and will not.
    Failed {
        /// Node that failed.
        node: NodeId,
    },
    /// A node takes longer than nodes usually do.
    Slow {
        /// Slow node.
        node: NodeId,
    },
    /// The caller needs no further results.
    Enough,
}

/// Output of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Query a peer for the nodes closest to the target, or for the value.
    Query {
        /// Peer to query.
        peer: KeyedContact,
        /// Index of the path.
        path: usize,
    },
    /// The lookup is over. This is the last output.
    Done(DhtLookupOutcome),
}

/// Reason why a lookup ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DhtStopReason {
    /// The k closest have all answered.
    Converged,
    /// Fewer than k of all discovered nodes responded.
    Exhausted,
    /// The maximum number of nodes was queried.
    Budget,
    /// The deadline has passed.
    Deadline,
    /// The caller needed no further results.
    Enough,
}

/// Result and cost of a lookup.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DhtLookupOutcome {
    /// The k closest nodes that answered, the closest first.
    pub closest: Vec<KeyedContact>,
    /// Number of nodes queried.
    pub asked: usize,
    /// Number of nodes that failed.
    pub failed: usize,
    /// Number of nodes that had the value.
    pub found: usize,
    /// Number of hops to the farthest of the closest nodes: 1 if the own routing table had them
    /// all.
    pub hops: usize,
    /// Number of requests and responses.
    pub messages: usize,
    /// Number of peers in responses that were rejected as invalid.
    pub refused: usize,
    /// Density of the result, compared with the estimated population.
    pub density: Density,
    /// Reason why the lookup ended.
    pub end: DhtStopReason,
}

/// State of a queried node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Slow,
    Answered,
    Failed,
}

#[derive(Debug)]
struct QueriedPeer {
    peer: KeyedContact,
    distance: Distance,
    path: usize,
    hop: usize,
    state: State,
}

/// State machine of one lookup. See the [module](self).
#[derive(Debug)]
pub struct Lookup {
    own: KademliaId,
    target: KademliaId,
    config: Config,
    paths: Vec<LookupFrontier>,
    queried: BTreeMap<NodeId, QueriedPeer>,
    /// Number of closest nodes that must respond: k, and more if they are too sparse.
    width: usize,
    deadline: Instant,
    responses: usize,
    found: usize,
    refused: usize,
    is_done: bool,
    out: VecDeque<Output>,
}

impl Lookup {
    /// Starts a lookup of `target` by the node with the key `own`. The `seeds` are the closest
    /// peers of its table, closest first, and are dealt out to the paths.
    #[must_use]
    pub fn new(
        now: Instant,
        own: KademliaId,
        target: KademliaId,
        seeds: &[KeyedContact],
        config: Config,
    ) -> Self {
        let paths = config.paths.max(1);
        let mut lookup = Self {
            own,
            target,
            paths: (0..paths).map(|_| LookupFrontier::default()).collect(),
            queried: BTreeMap::new(),
            width: config.k,
            deadline: now + config.deadline,
            config,
            responses: 0,
            found: 0,
            refused: 0,
            is_done: false,
            out: VecDeque::new(),
        };
        for (at, peer) in seeds.iter().enumerate() {
            lookup.add_candidate(at % paths, peer, 1);
        }
        lookup.step();
        lookup
    }

    /// Returns the target key.
    #[must_use]
    pub const fn target(&self) -> KademliaId {
        self.target
    }

    /// Adds a discovered peer to a path.
    fn add_candidate(&mut self, path: usize, peer: &KeyedContact, hop: usize) {
        if !peer.is_dialable() || peer.key() == self.own {
            self.refused += 1;
        } else if let Some(path) = self.paths.get_mut(path) {
            path.add_candidate(self.target.distance(&peer.key()), peer, hop);
        }
    }

    fn on_response(&mut self, node: NodeId, peers: &[KeyedContact], found: bool) {
        let Some((at, hop)) = self.set_state(node, State::Answered) else { return };
        self.responses += 1;
        self.found += usize::from(found);

        let before = self.paths.get(at).and_then(LookupFrontier::nearest);
        self.refused += peers.len().saturating_sub(PEERS_MAX);
        for peer in peers.iter().take(PEERS_MAX) {
            self.add_candidate(at, peer, hop + 1);
        }
        if let Some(path) = self.paths.get_mut(at) {
            path.note_progress(before);
        }

        if self.config.quorum.is_some_and(|quorum| self.found >= quorum) {
            self.finish(DhtStopReason::Enough);
        }
    }

    /// Changes the state of a queried node. Returns its path and hop, or `None` if a response of
    /// the node is not accepted any more.
    fn set_state(&mut self, node: NodeId, state: State) -> Option<(usize, usize)> {
        let is_open = |state| matches!(state, State::Waiting | State::Slow);
        let queried = self.queried.get_mut(&node).filter(|queried| is_open(queried.state))?;
        let was = std::mem::replace(&mut queried.state, state);
        if was == State::Waiting
            && let Some(path) = self.paths.get_mut(queried.path)
        {
            path.waiting -= 1;
        }
        Some((queried.path, queried.hop))
    }

    /// Queries the next nodes, and ends the lookup if there are none and no query is pending.
    fn step(&mut self) {
        while !self.is_done {
            let mut is_settled = true;
            for path in 0..self.paths.len() {
                is_settled &= self.step_path(path);
            }
            if !is_settled {
                return;
            }

            let widest = WIDEN_MAX * self.config.k;
            let should_widen =
                self.width < widest && self.density() == Density::Sparse && self.has_more();
            if !should_widen {
                let end = self.stop_reason();
                return self.finish(end);
            }
            self.width = (self.width + self.config.k).min(widest);
        }
    }

    /// Queries the next nodes of a path. Returns true if the closest nodes of the path have all
    /// responded.
    fn step_path(&mut self, at: usize) -> bool {
        let Some(path) = self.paths.get(at) else { return true };
        let share = (self.config.alpha / self.paths.len()).max(1);
        let is_closing = path.is_closing(share);
        if is_closing && planted!(self.config.bug, super::bug::DhtDefect::EndsOneRoundEarly) {
            return true;
        }

        let parallel = if is_closing { self.width } else { share };
        let mut waiting = path.waiting;
        let budget = (self.config.asks_max / self.paths.len()).max(1);
        let mut left = budget.saturating_sub(path.queried);

        // Visit the closest candidates, until `width` of them are neither failed nor slow.
        let mut is_settled = true;
        let mut live = 0;
        let mut wanted = Vec::new();
        for (distance, candidate) in path.candidates() {
            if live >= self.width {
                break;
            }
            match self.queried.get(&candidate.peer.node()).map(|queried| queried.state) {
                Some(State::Failed) => {}
                // A farther node is queried instead, but a response still counts.
                Some(State::Slow) => is_settled = false,
                Some(State::Answered) => live += 1,
                Some(State::Waiting) => {
                    live += 1;
                    is_settled = false;
                }
                // The budget is used up, so the path settles without this node.
                None if left == 0 => live += 1,
                None => {
                    live += 1;
                    is_settled = false;
                    if waiting < parallel {
                        waiting += 1;
                        left -= 1;
                        wanted.push((*distance, candidate.clone()));
                    }
                }
            }
        }

        for (distance, candidate) in wanted {
            self.query(at, distance, &candidate);
        }
        is_settled
    }

    /// Queries a node on one path, at the addresses known to any path.
    fn query(&mut self, path: usize, distance: Distance, candidate: &LookupPeer) {
        let others = self.paths.iter().filter_map(|path| path.get(&distance));
        let peer = others.fold(candidate.peer.clone(), |peer, other| peer.merged(&other.peer));

        let queried = QueriedPeer {
            peer: peer.clone(),
            distance,
            path,
            hop: candidate.hop,
            state: State::Waiting,
        };
        self.queried.insert(peer.node(), queried);
        if let Some(path) = self.paths.get_mut(path) {
            path.queried += 1;
            path.waiting += 1;
        }
        self.out.push_back(Output::Query { peer, path });
    }

    /// Returns true if there is a further node to query.
    fn has_more(&self) -> bool {
        let has_budget = self.queried.len() < self.config.asks_max;
        let is_new = |(_, peer): (_, &LookupPeer)| !self.queried.contains_key(&peer.peer.node());
        has_budget && self.paths.iter().any(|path| path.candidates().any(is_new))
    }

    fn stop_reason(&self) -> DhtStopReason {
        let answered =
            self.queried.values().filter(|queried| queried.state == State::Answered).count();
        if answered >= self.config.k {
            DhtStopReason::Converged
        } else if self.has_more() || self.queried.len() >= self.config.asks_max {
            DhtStopReason::Budget
        } else {
            DhtStopReason::Exhausted
        }
    }

    /// Returns the k closest nodes that responded, closest first.
    fn closest(&self) -> Vec<&QueriedPeer> {
        let answered = self.queried.values().filter(|queried| queried.state == State::Answered);
        let mut sorted: Vec<&QueriedPeer> = answered.collect();
        sorted.sort_unstable_by_key(|queried| queried.distance);
        sorted.truncate(self.config.k);
        sorted
    }

    fn density(&self) -> Density {
        let closest: Vec<KeyedContact> =
            self.closest().iter().map(|queried| queried.peer.clone()).collect();
        advise(&self.target, &closest, self.config.k, self.config.population).density
    }

    fn finish(&mut self, end: DhtStopReason) {
        self.is_done = true;
        self.out.clear();

        let closest = self.closest();
        let hops = closest.iter().map(|queried| queried.hop).max().unwrap_or(0);
        let closest = closest.iter().map(|queried| queried.peer.clone()).collect();
        let failed = self.queried.values().filter(|queried| queried.state == State::Failed).count();
        self.out.push_back(Output::Done(DhtLookupOutcome {
            closest,
            asked: self.queried.len(),
            failed,
            found: self.found,
            hops,
            messages: self.queried.len() + self.responses,
            refused: self.refused,
            density: self.density(),
            end,
        }));
    }
}

impl Machine for Lookup {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, _now: Instant, input: Input) {
        if self.is_done {
            return;
        }
        match input {
            Input::Answered { node, peers, found } => self.on_response(node, &peers, found),
            Input::Failed { node } => _ = self.set_state(node, State::Failed),
            Input::Slow { node } => _ = self.set_state(node, State::Slow),
            Input::Enough => self.finish(DhtStopReason::Enough),
        }
        self.step();
    }

    fn handle_timeout(&mut self, now: Instant) {
        if !self.is_done && now >= self.deadline {
            self.finish(DhtStopReason::Deadline);
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        (!self.is_done).then_some((self.deadline, "lookup deadline"))
    }
}
