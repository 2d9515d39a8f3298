//! Stored collections that another type reads. A repair moves a reference to another field, as a deploy would change its type.

use std::collections::BTreeMap;

use macula_core::wire;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::entity::{
    EntityAddress, EntityLog, EntityMap, EntityMapKey, EntityRef, EntityRepair, Error,
    StateVersions,
};
use crate::tests::assert_contains;
use crate::{Node, Result, entity};

const ADVICE: &str = "change the type of the keys back";

/// Key that ignores the case of its text.
#[derive(Serialize, Deserialize)]
struct Nickname(String);

impl EntityMapKey for Nickname {
    fn write_key(&self, key: &mut String) {
        self.0.to_lowercase().write_key(key);
    }
}

/// Key of 128 bits, whose high part has the sign of its type.
#[derive(Serialize, Deserialize)]
struct WideKey<T>(T);

impl EntityMapKey for WideKey<u128> {
    fn write_key(&self, key: &mut String) {
        u64::try_from(self.0 >> 64).unwrap().write_key(key);
    }
}

impl EntityMapKey for WideKey<i128> {
    fn write_key(&self, key: &mut String) {
        i64::try_from(self.0 >> 64).unwrap().write_key(key);
    }
}

#[derive(Serialize, Deserialize)]
struct EarlierProfile {
    visits: u32,
    city: String,
}

#[derive(Serialize, Deserialize)]
struct Profile {
    visits: u32,
    city: String,
    #[serde(default)]
    is_banned: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Club {
    by_number: EntityMap<u64, String>,
    by_small_number: EntityMap<i8, String>,
    by_name: EntityMap<String, String>,
    by_nickname: EntityMap<Nickname, String>,
    by_unsigned: EntityMap<WideKey<u128>, ()>,
    by_signed: EntityMap<WideKey<i128>, ()>,
    profiles: EntityMap<String, Profile>,
    earlier_profiles: EntityMap<String, EarlierProfile>,
    log: EntityLog<String>,
    log_of_numbers: EntityLog<u64>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum NameOp {
    Get,
    Insert,
    Remove,
    Range,
}

#[entity(kind = "club", crate = crate)]
impl Club {
    async fn fill(&mut self) -> Result<()> {
        self.by_number.insert(42, "banned".to_owned()).await?;
        self.by_name.insert("Ada".to_owned(), "banned".to_owned()).await?;
        self.by_unsigned.insert(WideKey(0), ()).await?;
        self.by_unsigned.insert(WideKey(u128::MAX), ()).await?;
        self.log.push("founded".to_owned());

        let profile = Profile { visits: 1, city: "Bern".to_owned(), is_banned: true };
        self.profiles.insert("ada".to_owned(), profile).await?;
        Ok(())
    }

    /// Returns true if the map has a member whose name is `42`.
    async fn use_name(&mut self, op: NameOp) -> Result<bool> {
        let name = "42".to_owned();
        Ok(match op {
            NameOp::Get => self.by_name.get(&name).await?.is_some(),
            NameOp::Insert => !self.by_name.insert(name, "guest".to_owned()).await?,
            NameOp::Remove => self.by_name.remove(&name).await?,
            NameOp::Range => !self.by_name.range(name..).first(1).await?.is_empty(),
        })
    }

    async fn role_of_nickname(&self, nickname: String) -> Result<Option<String>> {
        Ok(self.by_nickname.get(&Nickname(nickname)).await?)
    }

    async fn role_of_small_number(&self, number: i8) -> Result<Option<String>> {
        Ok(self.by_small_number.get(&number).await?)
    }

    async fn has_negative_key(&self) -> Result<bool> {
        Ok(self.by_signed.get(&WideKey(-1)).await?.is_some())
    }

    async fn first_number(&self) -> Result<Option<u64>> {
        Ok(self.log_of_numbers.get(0).await?)
    }

    async fn visit_from_rome(&mut self, removes_first: bool) -> Result<()> {
        let visits = self.earlier_profiles.get("ada").await?.map_or(0, |profile| profile.visits);
        if removes_first {
            self.earlier_profiles.remove("ada").await?;
        }
        let profile = EarlierProfile { visits: visits + 1, city: "Rome".to_owned() };
        self.earlier_profiles.insert("ada".to_owned(), profile).await?;
        Ok(())
    }
}

/// Node with a club that has stored entries.
struct ClubHost {
    node: Node,
    club: EntityRef<Club>,
    address: EntityAddress,
}

impl ClubHost {
    async fn start() -> Self {
        let node = Node::start().await.unwrap();
        node.spawn_entities(Club::entities()).await.unwrap();
        let club = node.entity::<Club>("chess");
        club.fill().await.unwrap();
        Self { node, club, address: EntityAddress::new("club", "chess").unwrap() }
    }

    async fn reference(&self, field: &str) -> String {
        let stored = self.node.entities().stored(&self.address).await.unwrap().unwrap();
        let state: Value = wire::decode(&stored.state.unwrap()).unwrap();
        let reference = state[field].as_str().unwrap().to_owned();

        // The console finds a collection in the state by this text.
        assert!(stored.collections.iter().any(|found| found.reference == reference));
        reference
    }

    /// Returns a reference as release 0.4.0 stores it.
    async fn reference_without_shape(&self, field: &str) -> String {
        self.reference(field).await.split("/keys=").next().unwrap().to_owned()
    }

    /// Replaces the state. The owner decodes it as the check of a starting host does.
    async fn replace(&self, state: Value) -> Result<usize, Error> {
        let repair = EntityRepair::ReplaceState(wire::encode(&state).unwrap());
        self.node.entities().repair(&self.address, repair).await
    }

    async fn exported<T: serde::de::DeserializeOwned>(&self) -> T {
        wire::decode(&self.node.entities().export(&self.address).await.unwrap().unwrap()).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn state_whose_map_has_another_type_of_keys_does_not_decode() {
    let host = ClubHost::start().await;
    let numbers = host.reference("by_number").await;
    assert_contains(host.replace(json!({ "by_name": numbers })).await.unwrap_err(), ADVICE);

    host.replace(json!({ "by_small_number": numbers })).await.unwrap();
    assert_eq!(host.club.role_of_small_number(42).await, Ok(Some("banned".to_owned())));
    assert_eq!(host.club.role_of_small_number(7).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn map_without_a_stored_shape_fails_each_use_with_another_type_of_keys() {
    let host = ClubHost::start().await;
    let numbers = host.reference_without_shape("by_number").await;
    host.replace(json!({ "by_name": numbers })).await.unwrap();

    for op in [NameOp::Get, NameOp::Insert, NameOp::Remove, NameOp::Range] {
        assert_contains(host.club.use_name(op).await.unwrap_err(), ADVICE);
    }

    host.replace(json!({ "by_small_number": numbers })).await.unwrap();
    assert_eq!(host.club.role_of_small_number(42).await, Ok(Some("banned".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn map_without_a_stored_shape_gets_one_with_its_next_change() {
    let host = ClubHost::start().await;
    let names = host.reference_without_shape("by_name").await;
    host.replace(json!({ "by_name": names })).await.unwrap();

    assert_eq!(host.club.use_name(NameOp::Remove).await, Ok(false));
    assert_eq!(host.reference("by_name").await, names);
    assert_eq!(host.club.use_name(NameOp::Insert).await, Ok(false));
    assert_contains(host.reference("by_name").await, "/len=2/revision=2/keys=text");
}

#[tokio::test(start_paused = true)]
async fn own_type_of_keys_fails_if_it_writes_the_stored_keys_differently() {
    let host = ClubHost::start().await;
    host.replace(json!({ "by_nickname": host.reference("by_name").await })).await.unwrap();

    assert_contains(host.club.role_of_nickname("Ada".to_owned()).await.unwrap_err(), ADVICE);
}

#[tokio::test(start_paused = true)]
async fn own_type_of_keys_fails_if_it_writes_only_the_high_keys_differently() {
    let host = ClubHost::start().await;
    host.replace(json!({ "by_signed": host.reference("by_unsigned").await })).await.unwrap();

    assert_contains(host.club.has_negative_key().await.unwrap_err(), ADVICE);
}

#[test]
fn conversion_of_a_map_fails_if_two_keys_become_one() {
    let plain = wire::encode(&BTreeMap::from([("Ada", 1), ("ada", 2)])).unwrap();
    let refusal = wire::decode::<EntityMap<Nickname, u32>>(&plain).unwrap_err();
    assert_contains(refusal, "one entry would be lost");
}

#[tokio::test(start_paused = true)]
async fn log_and_map_do_not_read_each_other_or_entries_of_another_type() {
    let host = ClubHost::start().await;
    let log = host.reference("log").await;
    let map = host.reference("by_name").await;
    assert_contains(host.replace(json!({ "by_name": log })).await.unwrap_err(), "of a map");
    assert_contains(host.replace(json!({ "log": map })).await.unwrap_err(), "of a log");

    host.replace(json!({ "log_of_numbers": log })).await.unwrap();
    assert_contains(host.club.first_number().await.unwrap_err(), "cannot be decoded, and is kept");
}

#[tokio::test(start_paused = true)]
async fn insert_keeps_the_fields_of_a_later_release_unless_the_key_was_removed() {
    let host = ClubHost::start().await;
    host.replace(json!({ "earlier_profiles": host.reference("profiles").await })).await.unwrap();
    let profile = async || host.exported::<Value>().await["earlier_profiles"]["ada"].take();

    host.club.visit_from_rome(false).await.unwrap();
    assert_eq!(profile().await, json!({ "visits": 2, "city": "Rome", "is_banned": true }));
    host.club.visit_from_rome(true).await.unwrap();
    assert_eq!(profile().await, json!({ "visits": 3, "city": "Rome" }));
}

#[tokio::test(start_paused = true)]
async fn conversion_of_a_version_may_pass_a_collection_through_json() {
    #[derive(Deserialize)]
    struct Chronicle {
        log: EntityLog<String>,
    }

    impl From<Club> for Chronicle {
        fn from(club: Club) -> Self {
            serde_json::from_value(json!(club)).unwrap()
        }
    }

    let host = ClubHost::start().await;
    let stored = wire::encode(&json!({ "log": host.reference("log").await })).unwrap();
    let versions = StateVersions::<Club>::new(1).then::<Chronicle>();
    assert_eq!(versions.decode(&stored).unwrap().log.len(), 1);
}
