//! The network between machines: partitions, and arrival times of messages.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::random::SeededRng;

use super::Address;
use super::faults::Faults;

/// Links, partition and random number generator.
#[derive(Debug)]
pub(super) struct SimulatedLinks {
    entropy: SeededRng,
    /// The side of each node while the network is apart; those without one are on side 0.
    sides: BTreeMap<Address, usize>,
    /// Arrival time of the last message in order, for each link.
    links: BTreeMap<(Address, Address), Duration>,
}

impl SimulatedLinks {
    pub(super) const fn new(entropy: SeededRng) -> Self {
        Self { entropy, sides: BTreeMap::new(), links: BTreeMap::new() }
    }

    pub(super) fn partition(&mut self, groups: &[&[Address]]) {
        let numbered = groups.iter().enumerate();
        self.sides = numbered
            .flat_map(|(side, group)| group.iter().map(move |&address| (address, side + 1)))
            .collect();
    }

    /// Partitions the nodes into two random sides.
    pub(super) fn partition_at_random(&mut self, addresses: impl Iterator<Item = Address>) {
        let entropy = &mut self.entropy;
        self.sides =
            addresses.map(|address| (address, usize::from(entropy.gen_bool(0.5)))).collect();
    }

    pub(super) fn heal(&mut self) {
        self.sides.clear();
    }

    pub(super) fn connects(&self, from: Address, to: Address) -> bool {
        self.sides.get(&from).unwrap_or(&0) == self.sides.get(&to).unwrap_or(&0)
    }

    /// Returns the arrival times of a message that is sent now: none, one or two.
    pub(super) fn arrivals(
        &mut self,
        now: Duration,
        link: (Address, Address),
        faults: &Faults,
    ) -> Vec<Duration> {
        let (from, to) = link;
        if !self.connects(from, to) || self.entropy.gen_bool(faults.loss) {
            return Vec::new();
        }
        let copies = if self.entropy.gen_bool(faults.duplication) { 2 } else { 1 };
        (0..copies).map(|_| self.arrival(now, link, faults)).collect()
    }

    fn arrival(&mut self, now: Duration, link: (Address, Address), faults: &Faults) -> Duration {
        let spread = faults.delay_max.saturating_sub(faults.delay_min);
        let at = now + faults.delay_min + up_to(&mut self.entropy, spread);
        if self.entropy.gen_bool(faults.reordering) {
            return at + up_to(&mut self.entropy, faults.reordering_max);
        }

        // The message does not overtake earlier ones of its link.
        let last = self.links.entry(link).or_default();
        *last = at.max(*last);
        *last
    }
}

/// Returns a time from zero to `max`, in whole microseconds.
pub(super) fn up_to(entropy: &mut SeededRng, max: Duration) -> Duration {
    let micros = u64::try_from(max.as_micros()).unwrap_or(u64::MAX - 1);
    Duration::from_micros(entropy.gen_range(micros.saturating_add(1)))
}

#[cfg(test)]
mod tests {
    use super::SimulatedLinks;
    use crate::random::SeededRng;
    use crate::sim::{Address, Faults};
    use std::time::Duration;

    const LINK: (Address, Address) = (Address(0), Address(1));

    #[test]
    fn simulated_link_keeps_order_without_reordering_faults() {
        let faults = Faults { delay_max: Duration::from_millis(50), ..Faults::NONE };
        let arrivals = |faults: Faults| {
            let mut network = SimulatedLinks::new(SeededRng::from_seed(1));
            let sent = (0..100).map(Duration::from_millis);
            sent.flat_map(|now| network.arrivals(now, LINK, &faults)).collect::<Vec<_>>()
        };
        assert!(arrivals(faults).is_sorted());
        let reordering = Faults { reordering: 0.5, ..faults };
        assert!(!arrivals(reordering).is_sorted());
        assert!(arrivals(Faults { loss: 0.5, ..faults }).len() < 80);
        assert!(arrivals(Faults { duplication: 0.5, ..faults }).len() > 120);
    }

    #[test]
    fn simulated_partition_blocks_messages_until_healed() {
        let mut network = SimulatedLinks::new(SeededRng::from_seed(1));
        network.partition(&[&[Address(0)], &[Address(1), Address(2)]]);
        assert!(network.arrivals(Duration::ZERO, LINK, &Faults::NONE).is_empty());
        assert!(network.connects(Address(1), Address(2)));
        network.heal();
        assert_eq!(network.arrivals(Duration::ZERO, LINK, &Faults::NONE).len(), 1);
    }
}
