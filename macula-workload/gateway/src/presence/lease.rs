//! Lease of a gateway, which ends the presence of its users when the gateway dies.
//!
//! A lease has a number that is never used again. A gateway that finds its lease ended takes a new one, and joins its users again.
//!
//! A silence ends the lease in two steps. After an outage of the store or of the hosts, the first step is overdue for all leases.
//! The second one then gives each gateway, and each client of a restarted one, the time to return.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::entity::{EntityContext, EntityMap};
use macula_workload::{Error, Node, Result, entity};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::roster::PresenceRosterLose;
use crate::error::{ClientFailure, ClientResult};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// Time without a renewal after which a gateway is suspected.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Time in which gateways and clients return after an outage. Clients wait at most 5 s between their attempts.
pub(super) const RETURN_TIME: Duration = Duration::from_secs(6);

/// Number of the rosters that one request tells of the end, which is below its limit of messages.
const TOLD_ROSTERS_MAX: usize = 60;

const REMINDER: &str = "silence";

/// Number of the current lease of a gateway, or the reason why it has none. `None` while the gateway takes one.
pub(super) type LeaseNumber = Option<ClientResult<u64>>;

/// The id of the entity is the number of the lease. A lease that has ended is like one that has never begun.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct GatewayLease {
    is_alive: bool,
    /// Ids of the rosters that have users of this gateway.
    rosters: EntityMap<String, ()>,
}

#[entity(kind = "macula-presence-leases")]
impl GatewayLease {
    /// Returns false if the lease has ended.
    async fn renew(&mut self, is_first: bool, cx: &EntityContext<Self>) -> Result<bool> {
        self.is_alive |= is_first;
        if self.is_alive {
            cx.remind(REMINDER, SILENCE_MAX, &GatewayLeaseSuspect)?;
        }
        Ok(self.is_alive)
    }

    #[request(private)]
    pub(super) async fn watch(&mut self, roster: String, cx: &EntityContext<Self>) -> Result<()> {
        if !self.is_alive {
            return tell_end(&roster, cx);
        }
        self.rosters.insert(roster, ()).await?;
        Ok(())
    }

    #[request(private)]
    pub(super) async fn unwatch(&mut self, roster: String) -> Result<()> {
        self.rosters.remove(&roster).await?;
        Ok(())
    }

    #[request(private)]
    async fn suspect(&self, cx: &EntityContext<Self>) -> Result<()> {
        Ok(cx.remind(REMINDER, RETURN_TIME, &GatewayLeaseEnd)?)
    }

    /// Tells the next rosters of the end, and repeats until all know it.
    #[request(private)]
    async fn end(&mut self, cx: &EntityContext<Self>) -> Result<()> {
        self.is_alive = false;
        for (roster, ()) in self.rosters.range(..).first(TOLD_ROSTERS_MAX).await? {
            tell_end(&roster, cx)?;
            self.rosters.remove(&roster).await?;
        }

        if self.rosters.is_empty() {
            cx.expire(Duration::ZERO);
        } else {
            cx.remind(REMINDER, Duration::ZERO, &GatewayLeaseEnd)?;
        }
        Ok(())
    }
}

fn tell_end(roster: &str, cx: &EntityContext<GatewayLease>) -> Result<()> {
    let gateway = cx.id().parse().map_err(Error::other)?;
    Ok(cx.tell(roster, &PresenceRosterLose { gateway })?)
}

/// Keeps a lease for this gateway, until no room has a receiver of its number or the node ends. The lease then ends by itself.
pub(super) async fn hold(node: Node, number: watch::Sender<LeaseNumber>) {
    let leases = async {
        loop {
            renew_until_ended(&node, &number).await;
            number.send_replace(None);
            tracing::warn!(
                "gateway could not renew its lease of presence in time: its users depart and arrive again"
            );
        }
    };

    tokio::select! {
        biased;
        _ = node.wait() => {}
        () = number.closed() => {}
        () = leases => {}
    }
}

async fn renew_until_ended(node: &Node, published: &watch::Sender<LeaseNumber>) {
    let origin = format!("{} {}", node.id(), TokioClock.since_epoch().as_nanos());
    let hash = blake3::hash(origin.as_bytes());
    let number = hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes);
    let lease = node.entity::<GatewayLease>(number.to_string());

    let mut is_first = true;
    loop {
        match lease.renew(is_first).await {
            Ok(false) => return,
            Ok(true) if is_first => {
                is_first = false;
                published.send_replace(Some(Ok(number)));
            }
            Err(error) if is_first => {
                tracing::warn!(%error, "gateway has no lease of presence: check that a node calls `spawn_presence`");
                published.send_replace(Some(Err(ClientFailure::internal(error))));
            }
            // After an error, only the next renewal can tell whether the lease has ended.
            Ok(true) | Err(_) => {}
        }
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}
