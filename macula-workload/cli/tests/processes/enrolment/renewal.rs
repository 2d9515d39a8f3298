//! Renewal after the end of a certificate, and a renewal that fails.

use std::time::Duration;

use serde_json::json;
use test_needs::needs;

use super::{AUTHORITY, EnrollingRealm, FOUNDER};
use crate::namespaces::{self, in_namespaces};
use crate::{Folders, Polling, macula, run_json, text, until};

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

#[needs(slow_tier, namespaces)]
#[test]
fn reload_keeps_a_renewed_certificate_that_cannot_be_saved() {
    in_namespaces(|| {
        let settings = ["enrolment.certificate_lifetime=20s", "enrolment.grace_period=1s"];
        let (realm, _founder) = EnrollingRealm::start(Folders::new("renew-unsaved"), &settings);
        assert!(realm.try_enrol("node", &realm.invite("node", &[])).status.success());
        // A mount point cannot be replaced.
        let file = realm.folders.at("node/node.pem");
        namespaces::run("mount", &["--bind", &file, &file]);

        let node = realm.run("node");
        realm.until_finding("node", "cannot save the renewed certificate");
        until_expired(&realm, "node");
        std::thread::sleep(Duration::from_secs(2));
        node.signal("HUP");
        node.wait_for_log("reloaded");

        let status = realm.ask("node", &["status"]).to_string();
        namespaces::run("umount", &[&file]);
        assert!(!status.contains("certificate_expired"), "{status}");
    });
}

#[needs(slow_tier)]
#[test]
fn renewal_does_not_overwrite_a_certificate_that_the_operator_has_just_written() {
    let (realm, _founder) = EnrollingRealm::start(Folders::new("renew-rotated"), &[SHORT_LIFETIME]);
    let node = realm.add("node", &[]);
    node.wait_for_log("renewed the certificate");

    // The stopped node finds its renewal due before it looks at its files.
    std::thread::sleep(Duration::from_secs(2));
    node.signal("STOP");
    let (folder, authority) = (realm.folders.at("node"), realm.folders.at(AUTHORITY));
    run_json(&[
        "identity",
        "rotate",
        "--dir",
        &folder,
        "--authority",
        &authority,
        "--role",
        "extra",
        "--json",
    ]);
    std::thread::sleep(Duration::from_secs(5));
    node.signal("CONT");

    until("the new role", || realm.listed("node", "node")["roles"] == json!(["extra"]));
}
