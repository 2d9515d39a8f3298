//! Addresses, and the stored forms that depend on them.

use macula_core::wire;
use proptest::prelude::*;

use crate::limits::{ID_LEN_MAX, KIND_LEN_MAX};
use crate::rows::record::{EntityRecord, ReminderEntry};
use crate::{EntityAddress, EntityAddressInternals as _, EntityMessage, Error, rows};

fn address(id: &str) -> EntityAddress {
    EntityAddress::new("match", id).unwrap()
}

/// Stored entities depend on all of these values.
#[test]
fn shards_keys_and_records_never_change() {
    let shards = ["a", "acme/7", "ünï", "0"].map(|id| address(id).shard_number());
    let (to, from) = (address("acme/7"), address("a"));
    let keys = [
        rows::state(&to),
        rows::due(&to, 255),
        rows::message(&to, 16, &from),
        rows::fence(to.shard()),
    ];
    let mut record = EntityRecord::default();
    (record.state, record.expires_ms) = (Some("s".into()), Some(9));
    let message = EntityMessage { name: "Tick".to_owned(), body: "b".into() };
    record.reminders.insert(
        "turn".to_owned(),
        ReminderEntry { due_ms: 5, period_ms: None, message, set_ms: None, shift_ms: None },
    );
    let record = wire::encode(&record).unwrap();
    insta::assert_snapshot!(format!("{shards:?}\n{keys:#?}\n{record:?}"));
}

#[test]
fn invalid_kinds_and_ids_are_refused() {
    let long = "x".repeat(ID_LEN_MAX + 1);
    for (kind, id) in [
        ("", "a"),
        ("a/b", "a"),
        ("a.b", "a"),
        (&long, "a"),
        ("a", ""),
        ("a", &long),
        ("a", "tab\t"),
    ] {
        assert!(matches!(EntityAddress::new(kind, id), Err(Error::Invalid(_))), "{kind:?} {id:?}");
    }
}

#[test]
fn id_cannot_pass_for_another_tenant_in_access_rules() {
    assert_eq!(address("acme/eu/7").access_name(), "match.acme.eu.7");
    assert_eq!(address("acme.evil/*").access_name(), "match.acme:evil.:");
    let patterns = ["", "acme", "acme/", "acme/eu/7"]
        .map(|prefix| EntityAddress::access_pattern("match", prefix));
    assert_eq!(patterns, ["match.**", "match.**", "match.acme.**", "match.acme.eu.**"]);
}

proptest! {
    #[test]
    fn any_id_has_its_own_actor_and_rows(one in "[a:/#_ é\u{10FFFF}]{1,64}", other in "[a:/#_ é\u{10FFFF}]{1,3}") {
        let (one, other) = (address(&one), address(&other));
        prop_assert_eq!(one.child_id().unwrap() == other.child_id().unwrap(), one == other);
        prop_assert_eq!(rows::parse_due(&rows::due(&one, 7)), Some((one.clone(), 7)));
        let key = rows::message(&one, 7, &other);
        prop_assert_eq!((rows::parse_message(&key), rows::parse_stamp(&key)), (Some(one.clone()), Some(7)));
        let inbox = rows::inbox(&other);
        prop_assert_eq!((inbox.clone()..rows::end_of(&inbox)).contains(&key), one == other);
        let prefix = rows::state(&other);
        let is_in_range = (prefix.clone()..rows::end_of(&prefix)).contains(&rows::state(&one));
        prop_assert_eq!(is_in_range, one.id().starts_with(other.id()));
    }
}

#[test]
fn longest_address_is_encoded_as_its_text() {
    let kind = "k".repeat(KIND_LEN_MAX);
    let id = "é".repeat(ID_LEN_MAX / 2);
    let address = EntityAddress::new(&kind, &id).unwrap();
    assert_eq!(wire::encode(&address).unwrap(), wire::encode(&format!("{kind}/{id}")).unwrap());
}
