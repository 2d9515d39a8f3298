//! The few members that a node probes and gossips with, so that its connections do not grow with the mesh.
//!
//! All nodes are on three rings, in the order of three hashes of their ids. The neighbours of a node are the one
//! before it and the one after it on each ring. So the relation is mutual, every node is watched by up to six others,
//! and gossip passes a number of nodes that grows with the logarithm of their count. Rapid builds its monitoring
//! overlay in the same way.

use macula_core::identity::NodeId;

use super::table::hash;

/// Number of rings.
const RINGS: usize = 3;

/// Maximum number of neighbours.
pub(super) const NEIGHBOURS_MAX: usize = 2 * RINGS;

/// Closest member in each direction of each ring, with its distance.
#[derive(Debug)]
pub(super) struct Neighbours {
    own: [u64; RINGS],
    closest: [[Option<(u64, NodeId)>; 2]; RINGS],
}

fn positions(node: NodeId) -> [u64; RINGS] {
    [[1], [2], [3]].map(|ring| hash(node, &ring))
}

impl Neighbours {
    pub(super) fn new(own: NodeId) -> Self {
        Self { own: positions(own), closest: Default::default() }
    }

    /// Makes a member a neighbour in each direction in which it is the closest so far.
    pub(super) fn offer(&mut self, node: NodeId) {
        for ((closest, own), theirs) in self.closest.iter_mut().zip(self.own).zip(positions(node)) {
            let distances = [theirs.wrapping_sub(own), own.wrapping_sub(theirs)];
            for (closest, distance) in closest.iter_mut().zip(distances) {
                if closest.is_none_or(|present| (distance, node) < present) {
                    *closest = Some((distance, node));
                }
            }
        }
    }

    /// Selects the neighbours from these members again.
    pub(super) fn reset(&mut self, members: &[NodeId]) {
        self.closest = Default::default();
        members.iter().for_each(|node| self.offer(*node));
    }

    /// Returns the neighbours, each once.
    pub(super) fn all(&self) -> Vec<NodeId> {
        let mut all: Vec<NodeId> =
            self.closest.iter().flatten().flatten().map(|(_, node)| *node).collect();
        all.sort_unstable();
        all.dedup();
        all
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use macula_core::identity::{Keypair, NodeId};

    use super::{NEIGHBOURS_MAX, Neighbours};

    #[test]
    fn neighbours_are_few_and_mutual_and_connect_all_nodes_in_few_steps() {
        let nodes: Vec<NodeId> =
            (0..=255).map(|seed| Keypair::from_seed([seed; 32]).node_id()).collect();
        let of = |own: &NodeId| {
            let mut neighbours = Neighbours::new(*own);
            nodes.iter().filter(|node| *node != own).for_each(|node| neighbours.offer(*node));
            (*own, neighbours.all())
        };
        let graph: BTreeMap<NodeId, Vec<NodeId>> = nodes.iter().map(of).collect();
        for (node, neighbours) in &graph {
            assert!((4..=NEIGHBOURS_MAX).contains(&neighbours.len()), "{neighbours:?}");
            assert!(neighbours.iter().all(|other| graph[other].contains(node)), "not mutual");
        }
        let mut reached = BTreeSet::from([nodes[0]]);
        for _ in 0..5 {
            reached =
                reached.iter().flat_map(|node| graph[node].iter().chain([node])).copied().collect();
        }
        assert_eq!(reached.len(), nodes.len());
    }
}
