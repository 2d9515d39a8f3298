//! Revocation lists are looked at before they are put to use, and what is in use stays if they are
//! not good.

use std::time::Duration;

use macula_core::identity::{Certificate, Revocation, Validity};
use macula_infra::transport::Side;
use macula_infra::transport::tls::{
    Credentials, Enforcement, IncompleteCredentials, RealmAuthorities, Trust, UnusableList,
    verify_peer,
};
use rcgen::{BasicConstraints, Issuer, KeyPair};

use crate::tls::nodes::{key_and_chain, realm};
use crate::tls::pki::{self, BAD, NOW, SERIAL};

#[test]
fn credentials_refuse_unusable_revocation_list() {
    let by = pki::home();
    let alike = pki::issuer(&pki::named_authority("home", 98), 98);
    let good = pki::revocation(&by, 2, &[SERIAL]);
    let mut broken = good.clone();
    *broken.last_mut().unwrap() ^= 1;
    let longer = [&good[..], b"x"].concat();
    let cases = [
        ("a wrong signature", broken, true),
        ("of a namesake", pki::revocation(&alike, 1, &[SERIAL]), true),
        ("no list", b"hello".to_vec(), false),
        ("a byte follows", longer, false),
        ("cut off", good[..good.len() - 1].to_vec(), false),
    ];
    let authority = pki::authority();
    let own = key_and_chain(1, &authority, NOW, 60);
    let trust = |lists| realm(&[&authority], lists);
    let credentials =
        Credentials::new(&own, trust(vec![good.clone()]), Enforcement::Enforce, || NOW).unwrap();
    for (name, list, readable) in cases {
        match credentials.replace(&own, trust(vec![list]), Enforcement::Enforce) {
            Err(IncompleteCredentials::List(UnusableList::Foreign { .. })) if readable => {}
            Err(IncompleteCredentials::List(UnusableList::Malformed { .. })) if !readable => {}
            other => panic!("{name}: {other:?}"),
        }
    }
}

#[test]
fn credentials_refuse_removal_of_revocations() {
    let authority = pki::authority();
    let own = key_and_chain(1, &authority, NOW, 60);
    let valid = Validity::from_now(NOW, Duration::from_secs(60));
    let list = |number| {
        let revoked = [Revocation { serial: vec![7], at: NOW }];
        authority.revocation_list(&revoked, number, valid).unwrap()
    };
    let trust = |lists| realm(&[&authority], lists);
    let credentials =
        Credentials::new(&own, trust(Vec::new()), Enforcement::Enforce, || NOW).unwrap();
    let replace = |trust: Trust| credentials.replace(&own, trust, Enforcement::Enforce);
    assert_eq!(replace(trust(vec![list(2)])), Ok(()));
    for older in [vec![list(1)], Vec::new()] {
        let refused = replace(trust(older)).unwrap_err().to_string();
        assert!(refused.contains("would be accepted again"), "{refused}");
    }
    assert_eq!(replace(trust(vec![list(2)])), Ok(()));
    assert_eq!(replace(trust(vec![list(1), list(3)])), Ok(()));
    // Revocation lists of an authority that is no longer trusted are not needed.
    let next = pki::named_authority("next", 98);
    assert_eq!(replace(realm(&[&next], Vec::new())), Ok(()));
    assert_eq!(
        credentials.check_own_certificate().map(|fault| fault.kind()),
        Some("unknown_issuer")
    );
}

/// An authority that may have others below it, one that it has issued, and the chain of a node that the
/// second one has.
struct Tiers {
    root: Issuer<'static, KeyPair>,
    root_der: Vec<u8>,
    issuing: Issuer<'static, KeyPair>,
    chain: Vec<Vec<u8>>,
}

/// The serial number of the issuing authority.
const ISSUING: u64 = 0x55;

fn tiers() -> Tiers {
    let root = pki::ca("root", BasicConstraints::Unconstrained);
    let root_der = root.self_signed(&pki::pair(99)).unwrap().der().to_vec();
    let root = Issuer::new(root, pki::pair(99));
    let mut issuing = pki::ca("issuing", BasicConstraints::Constrained(0));
    issuing.serial_number = Some(ISSUING.into());
    let issuing_der = pki::signed(&issuing, &pki::pair(98), &root);
    let issuing = Issuer::new(issuing, pki::pair(98));
    let leaf = pki::signed(&pki::leaf(pki::node(BAD)), &pki::pair(BAD), &issuing);
    Tiers { root, root_der, issuing, chain: vec![leaf, issuing_der] }
}

fn trusts(authorities: &[&Vec<u8>], revocation_lists: Vec<Vec<u8>>) -> Trust {
    let authorities = authorities.iter().map(|der| Certificate::from_der((*der).clone()).unwrap());
    Trust::Realm(RealmAuthorities { authorities: authorities.collect(), revocation_lists })
}

fn verdict(trust: &Trust, chain: &[Vec<u8>]) -> Result<(), &'static str> {
    verify_peer(trust, Side::Acceptor, None, chain, NOW).map(drop).map_err(|refusal| refusal.kind())
}

#[test]
fn revocation_applies_to_whole_chain() {
    let Tiers { root, root_der, issuing, chain } = tiers();
    let realm = |lists| trusts(&[&root_der], lists);
    assert_eq!(verdict(&realm(Vec::new()), &chain), Ok(()));
    let other = pki::revocation(&root, 1, &[SERIAL]);
    assert_eq!(verdict(&realm(vec![other]), &chain), Ok(()), "a serial number of another issuer");
    let of_issuing = pki::revocation(&root, 1, &[ISSUING]);
    assert_eq!(verdict(&realm(vec![of_issuing.clone()]), &chain), Err("revoked"));
    let of_node = pki::revocation(&issuing, 1, &[SERIAL]);
    assert_eq!(verdict(&realm(vec![of_node.clone()]), &chain), Err("revoked"));
    let mut damaged = of_node;
    *damaged.last_mut().unwrap() ^= 1;
    assert_eq!(verdict(&realm(vec![damaged]), &chain), Err("revocation_list"));
    // Another key of the same name has revoked something else.
    let renewed = pki::issuer(&pki::named_authority("issuing", 97), 97);
    let of_renewed = pki::revocation(&renewed, 1, &[SERIAL]);
    assert_eq!(verdict(&realm(vec![of_renewed]), &chain), Ok(()));
    // People put a whole bundle into realm.pem.
    let bundle = |lists| trusts(&[&root_der, &chain[1]], lists);
    assert_eq!(verdict(&bundle(Vec::new()), &chain[..1]), Ok(()));
    assert_eq!(verdict(&bundle(vec![of_issuing.clone()]), &chain[..1]), Err("revoked"));
    assert_eq!(verdict(&bundle(vec![of_issuing]), &chain), Err("revoked"));
}

#[test]
fn credentials_keep_list_of_issuing_authority() {
    let Tiers { root_der, issuing, .. } = tiers();
    let own = key_and_chain(1, &pki::authority(), NOW, 60);
    let trust = |lists| trusts(&[&root_der], lists);
    let list = |number| pki::revocation(&issuing, number, &[SERIAL]);
    let credentials =
        Credentials::new(&own, trust(vec![list(2)]), Enforcement::Enforce, || NOW).unwrap();
    let replace = |lists| credentials.replace(&own, trust(lists), Enforcement::Enforce);
    for older in [vec![list(1)], Vec::new()] {
        assert!(matches!(
            replace(older),
            Err(IncompleteCredentials::List(UnusableList::Older { .. }))
        ));
    }
    assert_eq!(replace(vec![list(3)]), Ok(()));
}

#[test]
fn chain_is_valid_after_authority_certificate_expires() {
    let (authority, later) = (pki::authority(), NOW + Duration::from_secs(900_000));
    let node =
        authority.issue(pki::node(1), Validity::from_now(later, Duration::from_secs(60)), &[]);
    let chain = [node.unwrap().der().to_vec()];
    assert!(authority.certificate().parse().unwrap().validity.not_after < later);
    verify_peer(&pki::trust(), Side::Acceptor, None, &chain, later).unwrap();
}
