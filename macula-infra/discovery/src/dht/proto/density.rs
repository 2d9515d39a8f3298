//! Density: an estimate of the number of nodes from the distances of the closest ones to a key.
//!
//! # Method
//!
//! Keys are hashes, so the distances of n nodes from any key, as fractions of the key space, are n
//! uniform numbers. Near the key they are a Poisson process of rate n. The distance x to the k-th
//! closest node therefore has the Gamma distribution of shape k. So `(k - 1) / x` is an unbiased
//! estimate of n. The standard error is n / √(k - 2): 24 % for k = 20 (Cohen, *Size-Estimation
//! Framework with Applications to Transitive Closure and Reachability*, JCSS 55, 1997). An
//! [`Estimator`] takes the median of the last lookups, so that up to half of them can be poisoned.
//! For 16 lookups the error is about 8 %.
//!
//! # Purpose
//!
//! An attacker can hide a record by creating nodes until the k closest to its key are all hostile.
//! Another way is to answer lookups with hostile nodes only. The first makes the neighbourhood too
//! dense, the second makes it look too sparse. Both differ from the estimate. The defence against
//! both is a larger store set: all nodes of the region in which k honest ones are expected. See
//! Sridhar and others, *Content Censorship in the `InterPlanetary` File System*, NDSS 2024.

use std::collections::VecDeque;

use super::peer::KeyedContact;
use crate::dht::key::KademliaId;

/// Number of lookups whose outcomes an estimator remembers.
pub const SAMPLES_MAX: usize = 16;

/// Maximum size of a widened store set, as a multiple of k.
pub const WIDEN_MAX: usize = 4;

/// Ratio of expected to discovered nodes above which a region is sparse. By chance, one of 5,000
/// lookups exceeds it for k = 20.
const SPARSE: f64 = 2.0;

/// Ratio of expected to discovered nodes below which a region is dense. By chance, one of 300
/// lookups is below it for k = 20.
const DENSE: f64 = 0.5;

/// Returns the distance of two keys as a fraction of the key space, in `0.0..1.0`.
#[must_use]
pub fn fraction(one: &KademliaId, other: &KademliaId) -> f64 {
    let bytes = one.as_bytes().iter().zip(other.as_bytes()).rev();
    bytes.fold(0.0, |sum, (one, other)| (sum + f64::from(one ^ other)) / 256.0)
}

/// Estimates the number of nodes from one lookup: `peers` are the closest ones to a key, and `k` is
/// the number wanted. Returns `None` if they allow no estimate.
#[must_use]
pub fn estimate(target: &KademliaId, peers: &[KeyedContact], k: usize) -> Option<f64> {
    if peers.len() < k {
        // Fewer than k peers means that no others exist.
        return Some(as_f64(peers.len()));
    }
    let farthest = radius(target, peers);
    (farthest > 0.0 && peers.len() > 1).then(|| as_f64(peers.len() - 1) / farthest)
}

/// Estimate of the number of nodes from many lookups.
#[derive(Debug, Clone, Default)]
pub struct Estimator {
    samples: VecDeque<f64>,
}

impl Estimator {
    /// Adds the outcome of a lookup: the closest peers to its target, of which `k` were wanted.
    pub fn add(&mut self, target: &KademliaId, peers: &[KeyedContact], k: usize) {
        if let Some(sample) = estimate(target, peers, k) {
            if self.samples.len() >= SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back(sample);
        }
    }

    /// Returns the estimated number of nodes: the median over the lookups, or `None` before the
    /// first.
    #[must_use]
    pub fn population(&self) -> Option<f64> {
        let mut sorted: Vec<f64> = self.samples.iter().copied().collect();
        sorted.sort_by(f64::total_cmp);
        sorted.get(sorted.len() / 2).copied()
    }
}

/// Density of the closest nodes, compared with the estimated population.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Density {
    /// Expected number of nodes.
    Likely,
    /// Too many nodes: some may have been created near this key on purpose.
    Dense,
    /// Too few nodes: an attacker may be hiding others.
    Sparse,
}

/// Recommended store set for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advice {
    /// Density of the region.
    pub density: Density,
    /// Number of closest nodes that should store the record: k in a likely region, and up to
    /// [`WIDEN_MAX`] times as many in others.
    pub nodes: usize,
}

/// Recommends the store set of a key, given the closest nodes and the estimated population.
///
/// Let n be the number of nodes in the mesh, and `x` the distance of the k-th closest as a fraction
/// of the key space. Then `n * x` nodes are expected where k were found. If that is more than 2 k,
/// others are hidden, and the record goes to as many as are expected. If it is less than k / 2, an
/// attacker has made the region `k / (n * x)` times as dense. Within a distance of
/// `k / n`, k honest nodes are expected. To reach that far, the record goes to `k + k * k / (n *
/// x)` nodes: the attacker's, and k more.
#[must_use]
pub fn advise(
    target: &KademliaId,
    peers: &[KeyedContact],
    k: usize,
    population: Option<f64>,
) -> Advice {
    let likely = Advice { density: Density::Likely, nodes: k };
    let Some(population) = population else { return likely };
    if peers.len() < k {
        return likely;
    }

    let expected = population * radius(target, peers.get(..k).unwrap_or(peers));
    let at_most = |nodes: f64| count(nodes).min(WIDEN_MAX * k);
    if expected > SPARSE * as_f64(k) {
        Advice { density: Density::Sparse, nodes: at_most(expected) }
    } else if expected < DENSE * as_f64(k) {
        // The denser the region, the more of the closest nodes may belong to one attacker.
        let crowd = as_f64(k) / expected.max(1.0);
        Advice { density: Density::Dense, nodes: at_most(as_f64(k) * (1.0 + crowd)) }
    } else {
        likely
    }
}

/// Returns the distance of the farthest peer.
fn radius(target: &KademliaId, peers: &[KeyedContact]) -> f64 {
    peers.iter().map(|peer| fraction(target, &peer.key())).fold(0.0, f64::max)
}

fn as_f64(count: usize) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

/// Rounds a number of nodes up, without a lossy cast.
fn count(nodes: f64) -> usize {
    let whole = std::time::Duration::try_from_secs_f64(nodes.max(0.0).ceil());
    whole.map_or(usize::MAX, |whole| usize::try_from(whole.as_secs()).unwrap_or(usize::MAX))
}
