//! Decisions about memory, without IO.

use std::collections::BTreeMap;

use macula_core::fair_shares::FairShares;

/// Number of parts of a node's budget.
const PARTS: usize = 8;

/// Purpose that memory is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemoryPurpose {
    /// Call with a long body.
    Body,
    /// Another open call, or unread items of a stream.
    Call,
    /// Request to a port: consensus and replicated data use ports.
    Port,
    /// Message to an actor.
    Message,
    /// Response to a request of this node.
    Response,
    /// Response of this node that the caller has not read yet.
    Reply,
}

impl MemoryPurpose {
    /// Returns the number of parts of a node's budget for this purpose. Unsolicited data has eight together.
    /// Responses to and from this node have more.
    const fn parts(self) -> usize {
        match self {
            Self::Body => 4,
            Self::Call => 2,
            Self::Port | Self::Message => 1,
            Self::Response => PARTS,
            Self::Reply => 3 * PARTS,
        }
    }

    /// Returns the purpose whose part is used once the part of this one is full.
    const fn overflow(self) -> Option<Self> {
        match self {
            Self::Call | Self::Port => Some(Self::Body),
            Self::Body | Self::Message | Self::Response | Self::Reply => None,
        }
    }
}

/// Reason why data of a node gets no memory.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OverBudget {
    /// The node uses all that it may.
    #[error(
        "the unfinished calls of the calling node take all the memory that the provider allows one node. Wait for responses before you send more, or raise `transport.node_memory_mib_max` at the provider"
    )]
    Node,
    /// All nodes together use all that they may.
    #[error(
        "the unfinished calls of all nodes take all the memory that the provider allows. Try again later, or raise `transport.memory_mib_max` at the provider"
    )]
    All,
}

/// Use of memory by each node `N`, in bytes.
#[derive(Debug)]
pub(super) struct Budget<N> {
    /// Maximum of one node.
    node_max: usize,
    all: FairShares<N>,
    purposes: BTreeMap<(N, MemoryPurpose), usize>,
}

impl<N: Ord + Copy> Budget<N> {
    pub(super) const fn new(node_max: usize, all_max: usize) -> Self {
        Self { node_max, all: FairShares::new(all_max), purposes: BTreeMap::new() }
    }

    /// Takes memory for a node. Returns the purpose whose part is used, and under which the memory has to be
    /// released.
    ///
    /// # Errors
    ///
    /// [`OverBudget`]; nothing was taken.
    pub(super) fn take(
        &mut self,
        node: N,
        purpose: MemoryPurpose,
        len: usize,
    ) -> Result<MemoryPurpose, OverBudget> {
        let taken = self.grow(node, purpose, len);
        match purpose.overflow() {
            Some(other) if taken == Err(OverBudget::Node) => {
                self.grow(node, other, len).map(|()| other)
            }
            _ => taken.map(|()| purpose),
        }
    }

    /// Takes more memory for a purpose. The first use may exceed its part, so that any legal body fits.
    ///
    /// # Errors
    ///
    /// [`OverBudget`]; nothing was taken.
    pub(super) fn grow(
        &mut self,
        node: N,
        purpose: MemoryPurpose,
        len: usize,
    ) -> Result<(), OverBudget> {
        if len == 0 {
            return Ok(());
        }

        let before = self.purposes.get(&(node, purpose)).copied().unwrap_or(0);
        let after = before.saturating_add(len);
        let max = self.node_max / PARTS * purpose.parts();
        if before > 0 && after > max {
            return Err(OverBudget::Node);
        }
        if !self.all.take(node, len) {
            return Err(OverBudget::All);
        }

        self.purposes.insert((node, purpose), after);
        Ok(())
    }

    /// Releases memory of a node.
    pub(super) fn release(&mut self, node: N, purpose: MemoryPurpose, len: usize) {
        self.all.release(node, len);
        let before = self.purposes.remove(&(node, purpose)).unwrap_or(0);
        if before > len {
            self.purposes.insert((node, purpose), before - len);
        }
    }

    /// Returns how much memory a node uses.
    #[cfg(any(test, feature = "harness"))]
    pub(super) fn used_by(&self, node: N) -> usize {
        self.all.used_by(node)
    }
}

#[cfg(test)]
mod tests {
    use super::{Budget, MemoryPurpose, OverBudget};
    use proptest::prelude::*;

    /// Takes a unit again and again until there is none, and returns how many were taken.
    fn fill(budget: &mut Budget<char>, node: char, purpose: MemoryPurpose) -> usize {
        (0..10_000).take_while(|_| budget.take(node, purpose, 1).is_ok()).count()
    }

    #[test]
    fn node_budget_has_a_part_for_each_purpose() {
        let mut budget = Budget::new(80, 10_000);
        assert_eq!(fill(&mut budget, 'a', MemoryPurpose::Body), 40);
        assert_eq!(budget.take('a', MemoryPurpose::Body, 1), Err(OverBudget::Node));
        // Long bodies stop nothing else, and all that a node sends unasked has its budget together.
        assert_eq!(fill(&mut budget, 'a', MemoryPurpose::Call), 20);
        assert_eq!(fill(&mut budget, 'a', MemoryPurpose::Port), 10);
        assert_eq!(fill(&mut budget, 'a', MemoryPurpose::Message), 10);
        assert_eq!(budget.used_by('a'), 80);
        assert_eq!(fill(&mut budget, 'a', MemoryPurpose::Response), 80);
        assert_eq!(fill(&mut budget, 'b', MemoryPurpose::Body), 40, "another node has its own");
    }

    #[test]
    fn short_calls_use_free_part_of_long_bodies() {
        let mut budget = Budget::new(80, 10_000);
        assert_eq!(fill(&mut budget, 'a', MemoryPurpose::Call), 60);
        assert_eq!(budget.take('a', MemoryPurpose::Body, 1), Err(OverBudget::Node));
        budget.release('a', MemoryPurpose::Body, 1);
        assert_eq!(budget.take('a', MemoryPurpose::Call, 1), Ok(MemoryPurpose::Body));
    }

    #[test]
    fn single_long_body_may_exceed_part() {
        let mut budget = Budget::new(80, 10_000);
        assert_eq!(budget.take('a', MemoryPurpose::Body, 500), Ok(MemoryPurpose::Body));
        assert_eq!(budget.take('a', MemoryPurpose::Body, 1), Err(OverBudget::Node));
        assert_eq!(budget.take('a', MemoryPurpose::Response, usize::MAX), Err(OverBudget::All));
    }

    #[test]
    fn total_budget_is_shared_fairly() {
        let mut budget = Budget::new(1_000, 800);
        assert_eq!(budget.take('a', MemoryPurpose::Response, 600), Ok(MemoryPurpose::Response));
        assert_eq!(budget.take('a', MemoryPurpose::Body, 101), Err(OverBudget::All));
        assert_eq!(fill(&mut budget, 'b', MemoryPurpose::Body), 100, "its share, which stays free");
        assert_eq!(fill(&mut budget, 'c', MemoryPurpose::Body), 100);
        assert_eq!(budget.take('d', MemoryPurpose::Body, 1), Err(OverBudget::All));
    }

    proptest! {
        #[test]
        fn released_memory_leaves_no_trace(
            steps in prop::collection::vec((0..3_u8, 0..6_usize, 1..40_usize), 0..100),
        ) {
            let all = [
                MemoryPurpose::Body,
                MemoryPurpose::Call,
                MemoryPurpose::Port,
                MemoryPurpose::Message,
                MemoryPurpose::Response,
                MemoryPurpose::Reply,
            ];
            let (mut budget, mut held) = (Budget::new(160, 400), Vec::new());
            for (node, purpose, len) in steps {
                if let Ok(purpose) = budget.take(node, all[purpose], len) {
                    held.push((node, purpose, len));
                }
            }
            held.into_iter().for_each(|(node, purpose, len)| budget.release(node, purpose, len));
            prop_assert!(budget.purposes.is_empty());
            prop_assert_eq!(budget.all.used(), 0);
        }
    }
}
