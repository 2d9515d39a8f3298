//! Renewal at an issuer.

use std::sync::atomic::Ordering;

use macula_core::identity::{Authority, Certificate, NodeSubject, Validity, certificate_request};
use macula_core::settings::{DAY, HOUR};
use macula_infra_transport::Side;
use macula_infra_transport::harness::NOW;
use macula_infra_transport::tls::{PeerVerifyError, RealmAuthorities, Trust, verify_peer};

use super::{TestRealm, enrolled, id, key, renew, send, share_lists, subject, texts, wire};
use crate::Error;
use crate::issuer::subject_of;
use crate::wire::{IssuerRequest, to_wire};

#[tokio::test]
async fn renewal_keeps_name_and_roles_and_needs_no_store() {
    let realm = TestRealm::new();
    let [one, two] = [1, 2].map(|seed| realm.issuer(seed, None));
    let chain = enrolled(&one, 7, &["device"]).await;
    realm.advance(DAY * 45);
    realm.store.is_down.store(true, Ordering::Relaxed);

    let renewed = renew(&two, 7, &chain).await.unwrap();
    assert_eq!(subject(&renewed), subject(&chain));
    assert_eq!(subject_of(&renewed).unwrap().1.not_after, NOW + DAY * (45 + 90));
    let renew_at = Certificate::from_der(renewed[0].as_ref()).unwrap().renewal_time().unwrap();
    assert!((NOW + DAY * 85..=NOW + DAY * 90).contains(&renew_at), "{renew_at:?}");

    // A node whose clock is a month behind accepts the new certificate.
    let authorities = vec![realm.authority.certificate().clone()];
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    assert!(verify_peer(&trust, Side::Acceptor, None, &renewed, NOW + DAY * 15).is_ok());
}

#[tokio::test]
async fn renewal_gives_no_other_role_or_name_and_not_to_another_key() {
    let issuer = TestRealm::new().issuer(1, None);
    let chain = enrolled(&issuer, 7, &["device"]).await;
    for (seed, name, roles) in [
        (7, "site7", &["device", "operator"][..]),
        (7, "site8", &["device"]),
        (8, "site7", &["device"]),
    ] {
        let request = certificate_request(&key(seed), Some(name), &texts(roles)).unwrap().into();
        let refused = send(&issuer, &IssuerRequest::Renew { request, chain: chain.clone() }).await;
        assert_eq!(refused, Err(Error::OtherSubject), "{seed} {name} {roles:?}");
    }
}

#[tokio::test]
async fn certificate_of_another_realm_is_not_renewed() {
    let forged = wire(&TestRealm::with_key(201).certify(7, &["operator"]));
    let refused = renew(&TestRealm::new().issuer(1, None), 7, &forged).await;
    assert!(matches!(refused, Err(Error::Untrusted(_))), "{refused:?}");
}

#[tokio::test]
async fn revoked_node_is_not_renewed_even_after_its_end() {
    let realm = TestRealm::new();
    let [one, two] = [1, 2].map(|seed| realm.issuer(seed, None));
    let chain = enrolled(&one, 7, &[]).await;
    one.revoke(id(7)).await.unwrap();
    share_lists(&one, &two);

    for wait in [HOUR, DAY * 100] {
        realm.advance(wait);
        assert_eq!(renew(&one, 7, &chain).await, Err(Error::Revoked));
        assert_eq!(renew(&two, 7, &chain).await, Err(Error::Revoked));
    }
}

#[tokio::test]
async fn expired_certificate_is_renewed_only_within_the_grace_period() {
    let realm = TestRealm::new();
    let issuer = realm.issuer(1, None);
    let chain = enrolled(&issuer, 7, &[]).await;

    realm.advance(DAY * 180);
    assert!(renew(&issuer, 7, &chain).await.is_ok());
    realm.advance(HOUR);
    let refused = renew(&issuer, 7, &chain).await;
    assert!(matches!(refused, Err(Error::GracePeriodOver { .. })), "{refused:?}");
}

#[tokio::test]
async fn limited_issuer_renews_itself_at_any_time_and_no_other_operator() {
    let realm = TestRealm::new();
    let issuer = realm.issuer(1, Some(&["device"]));
    let refused = renew(&issuer, 2, &wire(&realm.certify(2, &["operator"]))).await;
    assert_eq!(refused, Err(Error::OutsideScope("operator".to_owned())));

    realm.advance(DAY * 1_000);
    let own = renew(&issuer, 1, &wire(&realm.certify(1, &["operator"]))).await.unwrap();
    let peer = realm.member(3, &[]).0.credentials().judge(Side::Acceptor, Some(id(1)), &own);
    assert_eq!(peer.unwrap().roles, ["operator"]);
}

#[test]
fn members_refuse_a_role_outside_of_the_issuers_scope() {
    let realm = TestRealm::new();
    let certificate = realm.delegate(1, Some(&["device"]));
    let thief = Authority::with_certificate(&certificate.to_pem(), key(1)).unwrap();
    let member = realm.member(2, &[]);

    let judge = |role: &str| {
        let subject = NodeSubject { node: id(7), name: None, roles: texts(&[role]) };
        let leaf = thief.issue_for(&subject, Validity::from_now(NOW, HOUR)).unwrap();
        member.0.credentials().judge(
            Side::Acceptor,
            None,
            &to_wire(&[leaf.der(), certificate.der()]),
        )
    };
    assert!(judge("device").is_ok());
    assert!(matches!(judge("operator"), Err(PeerVerifyError::Constraint(_))));
}

#[tokio::test]
async fn issuer_near_its_own_end_leaves_the_renewal_to_another() {
    let realm = TestRealm::new();
    let issuer = realm.issuer(1, None);
    realm.advance(DAY * 1_800);
    let chain = enrolled(&issuer, 7, &[]).await;
    assert_eq!(subject_of(&chain).unwrap().1.not_after, NOW + DAY * 1_825);

    let refused = renew(&issuer, 7, &chain).await;
    assert!(matches!(refused, Err(Error::IssuerEnds { .. })), "{refused:?}");
}

#[tokio::test]
async fn nodes_of_all_issuers_have_the_authority_by_which_relays_separate_realms() {
    let realm = TestRealm::new();
    let [one, two] = [1, 2].map(|seed| realm.issuer(seed, None));
    let authority_of =
        |chain: &Vec<_>| one.0.credentials().judge(Side::Acceptor, None, chain).unwrap().realm;

    let chains =
        [wire(&realm.certify(7, &[])), enrolled(&one, 8, &[]).await, enrolled(&two, 9, &[]).await];
    assert_eq!(chains.each_ref().map(authority_of), ["CN=home"; 3]);
}
