//! A revocation reaches every node, and lasts.

use macula_core::clock::{Clock as _, TokioClock};
use macula_tests::seeds::print_uncaptured;

use super::{AUTHORITY, EnrollingRealm, FOUNDER};
use crate::{Folders, Running, macula, until};

#[test]
fn revoked_node_leaves_every_list_even_that_of_a_node_that_was_off() {
    let (realm, _founder) = EnrollingRealm::start(Folders::new("revoke"), &[]);
    let _admin = realm.add("admin", &["--role", "operator"]);
    let away = realm.add("away", &[]);
    let stolen = realm.add("stolen", &[]);
    realm.until_mesh_of(&[FOUNDER, "admin", "away", "stolen"]);
    drop(away);

    let revoked_at = TokioClock.now();
    realm.ask("admin", &["identity", "revoke", "stolen"]);
    for name in [FOUNDER, "admin"] {
        until("the removal", || !realm.peers(name).contains(&stolen.node));
    }
    let removal = TokioClock.now() - revoked_at;

    let returned_at = TokioClock.now();
    let away = realm.run("away");
    realm.until_mesh_of(&[FOUNDER, "admin", "away"]);
    let after_return = TokioClock.now() - returned_at;
    print_uncaptured(&format!(
        "revoked node out after {removal:?}, and {after_return:?} after a return"
    ));

    drop(stolen);
    assert!(realm.is_refused_as_revoked("away", &away, "stolen"));
    assert_eq!(realm.listed("admin", "stolen")["state"], "revoked");
}

#[test]
fn revocation_lasts_through_a_restart_with_a_damaged_certificate_and_no_peer() {
    let (realm, founder) = EnrollingRealm::start(Folders::new("revoke-lasts"), &[]);
    let node = realm.add("node", &[]);
    drop(realm.add("stolen", &[]));
    assert!(realm.folders.ping("stolen", &node, "1").status.success());

    // The revoked node is off.
    let lists = realm.folders.path.join("node/revocations");
    until("the first list in the file", || lists.exists());
    let before = std::fs::read(&lists).unwrap();
    realm.ask(FOUNDER, &["identity", "revoke", "stolen"]);
    until("the new list in the file", || std::fs::read(&lists).unwrap() != before);
    drop((founder, node));

    let node = realm.run("node");
    assert!(realm.is_refused_as_revoked("node", &node, "stolen"));
    let id = node.node.clone();
    drop(node);

    let certificate = realm.folders.path.join("node/node.pem");
    let intact = std::fs::read(&certificate).unwrap();
    std::fs::write(&certificate, "").unwrap();
    let node = Running::run(macula(&["run", &realm.folders.at("node")]), id);
    std::fs::write(&certificate, intact).unwrap();
    until("the repair", || {
        !realm.ask("node", &["status"]).to_string().contains("identity_damaged")
    });
    assert!(realm.is_refused_as_revoked("node", &node, "stolen"));
}

#[test]
fn list_of_the_realms_key_spreads_and_locks_out_an_issuer_with_its_nodes() {
    let (realm, _founder) = EnrollingRealm::start(Folders::new("revoke-issuer"), &[]);
    realm.join_by_key("gate", &[]);
    realm.delegate("gate", &["--role", "device"]);
    let _gate = realm.run("gate");
    let other = realm.add("other", &[]);
    until("gate is an issuer", || realm.listed(FOUNDER, "gate")["issuer"] == true);

    let founders = realm.folders.path.join("founder/issuer.pem");
    std::fs::remove_file(founders).unwrap();
    let invite = ["identity", "invite", "probe", "--role", "operator"];
    until("the founder is no issuer", || {
        !crate::run(&realm.folders, FOUNDER, &invite).status.success()
    });
    let sensor = realm.add("sensor", &["--role", "device"]);
    realm.until_mesh_of(&[FOUNDER, "gate", "other", "sensor"]);

    realm
        .ask(FOUNDER, &["identity", "revoke", "gate", "--authority", &realm.folders.at(AUTHORITY)]);
    realm.until_mesh_of(&[FOUNDER, "other"]);
    drop(sensor);
    assert!(realm.is_refused_as_revoked("other", &other, "sensor"));
}
