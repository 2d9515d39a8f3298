//! Number and order of the queries of a lookup, and the addresses that they use.

use super::*;

/// Runs a lookup in which no response names a peer. Returns the number of queries in each round.
fn rounds(seeds: &[KeyedContact], config: Config) -> (Vec<usize>, DhtStopReason) {
    let ((now, mut lookup), mut rounds) = (lookup(seeds, config), Vec::new());
    loop {
        let round = outputs(&mut lookup);
        assert!(!round.is_empty(), "the lookup is stuck");
        for output in &round {
            match output {
                Output::Query { peer, .. } => lookup.handle(now, answered(peer, &[])),
                Output::Done(outcome) => return (rounds, outcome.end),
            }
        }
        rounds.push(round.len());
    }
}

#[test]
fn guarded_lookup_has_four_paths_with_one_query_each_at_a_time() {
    let config = Config::guarded();
    assert_eq!((config.alpha, config.asks_max), (4, 256));
    let (_, mut lookup) = lookup(&peers(12), config);
    assert_eq!(asks(&mut lookup).iter().map(|(_, path)| *path).collect::<Vec<_>>(), [0, 1, 2, 3]);
}

#[test]
fn sparse_lookup_widens_by_k_nodes_at_most_twice() {
    let config = Config { population: Some(1e9), ..config(3, 1) };
    assert_eq!(rounds(&peers(12), config), (vec![3, 3, 3], DhtStopReason::Converged));
}

#[test]
fn lookup_reports_spent_budget() {
    let config = Config { asks_max: 2, ..config(3, 1) };
    assert_eq!(rounds(&peers(4), config), (vec![2], DhtStopReason::Budget));
}

#[test]
fn lookup_keeps_its_pace_while_responses_name_closer_peers() {
    let all = sorted(peers(6));
    let (now, mut lookup) = lookup(&all[1..], Config { alpha: 1, ..config(6, 1) });
    assert_eq!(asks(&mut lookup), [(all[1].clone(), 0)]);
    lookup.handle(now, answered(&all[1], &all[..1]));
    assert_eq!(asks(&mut lookup), [(all[0].clone(), 0)]);
    lookup.handle(now, answered(&all[0], &[]));
    assert_eq!(asks(&mut lookup).len(), 4);
}

#[test]
fn lookup_counts_only_first_outcome_of_a_peer() {
    let seeds = sorted(peers(2));
    let (now, mut lookup) = lookup(&seeds, config(2, 1));
    for input in [answered(&seeds[0], &[]), failed(&seeds[0]), answered(&seeds[1], &[])] {
        lookup.handle(now, input);
    }
    assert_eq!(done(&mut lookup).closest, seeds);
}

#[test]
fn lookup_queries_peer_at_addresses_from_all_reports_and_paths() {
    let reports = [peer(1, 0x0a00_0001), peer(1, 0x0a00_0002)];
    let both = Contact::new(node(1), reports.iter().filter_map(KeyedContact::address));
    for paths in [1, 2] {
        let (_, mut lookup) = lookup(&reports, config(2, paths));
        assert_eq!(asks(&mut lookup), [(KeyedContact::new(both.clone()), 0)], "{paths} paths");
    }
}

#[test]
fn lookup_path_remembers_512_closest_peers() {
    let seeds = sorted(peers(513));
    let (_, mut lookup) = lookup(&seeds, Config { alpha: 999, asks_max: 999, ..config(999, 1) });
    let asked: Vec<_> = asks(&mut lookup).into_iter().map(|(peer, _)| peer).collect();
    assert_eq!(asked, seeds[..512]);
}
