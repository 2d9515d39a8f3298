//! Elements, keys and values that two releases of a program write.

use std::collections::{HashMap, HashSet};

use macula_core::wire::encode;
use serde::{Deserialize, Serialize};

use super::{Mesh, settings, until};
use crate::types::{LwwRegister, OrSet, PnCounter};
use crate::{ConsistencyLevel, Error};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Item {
    number: u32,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct NewItem {
    number: u32,
    #[serde(default)]
    is_gift: bool,
}

#[tokio::test(start_paused = true)]
async fn element_of_earlier_release_is_found_and_removed_in_small_and_large_sets() {
    let mut mesh = Mesh::default();
    let [old, new, _third] = &mesh.three().await;
    let old_set = old.crdts.or_set::<Item>("lobby/set").with_level(ConsistencyLevel::All);
    let new_set = new.crdts.or_set::<NewItem>("lobby/set");
    // The set gets an index on the way, which has to follow the other node's changes.
    for number in 0..60 {
        let item = NewItem { number, is_gift: false };
        assert!(!new_set.contains(&item).await.unwrap());
        old_set.insert(&Item { number }).await.unwrap();
        assert!(new_set.contains(&item).await.unwrap(), "{item:?}");
        assert!(!new_set.contains(&NewItem { number, is_gift: true }).await.unwrap());
        new_set.insert(&item).await.unwrap();
    }
    assert_eq!(new_set.read(OrSet::len).await, Ok(60));
    for item in new_set.elements().await.unwrap() {
        new_set.remove_element(&item).await.unwrap();
    }
    assert_eq!(new_set.read(OrSet::len).await, Ok(0));
    let item = NewItem { number: 1, is_gift: false };
    new.crdts.lww_set("lobby/latest").insert(&Item { number: 1 }).await.unwrap();
    let latest = new.crdts.lww_set("lobby/latest");
    latest.remove_element(&item).await.unwrap();
    assert_eq!(latest.elements().await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn element_with_hash_tables_is_there_once_in_any_stored_order() {
    type Labels = (HashMap<u8, u8>, HashSet<u8>);
    let labels = || -> Labels { ((0..9).map(|n| (n, n)).collect(), (0..9).collect()) };
    let node = Mesh::default().start(1, settings()).await;
    let set = node.crdts.or_set::<Labels>("lobby/set");
    for _ in 0..5 {
        // As an earlier release writes it.
        let bytes = encode(&labels()).unwrap().to_vec();
        set.update(move |set, write| set.add(bytes, write)).await.unwrap();
        set.insert(&labels()).await.unwrap();
    }
    assert_eq!(set.elements().await, Ok(vec![labels()]));
    node.crdts.or_set("lobby/set").insert(&7_u8).await.unwrap();
    assert!(matches!(set.elements().await, Err(Error::Decode { .. })));
    assert_eq!(set.valid_elements().await, Ok(vec![labels()]));
    set.remove_element(&labels()).await.unwrap();
    assert_eq!(set.read(OrSet::len).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn map_joins_values_that_two_releases_wrote_under_one_key() {
    let mut mesh = Mesh::default();
    let [old, new, _third] = &mesh.three().await;
    let old_cart = old.crdts.or_map::<Item, PnCounter>("lobby/cart");
    let new_cart = new.crdts.or_map::<NewItem, PnCounter>("lobby/cart");
    let (old_key, new_key) = (Item { number: 1 }, NewItem { number: 1, is_gift: false });
    mesh.cut(1);
    old_cart.update_entry(&old_key, |sum, write| sum.increment(1, write)).await.unwrap();
    new_cart.update_entry(&new_key, |sum, write| sum.increment(2, write)).await.unwrap();
    mesh.mend();
    until(async || new_cart.read_entry(&new_key, PnCounter::value).await == Ok(Some(3))).await;
    // The same replica now counts under the other variant.
    let other = new.crdts.or_map::<Item, PnCounter>("lobby/cart");
    other.update_entry(&old_key, |sum, write| sum.increment(4, write)).await.unwrap();
    assert_eq!(other.read(|cart| cart.len()).await, Ok(1));
    assert_eq!(other.read_entries(PnCounter::value).await, Ok(vec![(old_key, 7)]));
    new_cart.remove_entry(&new_key).await.unwrap();
    assert_eq!(other.read(|cart| cart.len()).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn registers_and_maps_keep_fields_that_writer_does_not_know() {
    let node = Mesh::default().start(1, settings()).await;
    let crdts = &node.crdts;
    let (gift, changed) = (|number| NewItem { number, is_gift: true }, Item { number: 2 });
    crdts.register("lobby/last").set(&gift(1)).await.unwrap();
    crdts.register("lobby/last").set(&changed).await.unwrap();
    assert_eq!(crdts.register("lobby/last").get().await, Ok(Some(gift(2))));
    crdts.mv_register("lobby/all").set(&gift(1)).await.unwrap();
    crdts.mv_register("lobby/all").set(&changed).await.unwrap();
    assert_eq!(crdts.mv_register("lobby/all").get().await, Ok(vec![gift(2)]));
    let map = crdts.or_map::<u8, LwwRegister>("lobby/map");
    map.set_entry(&7, &gift(1)).await.unwrap();
    map.set_entry(&7, &changed).await.unwrap();
    assert_eq!(map.get_entry(&7).await, Ok(Some(gift(2))));
}
