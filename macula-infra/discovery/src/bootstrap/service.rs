//! Hosts of a DNS service, and the order in which they are dialled (RFC 2782).

use std::net::SocketAddr;

use macula_core::random::SeededRng;

/// Host at which a seed may be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Host {
    /// Hosts with a lower number are tried first.
    pub(super) priority: u16,
    /// Among hosts of one priority, the part of the nodes that dial this one first.
    pub(super) weight: u16,
    pub(super) addresses: Vec<SocketAddr>,
}

/// Returns the hosts by priority. Those of one priority are in a random order that follows from
/// their weights.
pub(super) fn in_order(mut hosts: Vec<Host>, entropy: &mut SeededRng) -> Vec<Vec<Host>> {
    // Hosts without weight come first, which gives them a small chance of selection.
    hosts.sort_by_key(|host| (host.priority, host.weight > 0));
    let tiers = hosts.chunk_by(|host, next| host.priority == next.priority);
    tiers.map(|tier| by_weight(tier.to_vec(), entropy)).collect()
}

fn by_weight(mut hosts: Vec<Host>, entropy: &mut SeededRng) -> Vec<Host> {
    let mut ordered = Vec::with_capacity(hosts.len());
    while !hosts.is_empty() {
        let sum: u64 = hosts.iter().map(|host| u64::from(host.weight)).sum();
        let drawn = entropy.gen_range(sum + 1);
        let mut running = 0;
        let chosen = hosts.iter().position(|host| {
            running += u64::from(host.weight);
            running >= drawn
        });
        ordered.push(hosts.remove(chosen.unwrap_or(0)));
    }
    ordered
}

#[cfg(test)]
mod tests {
    use macula_core::random::SeededRng;

    use super::{Host, in_order};

    fn host(priority: u16, weight: u16) -> Host {
        Host { priority, weight, addresses: Vec::new() }
    }

    #[test]
    fn hosts_are_ordered_by_priority_and_drawn_by_weight() {
        let hosts = vec![host(20, 5), host(10, 0), host(10, 75), host(10, 25)];
        let mut entropy = SeededRng::from_seed(1);
        let mut first = [0_u32; 3];
        for _ in 0..10_000 {
            let tiers = in_order(hosts.clone(), &mut entropy);
            let lens: Vec<usize> = tiers.iter().map(Vec::len).collect();
            assert_eq!((lens, tiers[1][0].priority), (vec![3, 1], 20));
            let at = [0, 75, 25].iter().position(|weight| *weight == tiers[0][0].weight);
            first[at.unwrap()] += 1;
        }
        // The host without weight is selected in one of 101 draws.
        assert!((50..200).contains(&first[0]), "{first:?}");
        assert!((7_200..7_700).contains(&first[1]), "{first:?}");
    }
}
