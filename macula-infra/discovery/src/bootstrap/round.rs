//! Discovery round: all seeds are resolved, and dialled as soon as they have addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_infra_peers::pool::{ConnectError, DialTarget, Pool};
use macula_infra_transport::contact::Contact;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::config::Config;
use super::dns::Lookups;
use super::seed::Seed;
use super::service::{Host, in_order};
use crate::membership::Membership;

/// Interval at which a node with members checks that it still has some.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of addresses whose nodes are remembered.
const NODES_MAX: usize = 4_096;

/// Maximum number of addresses that are dialled for one seed.
const ADDRESSES_MAX: usize = 16;

/// Time limit for the names of a round that has other seeds to dial again.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between the dials of two hosts of a service that have the same priority.
const HOST_DELAY: Duration = Duration::from_millis(250);

/// Dependencies of the rounds.
#[derive(Debug, Clone)]
pub struct BootstrapParts {
    /// Settings of the service.
    pub config: Config,
    /// Connections of this node.
    pub pool: Pool,
    /// Handle to the membership.
    pub membership: Membership,
    /// Addresses of this node.
    pub own: Vec<SocketAddr>,
}

/// State of the seeds over all rounds.
#[derive(Debug, Default)]
pub(super) struct SeedState {
    /// Node that responded at an address.
    nodes: BTreeMap<SocketAddr, NodeId>,
    /// Time of the last dial of the seeds.
    dialled_at: Option<Instant>,
    lookups: Lookups,
}

/// Address with the node that responded there, or the error.
type Dialled = (SocketAddr, Result<NodeId, ConnectError>);

/// State of one round.
struct DiscoveryRound<'a> {
    parts: &'a BootstrapParts,
    seeds: &'a Mutex<SeedState>,
    has_members: bool,
    /// Addresses of the seeds so far, with the expected nodes.
    targets: BTreeSet<(SocketAddr, Option<NodeId>)>,
    /// Number of targets that are this node itself: all nodes may have the same list of seeds.
    own: usize,
    dials: JoinSet<Vec<Dialled>>,
    has_joined: bool,
}

impl BootstrapParts {
    /// Returns the delay after `failures` consecutive rounds without members; `jitter` is in
    /// `0.0..1.0`.
    pub(super) fn wait(&self, failures: u32, jitter: f64) -> Duration {
        if !self.membership.members().is_empty() {
            return CHECK_INTERVAL;
        }
        let Config { retry_initial, retry_max, .. } = self.config;
        let wait = exponential_delay(retry_initial, retry_max, failures.saturating_add(1));
        wait.mul_f64(1.0 - 0.5 * jitter)
    }

    /// Looks for members, or for nodes outside the mesh if there are members. Returns the number of
    /// consecutive rounds without members, including this one. A response alone does not reset that
    /// number, since the node may never become a member.
    pub(super) async fn round(
        &self,
        failures: u32,
        seeds: &Mutex<SeedState>,
        mut entropy: SeededRng,
    ) -> u32 {
        let now = TokioClock.now();
        let has_members = !self.membership.members().is_empty();
        // A node with members dials its seeds at most once in `retry_max`.
        let waited = seeds.lock().dialled_at.map(|at| now.saturating_duration_since(at));
        if has_members && waited.is_some_and(|waited| waited < self.config.retry_max) {
            return 0;
        }

        seeds.lock().dialled_at = Some(now);
        seeds.lock().nodes.retain(|_, node| self.membership.is_member(*node));
        let mut lookups = std::mem::take(&mut seeds.lock().lookups);
        lookups.begin(&self.config.seeds, self.config.nameserver, self.membership.conditions());

        let mut round = DiscoveryRound {
            parts: self,
            seeds,
            has_members,
            targets: BTreeSet::new(),
            own: 0,
            dials: JoinSet::new(),
            has_joined: false,
        };

        // After the timeout the round no longer waits for names, unless it has no other node to
        // dial. The lookups go on, and the next round takes their results.
        let lookup_timeout = tokio::time::sleep(LOOKUP_TIMEOUT);
        tokio::pin!(lookup_timeout);
        loop {
            let is_late = lookup_timeout.is_elapsed();
            let has_pending = lookups.pending().next().is_some();
            tokio::select! {
                Some((seed, hosts)) = lookups.next(), if !is_late || !round.has_others() => {
                    round.dial(&seed, hosts, &mut entropy);
                }
                Some(dialled) = round.dials.join_next() => match dialled {
                    Ok(dialled) => dialled.into_iter().for_each(|dialled| round.on_dialled(dialled)),
                    Err(error) => tracing::error!(%error, "seed dial task failed"),
                },
                () = &mut lookup_timeout, if has_pending && !is_late => {
                    for seed in lookups.pending() {
                        tracing::info!(%seed, "no name server has responded yet, still trying");
                    }
                }
                else => break,
            }
        }

        let is_only_seed = !round.targets.is_empty() && !round.has_others();
        if lookups.pending().next().is_none() && is_only_seed {
            // A new node waits for the view of a member. No seed can send one here, so this node counts its own view as
            // complete if it reaches no other node.
            self.membership.set_founder();
        }
        seeds.lock().lookups = lookups;
        if has_members { 0 } else { failures.saturating_add(1) }
    }
}

impl DiscoveryRound<'_> {
    /// Dials a seed that was looked up.
    fn dial(&mut self, seed: &Seed, hosts: Vec<Host>, entropy: &mut SeededRng) {
        let node = match seed {
            Seed::Node { node, .. } => Some(*node),
            _ => None,
        };
        let (nodes, known) = self.known_targets();
        let is_known = |address: &SocketAddr| {
            known.contains(address) || node.is_some_and(|node| nodes.contains(&node))
        };

        let mut left = ADDRESSES_MAX;
        let mut tiers: Vec<Vec<SocketAddr>> = Vec::new();
        for tier in in_order(hosts, entropy) {
            let mut addresses: Vec<SocketAddr> =
                tier.into_iter().flat_map(|host| host.addresses).take(left).collect();
            left -= addresses.len();
            addresses.retain(|address| self.targets.insert((*address, node)));
            self.own += addresses.iter().filter(|at| self.parts.own.contains(at)).count();
            addresses.retain(|address| !is_known(address));
            tiers.push(addresses);
        }

        let pool = &self.parts.pool;
        // A node with members looks for others at all hosts.
        if matches!(seed, Seed::Service { .. }) && !self.has_members {
            self.dials.spawn(dial_in_order(pool.clone(), tiers));
            return;
        }
        for address in tiers.into_iter().flatten() {
            let pool = pool.clone();
            self.dials.spawn(async move { vec![dial(&pool, address, node).await] });
        }
    }

    /// Returns the nodes and addresses that need not be dialled: those of members and of this node.
    fn known_targets(&self) -> (BTreeSet<NodeId>, BTreeSet<SocketAddr>) {
        let members = self.parts.membership.members();
        let nodes: BTreeSet<NodeId> = members.iter().map(|member| member.contact.node).collect();
        let announced = members.into_iter().flat_map(|member| member.contact.addresses);

        let seeds = self.seeds.lock();
        let dialled = seeds.nodes.iter().filter(|(_, node)| nodes.contains(node));
        let addresses = announced.chain(dialled.map(|(address, _)| *address));
        let addresses = addresses.chain(self.parts.own.iter().copied()).collect();
        (nodes, addresses)
    }

    /// Joins the mesh of a node that responded.
    fn on_dialled(&mut self, (address, dialled): Dialled) {
        match dialled {
            Ok(node) if node == self.parts.pool.node() => self.own += 1,
            Ok(node) => {
                let mut seeds = self.seeds.lock();
                if seeds.nodes.len() >= NODES_MAX {
                    seeds.nodes.clear();
                }
                seeds.nodes.insert(address, node);
                drop(seeds);

                if !self.has_joined {
                    self.has_joined = true;
                    tracing::info!(%address, "joining the mesh");
                }
                self.parts.membership.join(vec![Contact::new(node, [address])]);
            }
            Err(error) if self.has_members => {
                tracing::debug!(%address, %error, "failed to connect to seed");
            }
            Err(error) => tracing::info!(%address, %error, "failed to connect to seed"),
        }
    }

    /// Returns true if there are seeds other than this node.
    fn has_others(&self) -> bool {
        self.targets.len() > self.own
    }
}

/// Dials the hosts of a service until another node responds. One priority follows the other, as RFC
/// 2782 requires. The hosts of one priority are dialled with a short delay in between.
async fn dial_in_order(pool: Pool, tiers: Vec<Vec<SocketAddr>>) -> Vec<Dialled> {
    let mut done = Vec::new();
    for tier in tiers {
        let dial_later = |(before, address): (u32, SocketAddr)| {
            let pool = &pool;
            async move {
                tokio::time::sleep(HOST_DELAY * before).await;
                dial(pool, address, None).await
            }
        };
        let mut dials: FuturesUnordered<_> = (0..).zip(tier).map(dial_later).collect();
        while let Some((address, outcome)) = dials.next().await {
            let is_found = outcome.as_ref().is_ok_and(|node| *node != pool.node());
            done.push((address, outcome));
            if is_found {
                return done;
            }
        }
    }
    done
}

/// Dials an address, and returns the id of the node there. If `node` is given, that node is tried
/// first. Another one is accepted in its place if the trust of this node needs no id to verify it.
async fn dial(pool: &Pool, address: SocketAddr, node: Option<NodeId>) -> Dialled {
    if let Some(node) = node {
        pool.book().add_seed(node, &[address]);
        let linked = pool.link(node).await.map(|_link| node);
        if linked.is_ok() || !pool.book().is_taken(node, address) {
            return (address, linked);
        }
    }
    (address, pool.dial(address, DialTarget::Anyone).await)
}

#[cfg(test)]
mod tests;
