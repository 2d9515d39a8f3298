//! Tags of versions, and their effect on hosts of release 0.3.0.

use std::collections::BTreeMap;

use macula_core::wire;
use serde::Deserialize;

use crate::rows::record::{EntityRecord, encode};
use crate::state_version::VersionedState;
use crate::{EntityAddress, SYSTEM_KIND};

#[test]
fn tag_is_a_map_and_a_value_that_looks_like_one_keeps_its_version() {
    let value = encode(&7);
    assert_eq!(VersionedState::join(1, value.clone()), value);

    let tagged = VersionedState::join(12, value.clone());
    assert_eq!(tagged, encode(&BTreeMap::from([("macula.v12", 7)])));
    assert_eq!(VersionedState::parse(&tagged), VersionedState { version: 12, value: &value });

    let escaped = VersionedState::join(1, tagged.clone());
    assert_eq!(VersionedState::parse(&escaped), VersionedState { version: 1, value: &tagged });
}

#[test]
fn only_queues_and_later_versions_are_closed_to_earlier_releases() {
    #[derive(Deserialize)]
    struct ReleasedRecord {
        #[serde(default, rename = "stamp")]
        _stamp: u64,
    }

    for (kind, version, is_open) in [("cart", 1, true), ("cart", 2, false), (SYSTEM_KIND, 1, false)]
    {
        let state = VersionedState::join(version, encode(&7));
        let mut record = EntityRecord::default();
        record.state = Some(state);
        let row = record.to_row(&EntityAddress::new(kind, "a").unwrap()).unwrap();
        assert_eq!(wire::decode::<ReleasedRecord>(&row).is_ok(), is_open);
        assert_eq!(EntityRecord::from_row(&row).unwrap(), record);
    }
}
