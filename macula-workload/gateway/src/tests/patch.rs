//! Patches between versions of a view.

use macula_core::random::SeededRng;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use crate::harness::check_patch;
use crate::patch::{ViewChange, diff};

fn random_value(random: &mut SeededRng, depth: u8) -> Value {
    let kinds = if depth == 0 { 2 } else { 6 };
    match random.gen_range(kinds) {
        0 => Value::Null,
        1 => random.gen_range(3).into(),
        2 | 3 => (0..random.gen_range(4)).map(|_| random_value(random, depth - 1)).collect(),
        _ => {
            let mut fields = json!({});
            for key in ["", "0", "-", "a/b", "~1", "\"é"] {
                if random.gen_range(2) == 0 {
                    fields[key] = random_value(random, depth - 1);
                }
            }
            fields
        }
    }
}

#[test]
fn patch_turns_any_version_into_the_next_one() {
    // Beside this text, each patch is shorter than its view.
    let unchanged = "x".repeat(4_000);
    for seed in 0..1_000 {
        let mut random = SeededRng::from_seed(seed);
        let mut version = || to_raw_value(&(&unchanged, random_value(&mut random, 3))).unwrap();
        let old = version();
        let new = version();

        check_patch(&old, &new);
        assert!(!matches!(diff(&old, &new), ViewChange::Whole), "seed {seed}");
    }
}

#[test]
fn other_order_of_keys_is_no_change() {
    let raw = |text| serde_json::from_str::<&RawValue>(text).unwrap();
    let change = diff(raw(r#"[{"a":1,"b":2}]"#), raw(r#"[{"b":2,"a":1}]"#));
    assert!(matches!(change, ViewChange::None), "{change:?}");
}
