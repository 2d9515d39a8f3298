//! Nodes that follow entities. A node gets one notice for the first change after its read.
//!
//! The notice leaves before the commit of the change. The reply to the next read waits for that commit.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::fair_shares::FairShares;
use macula_core::identity::NodeId;

use crate::address::EntityAddress;
use crate::limits::{FOLLOW_INTERVAL, FOLLOW_INTERVAL_MAX};

/// Maximum number of followed entities of a host. An entity counts once for each node that follows it.
pub(super) const FOLLOWED_MAX: usize = 1 << 18;

/// Maximum number of entities in a notice, so that the longest addresses fit into it.
const NOTICE_ENTITIES_MAX: usize = 128;

#[derive(Debug)]
pub(super) struct FollowerNodes {
    /// Time by which each node reads again. An entity keeps its followers when it leaves memory.
    reads: BTreeMap<EntityAddress, Vec<(NodeId, Instant)>>,
    nodes: FairShares<NodeId>,
    tenants: FairShares<u64>,
    notices: BTreeMap<NodeId, Vec<EntityAddress>>,
}

impl FollowerNodes {
    pub(super) const fn new(max: usize) -> Self {
        Self {
            reads: BTreeMap::new(),
            nodes: FairShares::new(max),
            tenants: FairShares::new(max),
            notices: BTreeMap::new(),
        }
    }

    /// Notes a read, and the time of the next one. Returns false if the node or the tenant has used up its share.
    pub(super) fn insert(
        &mut self,
        next_read: Instant,
        address: &EntityAddress,
        node: NodeId,
    ) -> bool {
        let mut known = self.reads.get_mut(address).into_iter().flatten();
        if let Some((_, read)) = known.find(|(known, _)| *known == node) {
            // The node may have further views of the entity, which read less often.
            *read = next_read.max(*read);
            return true;
        }

        let tenant = address.tenant_key();
        let fits = self.tenants.has_capacity(tenant, 1) && self.nodes.take(node, 1);
        if fits && self.tenants.take(tenant, 1) {
            self.reads.entry(address.clone()).or_default().push((node, next_read));
        }
        fits
    }

    /// Notes that the state of an entity has changed.
    pub(super) fn notify(&mut self, address: &EntityAddress) {
        for (node, _) in self.reads.remove(address).unwrap_or_default() {
            self.nodes.release(node, 1);
            self.tenants.release(address.tenant_key(), 1);
            self.notices.entry(node).or_default().push(address.clone());
        }
    }

    pub(super) fn poll_notice(&mut self) -> Option<(NodeId, Vec<EntityAddress>)> {
        let (node, mut changed) = self.notices.pop_first()?;
        if changed.len() > NOTICE_ENTITIES_MAX {
            self.notices.insert(node, changed.split_off(NOTICE_ENTITIES_MAX));
        }
        Some((node, changed))
    }

    /// Forgets the nodes that no longer read.
    pub(super) fn prune(&mut self, now: Instant) {
        self.reads.retain(|address, nodes| {
            for (node, _) in nodes.extract_if(.., |(_, read)| now >= *read + FOLLOW_INTERVAL) {
                self.nodes.release(node, 1);
                self.tenants.release(address.tenant_key(), 1);
            }
            !nodes.is_empty()
        });
    }
}

/// Returns the time by which a follower reads again.
pub(super) fn next_read(now: Instant, follow_s: Option<u16>) -> Instant {
    let interval = Duration::from_secs(follow_s.map_or(0, u64::from));
    now + interval.clamp(FOLLOW_INTERVAL, FOLLOW_INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_platform_storage::harness::node;

    use super::*;

    #[test]
    fn no_node_and_no_tenant_fills_the_table_of_followers() {
        let (now, nodes) = (TokioClock.now(), Vec::from_iter((0..=64).map(node)));
        let address = |tenant, id| EntityAddress::new("cart", &format!("{tenant}/{id}")).unwrap();
        let mut table = FollowerNodes::new(800);
        for (node_count, tenant_count) in [(1, 64), (64, 1)] {
            let fits = |id: &usize| {
                table.insert(now, &address(id % tenant_count, *id), nodes[id % node_count])
            };
            assert_eq!((0..800).take_while(fits).count(), 700);
            assert!(table.insert(now, &address(0, 0), nodes[0]), "a renewal is refused");
            assert!(table.insert(now, &address(64, 0), nodes[64]));
            table.notify(&address(0, 0));
            table.prune(now + 2 * FOLLOW_INTERVAL);
        }
    }

    #[test]
    fn changes_beyond_the_limit_of_a_notice_go_into_the_next_one() {
        let mut table = FollowerNodes::new(800);
        let address = |id: usize| EntityAddress::new("cart", &id.to_string()).unwrap();
        let changed: Vec<_> = (0..=NOTICE_ENTITIES_MAX).map(address).collect();
        for entity in &changed {
            assert!(table.insert(TokioClock.now(), entity, node(1)));
            table.notify(entity);
        }

        let (first, rest) = changed.split_at(NOTICE_ENTITIES_MAX);
        assert_eq!(table.poll_notice(), Some((node(1), first.to_vec())));
        assert_eq!(table.poll_notice(), Some((node(1), rest.to_vec())));
        assert_eq!(table.poll_notice(), None);
    }
}
