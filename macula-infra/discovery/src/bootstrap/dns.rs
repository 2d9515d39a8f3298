//! Resolves seeds to addresses.

mod resolver;

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};

use futures_util::future::join_all;
use macula_core::conditions::{ConditionKind, ConditionSet};
use simple_dns::TYPE;
use simple_dns::rdata::{RData, SRV};
use tokio::sync::oneshot;
use tokio::task::{Id, JoinSet};

use super::seed::{Seed, needs_zone};
use super::service::Host;
use resolver::{DnsError, StubResolver};

/// Maximum number of hosts of one service whose addresses are looked up.
const SERVICE_HOSTS_MAX: usize = 16;

/// Reason why a seed has no address.
#[derive(Debug, thiserror::Error)]
enum SeedResolveError {
    #[error(transparent)]
    System(#[from] std::io::Error),
    #[error(transparent)]
    Dns(#[from] DnsError),
    #[error("the host has only link-local addresses (fe80::/10), which cannot be dialled")]
    LinkLocal,
}

/// Lookups of seeds. Each takes as long as resolv.conf(5) allows: timeout, attempts and name servers.
/// A lookup that outlives a round goes on, and a later round has its result.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    tasks: JoinSet<Vec<Host>>,
    /// Seed of each task, in the order of their starts.
    seeds: BTreeMap<Id, Seed>,
}

impl Lookups {
    /// Starts a lookup for each seed that has none in progress. Names are resolved by `nameserver`,
    /// or else by the system.
    pub(super) fn begin(
        &mut self,
        seeds: &[Seed],
        nameserver: Option<SocketAddr>,
        conditions: &ConditionSet,
    ) {
        for seed in seeds {
            if !self.seeds.values().any(|pending| pending == seed) {
                let wanted = seed.clone();
                let conditions = conditions.clone();
                let task =
                    self.tasks.spawn(async move { hosts(&wanted, nameserver, &conditions).await });
                self.seeds.insert(task.id(), seed.clone());
            }
        }
    }

    /// Returns the seeds that are being looked up.
    pub(super) fn pending(&self) -> impl Iterator<Item = &Seed> {
        self.seeds.values()
    }

    /// Returns the next seed that was looked up, with its hosts. `None` if no lookup is in progress.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing is lost.
    pub(super) async fn next(&mut self) -> Option<(Seed, Vec<Host>)> {
        loop {
            match self.tasks.join_next_with_id().await? {
                Ok((id, hosts)) => {
                    if let Some(seed) = self.seeds.remove(&id) {
                        return Some((seed, hosts));
                    }
                }
                Err(error) => {
                    self.seeds.remove(&error.id());
                    tracing::error!(%error, "seed lookup task failed");
                }
            }
        }
    }
}

/// Returns the addresses of seeds, in the order of the seeds. A seed that cannot be resolved has none.
pub async fn resolve_seeds(seeds: &[Seed], nameserver: Option<SocketAddr>) -> Vec<SocketAddr> {
    let conditions = ConditionSet::default();
    let resolved = join_all(seeds.iter().map(|seed| hosts(seed, nameserver, &conditions))).await;
    resolved.into_iter().flatten().flat_map(|host| host.addresses).collect()
}

/// Resolves a seed. A seed that cannot be resolved has no hosts.
async fn hosts(
    seed: &Seed,
    nameserver: Option<SocketAddr>,
    conditions: &ConditionSet,
) -> Vec<Host> {
    let subject = format!("seed {seed}");
    match resolve(seed, nameserver).await {
        Ok(hosts) => {
            conditions.clear(&subject);
            hosts
        }
        Err(error) => {
            tracing::info!(%seed, %error, "failed to resolve seed");
            conditions.report(
                subject,
                ConditionKind::Unresolved,
                format!("cannot resolve {seed}: {error}"),
            );
            Vec::new()
        }
    }
}

async fn resolve(
    seed: &Seed,
    nameserver: Option<SocketAddr>,
) -> Result<Vec<Host>, SeedResolveError> {
    let location = match seed {
        Seed::Node { place, .. } => &**place,
        location => location,
    };
    let addresses = match location {
        Seed::Address(address) => vec![*address],
        Seed::Host { name, port } => lookup(name, *port, nameserver).await?,
        Seed::Service { name } => return service_hosts(name, nameserver).await,
        Seed::Node { .. } => Vec::new(),
    };
    Ok(vec![Host { priority: 0, weight: 0, addresses }])
}

/// Resolves the hosts of a service, and their addresses.
async fn service_hosts(
    name: &str,
    nameserver: Option<SocketAddr>,
) -> Result<Vec<Host>, SeedResolveError> {
    let records = StubResolver::new(nameserver)?.search(name, TYPE::SRV).await?;
    let hosts = records.into_iter().filter_map(|record| match record {
        // A root target means that the service is not available.
        RData::SRV(host) if !host.target.get_labels().is_empty() => Some(host),
        _ => None,
    });
    let mut hosts: Vec<SRV<'_>> = hosts.collect();
    hosts.sort_by_key(|host| host.priority);

    let hosts = hosts.into_iter().take(SERVICE_HOSTS_MAX).map(|record| async move {
        let host = record.target.to_string();
        let addresses = lookup(&host, record.port, nameserver).await.unwrap_or_else(|error| {
            tracing::info!(service = name, host, %error, "failed to resolve host of a service");
            Vec::new()
        });
        Host { priority: record.priority, weight: record.weight, addresses }
    });
    Ok(join_all(hosts).await)
}

/// Resolves the name of a host by a name server, or else by the system.
async fn lookup(
    name: &str,
    port: u16,
    nameserver: Option<SocketAddr>,
) -> Result<Vec<SocketAddr>, SeedResolveError> {
    // Name servers do not know this machine by its own name (RFC 6761, section 6.3).
    let is_local = name.trim_end_matches('.').eq_ignore_ascii_case("localhost");
    let found = if nameserver.is_none() || is_local {
        system_lookup(name.to_owned(), port).await?
    } else {
        StubResolver::new(nameserver)?.addresses(name, port).await?
    };
    without_link_local(found)
}

/// Resolves a name with the system's resolver, which knows more than the DNS (nsswitch.conf(5)) and
/// never exceeds the timeouts of resolv.conf(5). The lookup has its own thread, since a runtime
/// waits for its blocking threads at shutdown. Silent name servers would otherwise delay the exit
/// of the process.
async fn system_lookup(name: String, port: u16) -> std::io::Result<Vec<SocketAddr>> {
    let (sender, receiver) = oneshot::channel();
    let lookup = move || {
        let found = (name.as_str(), port).to_socket_addrs().map(Iterator::collect);
        // Fails only if the node has stopped.
        drop(sender.send(found));
    };
    drop(std::thread::Builder::new().name("lookup".to_owned()).spawn(lookup)?);

    let ended = |_ended| std::io::Error::other("the lookup thread ended without a result");
    receiver.await.map_err(ended)?
}

fn without_link_local(mut found: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, SeedResolveError> {
    let found_any = !found.is_empty();
    found.retain(|address| !needs_zone(*address));
    if found_any && found.is_empty() { Err(SeedResolveError::LinkLocal) } else { Ok(found) }
}

#[cfg(test)]
pub(super) mod tests;
