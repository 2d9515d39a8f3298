//! Credentials that a node cannot use, their expiry, and revocation lists at their limits.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_core::identity::{Authority, Certificate, IssuerScope, Keypair, Revocation, Validity};
use macula_core::settings::{DAY, HOUR};

use super::expiry::expiring;
use super::{
    Credentials, Enforcement, IncompleteCredentials, JoinToken, KeyAndChain, LIST_LEN_MAX,
    ListRefusal, PeerVerifyError, RealmAuthorities, SignedList, Trust, UnusableList, lists,
    verify_peer,
};
use crate::Side;
use crate::harness::{authority, credentials, node_id};
use crate::tests::TestLog;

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

/// Returns the authority of a node that the realm has made an issuer.
pub(crate) fn issuer(seed: u8) -> Authority {
    let scope = IssuerScope { node: node_id(seed), own_roles: BTreeSet::new(), roles: None };
    let certificate = authority().delegate(&scope, Validity::from_now(NOW, DAY)).unwrap();
    Authority::with_certificate(&certificate.to_pem(), Keypair::from_seed([seed; 32])).unwrap()
}

pub(crate) fn list_of(signer: &Authority, revoked: &[&Certificate], number: u64) -> SignedList {
    let entry = |certificate: &&Certificate| Revocation {
        serial: certificate.parse().unwrap().serial,
        at: NOW,
    };
    let entries: Vec<Revocation> = revoked.iter().map(entry).collect();
    let der = signer.revocation_list(&entries, number, Validity::from_now(NOW, DAY)).unwrap();

    let certificate = signer.certificate();
    let issuer = certificate.issuer_scope().map(|_scope| certificate.der().to_vec().into());
    SignedList { issuer, der: der.into() }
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

#[test]
fn shared_list_is_refused_if_it_is_too_long_or_has_trailing_bytes() {
    let credentials = credentials(&authority(), 1);
    let list = list_of(&authority(), &[], 1);
    let add = |der: Vec<u8>| credentials.add_list(SignedList { issuer: None, der: der.into() });

    let too_long = ListRefusal::Malformed(format!("it has more than {LIST_LEN_MAX} bytes"));
    assert_eq!(add(vec![0; LIST_LEN_MAX + 1]), Err(too_long));
    let trailing = add([&list.der[..], &[0]].concat());
    assert!(matches!(trailing, Err(ListRefusal::Malformed(_))), "{trailing:?}");
    assert_eq!(add(list.der.to_vec()), Ok(()));
}

#[test]
fn realm_with_64_issuers_takes_their_newer_lists_but_no_further_issuer() {
    let credentials = credentials(&authority(), 1);
    for seed in 1..=64 {
        credentials.add_list(list_of(&issuer(seed), &[], 1)).unwrap();
    }

    assert_eq!(credentials.add_list(list_of(&issuer(65), &[], 1)), Err(ListRefusal::Full));
    assert_eq!(credentials.add_list(list_of(&issuer(64), &[], 2)), Ok(()));
    assert_eq!(credentials.add_list(list_of(&authority(), &[], 1)), Ok(()));
}

#[test]
fn credentials_without_a_realm_vouch_for_no_chain() {
    let credentials = credentials(&authority(), 1);
    let chain = credentials.own_chain().unwrap();
    assert_eq!(credentials.verify_at_any_time(&chain), Ok(()));

    let trust = Trust::NodeId { allow: BTreeSet::new(), token: None };
    credentials.set_trust(trust, Enforcement::Enforce).unwrap();

    assert_eq!(credentials.verify_at_any_time(&chain), Err(PeerVerifyError::UnknownIssuer));
}

#[test]
fn peer_of_a_trusted_lower_authority_depends_on_the_list_of_the_upper_one() {
    let (upper, lower) = (authority(), issuer(2));
    let leaf = lower.issue(node_id(3), Validity::from_now(NOW, HOUR), &[]).unwrap();
    let verify = |list: &[u8]| {
        let authorities = vec![upper.certificate().clone(), lower.certificate().clone()];
        let trust =
            Trust::Realm(RealmAuthorities { authorities, revocation_lists: vec![list.to_vec()] });
        verify_peer(&trust, Side::Acceptor, None, &[leaf.der()], NOW).map(|peer| peer.node)
    };

    assert_eq!(verify(&list_of(&upper, &[], 1).der), Ok(node_id(3)));
    assert_eq!(
        verify(&list_of(&upper, &[lower.certificate()], 2).der),
        Err(PeerVerifyError::Revoked)
    );

    // An unreadable list could revoke any certificate.
    let unreadable = verify(b"no list");
    assert!(matches!(unreadable, Err(PeerVerifyError::RevocationList(_))), "{unreadable:?}");
}

#[test]
fn replacement_must_keep_the_highest_number_of_an_issuing_authority() {
    let issuing = issuer(2);
    let with_lists = |numbers: &[u64]| RealmAuthorities {
        authorities: vec![authority().certificate().clone()],
        revocation_lists: numbers
            .iter()
            .map(|number| list_of(&issuing, &[], *number).der.to_vec())
            .collect(),
    };
    let old = with_lists(&[5, 3]);
    let replace = |numbers: &[u64]| {
        let new = RealmAuthorities { authorities: old.authorities.clone(), ..with_lists(numbers) };
        lists::check_replacement(&old, &new)
    };

    let refused = replace(&[4]);
    assert!(
        matches!(&refused, Err(UnusableList::Older { in_use, .. }) if in_use == "5"),
        "{refused:?}"
    );
    assert_eq!(replace(&[5]), Ok(()));
}

fn realm_with_list(der: Vec<u8>) -> RealmAuthorities {
    let authorities = vec![authority().certificate().clone()];
    RealmAuthorities { authorities, revocation_lists: vec![der] }
}

/// Returns a list that the authority of the realm has not signed.
fn list_of_site() -> Vec<u8> {
    let valid = Validity::from_now(NOW, DAY);
    let site = Authority::with_key("site", Keypair::from_seed([98; 32]), valid).unwrap();
    list_of(&site, &[], 1).der.to_vec()
}

/// Changes the last byte of the first occurrence of an element.
fn patched(mut der: Vec<u8>, element: &[u8], last: u8) -> Vec<u8> {
    let start = der.windows(element.len()).position(|bytes| bytes == element).unwrap();
    der[start + element.len() - 1] = last;
    der
}

#[test]
fn credentials_log_list_of_issuing_authority() {
    let log = TestLog::install();
    let trust = Trust::Realm(realm_with_list(list_of_site()));

    Credentials::new(&own(1), trust, Enforcement::Enforce, || NOW).unwrap();

    let text = log.take();
    assert!(text.contains("list that no authority of the realm has signed"), "{text}");
}

#[test]
fn configured_list_of_version_1_is_malformed() {
    // The version is the first integer, and counts from 0.
    let realm = realm_with_list(patched(list_of_site(), &[0x02, 1, 1], 0));

    let why = webpki::Error::UnsupportedCrlVersion.to_string();
    assert_eq!(lists::check(&realm), Err(UnusableList::Malformed { index: 1, why }));
}

#[test]
fn list_without_key_identifier_is_known_by_name_of_its_issuer() {
    let have_keys = |der: Vec<u8>| -> Vec<bool> {
        let issuers = lists::of_issuing_authorities(&realm_with_list(der));
        issuers.into_keys().map(|(_name, key)| key.is_some()).collect()
    };
    // The extension with the identifier is 2.5.29.35, and 2.5.29.127 is an unknown one.
    let extension = [0x06, 3, 0x55, 29, 35];

    assert_eq!(have_keys(list_of_site()), [true]);
    assert_eq!(have_keys(patched(list_of_site(), &extension, 127)), [false]);
}

#[test]
fn unreadable_list_does_not_replace_that_of_an_authority() {
    let old = realm_with_list(list_of(&authority(), &[], 1).der.to_vec());

    let refused = lists::check_replacement(&old, &realm_with_list(b"no list".to_vec()));

    assert!(matches!(refused, Err(UnusableList::Older { found: None, .. })), "{refused:?}");
}
