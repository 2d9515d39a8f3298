//! Selection of neighbours, and the order in which they are probed.

use std::collections::BTreeSet;

use macula_core::identity::NodeId;
use macula_core::random::SeededRng;

use super::super::probe_list::ProbeList;
use super::fixture::id;

/// Returns the list of one node in a mesh of `nodes` nodes.
fn list_of(own: u32, nodes: u32, entropy: &mut SeededRng) -> ProbeList {
    let mut list = ProbeList::new(id(own));
    (0..nodes).filter(|other| *other != own).for_each(|other| list.insert(id(other), entropy));
    list
}

/// Returns the members that are probed in several rounds.
fn probed(list: &mut ProbeList, entropy: &mut SeededRng) -> BTreeSet<NodeId> {
    (0..100).filter_map(|_| list.next(entropy)).collect()
}

#[test]
fn probe_list_has_all_members_of_small_mesh_and_few_mutual_neighbours_of_large_one() {
    let entropy = &mut SeededRng::from_seed(1);
    for (nodes, neighbours) in [(7, 6..=6), (24, 3..=6)] {
        let lists: Vec<_> = (0..nodes).map(|own| (id(own), list_of(own, nodes, entropy))).collect();
        for (own, list) in &lists {
            assert!(neighbours.contains(&list.neighbours().len()), "{list:?}");
            for (other, theirs) in lists.iter().filter(|(other, _)| other != own) {
                assert_eq!(list.is_neighbour(*other), theirs.neighbours().contains(own));
            }
        }
    }
}

#[test]
fn probe_list_replaces_removed_neighbours() {
    let entropy = &mut SeededRng::from_seed(1);
    let mut list = list_of(0, 24, entropy);
    for last in (1..24).rev() {
        list.remove(id(last), entropy);
        let mut fresh = list_of(0, last, entropy);
        assert_eq!(probed(&mut list, entropy), probed(&mut fresh, entropy), "{last} nodes");
    }
}

#[test]
fn probe_list_uses_all_members_while_most_neighbours_are_suspected() {
    let entropy = &mut SeededRng::from_seed(1);
    let mut lists = (0..24).map(|own| list_of(own, 24, entropy));
    let mut list = lists.find(|list| list.neighbours().len() == 6).unwrap();
    let neighbours = list.neighbours().to_vec();
    for distant in (0..24).map(id).filter(|node| !neighbours.contains(node)) {
        list.set_suspected(distant, true);
    }
    for (neighbour, expected) in neighbours.iter().zip([6, 6, 6, 23]) {
        list.set_suspected(*neighbour, true);
        assert_eq!(probed(&mut list, entropy).len(), expected);
    }
    list.set_suspected(neighbours[0], false);
    assert_eq!(probed(&mut list, entropy), BTreeSet::from_iter(neighbours));
}

#[test]
fn probe_list_counts_suspects_that_become_neighbours() {
    let entropy = &mut SeededRng::from_seed(1);
    let mut list = list_of(0, 24, entropy);
    (1..24).for_each(|other| list.set_suspected(id(other), true));
    let removed = list.neighbours().to_vec();
    removed.iter().for_each(|neighbour| list.remove(*neighbour, entropy));
    assert_eq!(probed(&mut list, entropy).len(), 23 - removed.len());
    // A member that returns is no suspect.
    removed.iter().for_each(|neighbour| list.insert(*neighbour, entropy));
    assert_eq!(probed(&mut list, entropy), BTreeSet::from_iter(removed));
}

#[test]
fn probe_list_draws_order_of_each_round_independently() {
    let two_rounds = |seed| {
        let entropy = &mut SeededRng::from_seed(seed);
        let mut list = list_of(0, 3, entropy);
        [(); 4].map(|()| list.next(entropy))
    };
    assert_eq!((0..40).map(two_rounds).collect::<BTreeSet<_>>().len(), 2 * 2);
}
