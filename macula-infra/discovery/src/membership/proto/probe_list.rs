//! Order in which members are probed, and selection of random members.
//!
//! Each round goes through the [neighbours](super::neighbours) in a new order (SWIM, section 4.3), so the time until
//! another node probes a member is bounded. A newcomer gets a random position in the rest of the round. In a small
//! mesh, all members are neighbours.
//!
//! A node that suspects most of its neighbours may be cut off from many members. It then uses all members.

use std::collections::BTreeSet;

use macula_core::identity::NodeId;
use macula_core::random::SeededRng;

use super::neighbours::{NEIGHBOURS_MAX, Neighbours};

/// All members, and the neighbours among them.
#[derive(Debug)]
pub(super) struct ProbeList {
    all: Rotation,
    near: Rotation,
    neighbours: Neighbours,
    /// Members that are suspected. Each may become a neighbour.
    suspects: BTreeSet<NodeId>,
}

impl ProbeList {
    pub(super) fn new(own: NodeId) -> Self {
        Self {
            all: Rotation::default(),
            near: Rotation::default(),
            neighbours: Neighbours::new(own),
            suspects: BTreeSet::new(),
        }
    }

    #[cfg(test)]
    pub(super) fn with_members(own: NodeId, nodes: Vec<NodeId>, entropy: &mut SeededRng) -> Self {
        let mut list = Self { all: Rotation { next: nodes.len(), nodes }, ..Self::new(own) };
        list.neighbours.reset(&list.all.nodes);
        list.update_near(entropy);
        list
    }

    pub(super) fn insert(&mut self, node: NodeId, entropy: &mut SeededRng) {
        self.all.insert(node, entropy);
        self.neighbours.offer(node);
        self.update_near(entropy);
    }

    pub(super) fn remove(&mut self, node: NodeId, entropy: &mut SeededRng) {
        self.all.remove(node);
        self.suspects.remove(&node);
        if self.neighbours.all().contains(&node) {
            self.neighbours.reset(&self.all.nodes);
        }
        self.update_near(entropy);
    }

    fn update_near(&mut self, entropy: &mut SeededRng) {
        let wanted = if self.is_small() { Vec::new() } else { self.neighbours.all() };
        for node in self.near.nodes.clone().into_iter().filter(|node| !wanted.contains(node)) {
            self.near.remove(node);
        }
        for node in &wanted {
            if !self.near.nodes.contains(node) {
                self.near.insert(*node, entropy);
            }
        }
    }

    /// Records whether a member is suspected.
    pub(super) fn set_suspected(&mut self, node: NodeId, is_suspected: bool) {
        if is_suspected {
            self.suspects.insert(node);
        } else {
            self.suspects.remove(&node);
        }
    }

    const fn is_small(&self) -> bool {
        self.all.nodes.len() <= NEIGHBOURS_MAX
    }

    fn uses_all(&self) -> bool {
        let suspected = self.near.nodes.iter().filter(|node| self.suspects.contains(node));
        self.is_small() || suspected.count() * 2 > self.near.nodes.len()
    }

    /// Returns true if this node probes a member in each round.
    pub(super) fn is_neighbour(&self, node: NodeId) -> bool {
        self.is_small() || self.near.nodes.contains(&node)
    }

    /// Returns the members that this node probes in each round.
    pub(super) fn neighbours(&self) -> &[NodeId] {
        if self.is_small() { &self.all.nodes } else { &self.near.nodes }
    }

    /// Returns the next member to probe.
    pub(super) fn next(&mut self, entropy: &mut SeededRng) -> Option<NodeId> {
        if self.uses_all() { self.all.next(entropy) } else { self.near.next(entropy) }
    }

    /// Returns up to `count` random neighbours without `except`, each once.
    pub(super) fn pick(
        &self,
        count: usize,
        except: Option<NodeId>,
        entropy: &mut SeededRng,
    ) -> Vec<NodeId> {
        let rotation = if self.uses_all() { &self.all } else { &self.near };
        rotation.pick(count, except, entropy)
    }
}

/// Members in the order of a round, each once.
#[derive(Debug, Default)]
struct Rotation {
    nodes: Vec<NodeId>,
    /// Position of the next member. Members before it were probed in this round.
    next: usize,
}

impl Rotation {
    fn insert(&mut self, node: NodeId, entropy: &mut SeededRng) {
        let position = self.next + below(entropy, self.nodes.len() - self.next + 1);
        self.nodes.push(node);
        let last = self.nodes.len() - 1;
        self.nodes.swap(position, last);
    }

    fn remove(&mut self, node: NodeId) {
        let found = self.nodes.iter().position(|other| *other == node);
        let Some(mut position) = found else { return };
        if position < self.next {
            // The last probed member moves to this position, so that none is skipped.
            self.next -= 1;
            self.nodes.swap(position, self.next);
            position = self.next;
        }
        self.nodes.swap_remove(position);
    }

    /// Returns the next member to probe.
    fn next(&mut self, entropy: &mut SeededRng) -> Option<NodeId> {
        if self.next >= self.nodes.len() {
            self.next = 0;
            for position in (1..self.nodes.len()).rev() {
                self.nodes.swap(position, below(entropy, position + 1));
            }
        }
        let node = self.nodes.get(self.next).copied()?;
        self.next += 1;
        Some(node)
    }

    /// Returns up to `count` random members without `except`, each once.
    fn pick(&self, count: usize, except: Option<NodeId>, entropy: &mut SeededRng) -> Vec<NodeId> {
        if self.nodes.len() <= count {
            let others = self.nodes.iter().filter(|node| Some(**node) != except);
            return others.copied().collect();
        }

        let mut picked = Vec::with_capacity(count);
        // With more members than are wanted, each draw succeeds with some probability.
        for _ in 0..count * 8 {
            let drawn = self.nodes.get(below(entropy, self.nodes.len())).copied();
            let Some(node) = drawn.filter(|node| Some(*node) != except) else { continue };
            if !picked.contains(&node) {
                picked.push(node);
                if picked.len() == count {
                    break;
                }
            }
        }
        picked
    }
}

/// Returns a random number below a bound.
pub(super) fn below(entropy: &mut SeededRng, bound: usize) -> usize {
    let bound = u64::try_from(bound).unwrap_or(u64::MAX);
    usize::try_from(entropy.gen_range(bound)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Rotation;
    use macula_core::identity::{Keypair, NodeId};
    use macula_core::random::SeededRng;

    fn nodes(count: u8) -> Vec<NodeId> {
        (1..=count).map(|seed| Keypair::from_seed([seed; 32]).node_id()).collect()
    }

    #[test]
    fn probe_list_visits_all_members_despite_joins_and_leaves() {
        let (mut list, mut entropy, nodes) =
            (Rotation::default(), SeededRng::from_seed(1), nodes(9));
        assert_eq!(list.next(&mut entropy), None);
        for node in &nodes[..7] {
            list.insert(*node, &mut entropy);
        }
        for _ in 0..20 {
            // A probed member leaves, and another joins: the remaining ones are still probed.
            let first: Vec<NodeId> = (0..3).filter_map(|_| list.next(&mut entropy)).collect();
            list.remove(first[1]);
            list.insert(nodes[8], &mut entropy);
            let rest: Vec<NodeId> = (0..5).filter_map(|_| list.next(&mut entropy)).collect();
            let probed: BTreeSet<NodeId> = first.iter().chain(&rest).copied().collect();
            assert_eq!(probed.len(), 8, "each once");
            list.remove(nodes[8]);
            list.insert(first[1], &mut entropy);
            // To the end of the round.
            while list.next < list.nodes.len() {
                list.next(&mut entropy);
            }
        }
    }

    #[test]
    fn probe_list_picks_distinct_members_except_excluded_member() {
        let (mut list, mut entropy, nodes) =
            (Rotation::default(), SeededRng::from_seed(1), nodes(5));
        for node in &nodes {
            list.insert(*node, &mut entropy);
        }
        for count in [1, 3, 4, 5, 9] {
            let picked = list.pick(count, Some(nodes[2]), &mut entropy);
            assert!(!picked.contains(&nodes[2]));
            let different: BTreeSet<&NodeId> = picked.iter().collect();
            assert_eq!((different.len(), picked.len()), (count.min(4), count.min(4)));
        }
    }
}
