//! Credentials that a node cannot use, and their expiry.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_core::identity::{Authority, Keypair, Validity};
use macula_core::settings::{DAY, HOUR};

use super::expiry::expiring;
use super::{
    Credentials, Enforcement, IncompleteCredentials, JoinToken, KeyAndChain, PeerVerifyError,
    RealmAuthorities, Trust,
};
use crate::harness::{authority, credentials, node_id};

const NOW: Duration = Duration::from_secs(1_800_000_000);

/// Returns a key whose certificate outlasts that of the authority by a day.
fn own(seed: u8) -> KeyAndChain {
    let leaf = authority().issue(node_id(seed), Validity::from_now(NOW, DAY * 2), &[]).unwrap();
    KeyAndChain { key: Keypair::from_seed([seed; 32]), chain: vec![leaf] }
}

fn realm() -> Trust {
    let authorities = vec![authority().certificate().clone()];
    Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() })
}

#[test]
fn credentials_stay_unchanged_after_unusable_replacement() {
    use IncompleteCredentials::{NobodyTrusted, OtherKey, OtherNode};

    let (credentials, node, other) = (credentials(&authority(), 1), node_id(1), node_id(2));
    let mismatched = KeyAndChain { chain: own(2).chain, ..own(1) };
    let no_pins = Trust::Pin { pins: BTreeSet::new(), realm: None };
    let no_authority = Trust::Realm(RealmAuthorities::default());
    for (own, trust, error) in [
        (own(2), realm(), OtherNode { node, found: other }),
        (mismatched, realm(), OtherKey { certified: other, node }),
        (own(1), no_pins, NobodyTrusted("no key is pinned")),
        (own(1), no_authority, NobodyTrusted("the realm has no authority")),
    ] {
        assert_eq!(credentials.replace(&own, trust, Enforcement::Report), Err(error));
        assert!(credentials.enforces() && credentials.generation() == 0);
    }
}

#[test]
fn credentials_end_with_issuing_authority_but_outlast_realm_authority() {
    let valid = Validity::from_now(NOW, HOUR);
    let issuing = Authority::with_key("site", Keypair::from_seed([98; 32]), valid).unwrap();
    let trust = realm();
    let root = &trust.realm().unwrap().authorities[0];
    for (above, lifetime) in [(issuing.certificate(), HOUR), (root, DAY * 2)] {
        let mut own = own(1);
        own.chain.push(above.clone());
        let credentials =
            Credentials::new(&own, trust.clone(), Enforcement::Enforce, || NOW).unwrap();
        assert_eq!(credentials.valid_until(), NOW + lifetime);
    }
}

#[test]
fn credentials_keep_refusals_of_latest_dials() {
    let credentials = credentials(&authority(), 1);
    (0..=4_096).for_each(|dial| credentials.store_refusal(dial, PeerVerifyError::Revoked));
    let is_kept = [0, 1, 4_096].map(|dial| credentials.take_refusal(dial).is_some());
    assert_eq!(is_kept, [false, true, true]);
}

#[test]
fn credentials_debug_output_hides_key_and_join_token() {
    let credentials = credentials(&authority(), 1);
    assert_eq!(credentials.join_token(), None);
    let trust =
        Trust::NodeId { allow: BTreeSet::new(), token: JoinToken::new("x".repeat(16)).ok() };
    credentials.set_trust(trust, Enforcement::Enforce).unwrap();
    assert_eq!(format!("{:?}", credentials.join_token()), "Some(JoinToken(..))");
    let expected = format!("Credentials {{ node: {:?}, trust: \"node-id\", .. }}", node_id(1));
    assert_eq!(format!("{credentials:?}"), expected);
}

#[test]
fn join_token_has_16_to_256_bytes() {
    for (valid, invalid) in [(16, 15), (256, 257)] {
        JoinToken::new("x".repeat(valid)).unwrap();
        let error = JoinToken::new("x".repeat(invalid)).unwrap_err().to_string();
        assert_eq!(error, format!("the join token has {invalid} bytes, and must have 16 to 256"));
    }
}

#[test]
fn expiry_reminder_tells_issuing_authority_from_realm_authority() {
    let (own, authority) = (own(1), authority());
    let above = authority.certificate().der();
    let found = expiring(&[own.chain[0].der(), above], &[above], NOW);
    for (index, now, part) in [
        (1, NOW, "the certificate of the issuing authority "),
        (1, NOW, "will then be refused. Renew the certificate, put it into node.pem"),
        (1, NOW + DAY * 2, "all nodes with a certificate from this authority are refused"),
        (2, NOW, "nodes will still trust each other"),
    ] {
        let message = found[index].message(now);
        assert!(message.contains(part), "{message}");
    }
}
