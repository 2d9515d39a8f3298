//! Renewal after the end of a certificate, and a renewal that fails.

use test_needs::needs;

use super::{EnrollingRealm, FOUNDER};
use crate::{Folders, Polling, macula, text, until};

const SHORT_LIFETIME: &str = "enrolment.certificate_lifetime=10s";

fn until_expired(realm: &EnrollingRealm, name: &str) {
    let show = ["identity", "show", "--dir", &realm.folders.at(name)];
    let is_expired = || text(&macula(&show).output().unwrap().stdout).contains("EXPIRED");
    Polling::SLOW.interval_ms(500).until_true(
        "the end of the certificate",
        is_expired,
        String::new,
    );
}

#[needs(slow_tier)]
#[test]
fn node_returns_after_the_end_of_its_certificate_unless_it_is_revoked() {
    let (realm, _founder) = EnrollingRealm::start(Folders::new("renew-late"), &[SHORT_LIFETIME]);
    realm.add("late", &[]).stop();
    realm.add("stolen", &[]).stop();
    realm.ask(FOUNDER, &["identity", "revoke", "stolen"]);
    until_expired(&realm, "late");
    until_expired(&realm, "stolen");

    let late = realm.run("late");
    let _stolen = realm.run("stolen");
    late.wait_for_log("renewed the certificate");
    let status = realm.until_finding("stolen", "certificate_renewal_failing");
    assert!(status.contains("revoked"), "{status}");
    realm.until_mesh_of(&[FOUNDER, "late"]);
}

#[needs(slow_tier)]
#[test]
fn failing_renewal_is_a_finding_until_an_issuer_is_back() {
    let (realm, founder) = EnrollingRealm::start(Folders::new("renew-failing"), &[SHORT_LIFETIME]);
    let _node = realm.add("node", &[]);
    realm.until_mesh_of(&[FOUNDER, "node"]);

    founder.stop();
    realm.until_finding("node", "certificate_renewal_failing");
    until_expired(&realm, "node");

    let _founder = realm.run(FOUNDER);
    until("the end of the finding", || {
        !realm.ask("node", &["status"]).to_string().contains("certificate_renewal_failing")
    });
    realm.until_mesh_of(&[FOUNDER, "node"]);
}
