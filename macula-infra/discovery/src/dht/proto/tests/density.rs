//! Tests of the population estimate and the recommended store sets.

use macula_core::random::SeededRng;

use super::super::density::{Density, Estimator, advise, estimate, fraction};
use super::super::peer::KeyedContact;
use super::peers;
use crate::dht::key::KademliaId;
use crate::dht::simulated::Oracle;

const K: usize = 20;

#[test]
fn distance_is_fraction_of_key_space() {
    let zero = KademliaId::from_bytes([0; 32]);
    assert!((fraction(&zero, &zero.with_flipped(0)) - 0.5).abs() < 1e-12);
    assert!((fraction(&zero, &zero.with_flipped(200)) / 0.5_f64.powi(201) - 1.0).abs() < 1e-12);
    assert!(fraction(&zero, &zero) == 0.0);
}

#[test]
fn population_is_estimated_from_lookups() {
    let (oracle, mut entropy) = (Oracle::new(peers(2_000)), SeededRng::from_seed(1));
    let mut estimator = Estimator::default();
    assert_eq!(estimator.population(), None);
    for _ in 0..16 {
        let key = KademliaId::random(&mut entropy);
        estimator.add(&key, &oracle.closest(key, K), K);
    }
    let population = estimator.population().unwrap();
    assert!((1_500.0..2_600.0).contains(&population), "{population}");
    // A third of the lookups in the hands of liars does not change much.
    for _ in 0..5 {
        let key = KademliaId::random(&mut entropy);
        estimator.add(&key, &oracle.closest(key, 400).split_off(380), K);
    }
    let poisoned = estimator.population().unwrap();
    assert!((1_200.0..2_800.0).contains(&poisoned), "{poisoned}");
}

#[test]
fn population_estimate_is_exact_for_small_mesh() {
    let (few, key) = (peers(7), KademliaId::random(&mut SeededRng::from_seed(2)));
    assert_eq!(estimate(&key, &few, K), Some(7.0));
    assert_eq!(estimate(&key, &[], K), Some(0.0));
    assert_eq!(advise(&key, &few, K, Some(7.0)).nodes, K);
}

#[test]
fn density_distinguishes_dense_sparse_and_likely_regions() {
    let (oracle, mut entropy) = (Oracle::new(peers(2_000)), SeededRng::from_seed(3));
    let mut likely = 0;
    for _ in 0..100 {
        let key = KademliaId::random(&mut entropy);
        let closest = oracle.closest(key, 200);
        let population = Some(2_000.0);
        let advice = advise(&key, &closest[..K], K, population);
        likely += usize::from(advice.density == Density::Likely && advice.nodes == K);
        // Three of four are hidden.
        let sparse: Vec<KeyedContact> = closest.iter().step_by(5).take(K).cloned().collect();
        let advice = advise(&key, &sparse, K, population);
        assert_eq!(advice.density, Density::Sparse);
        assert!((2 * K..=4 * K).contains(&advice.nodes), "{advice:?}");
        // The k closest are all much closer than they should be.
        let advice = advise(&key, &closest[..K], K, Some(300.0));
        assert_eq!(advice.density, Density::Dense);
        assert!((3 * K..=4 * K).contains(&advice.nodes), "{advice:?}");
    }
    assert!(likely >= 97, "{likely} of 100 are likely");
}

#[test]
fn population_estimate_is_unbiased_and_needs_two_peers_at_a_distance() {
    let peers = vec![peers(1).remove(0); K];
    let quarter_away = peers[0].key().with_flipped(1);
    assert_eq!(estimate(&quarter_away, &peers, K), Some(76.0));
    assert_eq!(estimate(&quarter_away, &peers[..1], 1), None);
    assert_eq!(estimate(&peers[0].key(), &peers, K), None);
}

#[test]
fn store_set_widens_beyond_half_or_twice_the_expected_nodes_up_to_four_times_k() {
    let peers = vec![peers(1).remove(0); K];
    let half_away = peers[0].key().with_flipped(0);
    for (population, density, nodes) in [
        (2.0, Density::Dense, 80),
        (19.0, Density::Dense, 63),
        (20.0, Density::Likely, 20),
        (80.0, Density::Likely, 20),
        (81.0, Density::Sparse, 41),
        (999.0, Density::Sparse, 80),
    ] {
        let advice = advise(&half_away, &peers, K, Some(population));
        assert_eq!((advice.density, advice.nodes), (density, nodes), "{population} nodes");
    }
}

#[test]
fn estimator_ignores_lookup_of_single_peer() {
    let (peers, mut estimator) = (peers(1), Estimator::default());
    estimator.add(&peers[0].key().with_flipped(1), &peers, 1);
    assert_eq!(estimator.population(), None);
}
