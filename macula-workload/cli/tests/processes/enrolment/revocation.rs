//! A revocation reaches every node, and lasts.

use std::process::Command;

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

    realm.until_finding("stolen", "certificate_refused");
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
    let gate = realm.run("gate");
    let other = realm.add("other", &[]);
    until("gate is an issuer", || realm.listed(FOUNDER, "gate")["issuer"] == true);

    let founders = realm.folders.path.join("founder/issuer.pem");
    std::fs::remove_file(founders).unwrap();
    let invite = ["identity", "invite", "probe", "--role", "operator"];
    until("the founder is no issuer", || {
        !crate::run(&realm.folders, FOUNDER, &invite).status.success()
    });
    let sensor = realm.add("sensor", &["--role", "device", "--address", &gate.address.to_string()]);
    realm.until_mesh_of(&[FOUNDER, "gate", "other", "sensor"]);

    realm
        .ask(FOUNDER, &["identity", "revoke", "gate", "--authority", &realm.folders.at(AUTHORITY)]);
    realm.until_mesh_of(&[FOUNDER, "other"]);
    realm.until_finding("sensor", "certificate_refused");
    until("the sensor has left its issuer", || !realm.peers("sensor").contains(&realm.id("gate")));
    drop(sensor);
    assert!(realm.is_refused_as_revoked("other", &other, "sensor"));

    // The only seed of the sensor is the stolen issuer.
    realm.delegate(FOUNDER, &[]);
    drop(std::fs::remove_file(realm.folders.path.join("sensor/table.json")));
    let _sensor = realm.add("sensor", &["--role", "device"]);
    realm.until_mesh_of(&[FOUNDER, "other", "sensor"]);
}

#[test]
fn restored_folder_of_the_realms_key_undoes_no_revocation() {
    let (realm, founder) = EnrollingRealm::start(Folders::new("revoke-restored"), &[]);
    realm.join_by_key("first", &[]);
    realm.join_by_key("second", &[]);
    let (authority, backup) = (realm.folders.at(AUTHORITY), realm.folders.at("backup"));
    assert!(Command::new("cp").args(["-a", &authority, &backup]).status().unwrap().success());

    for (name, folder) in [("first", &authority), ("second", &backup)] {
        let revoked = realm.ask(FOUNDER, &["identity", "revoke", name, "--authority", folder]);
        assert_eq!(revoked["node"], realm.id(name));
    }
    assert!(realm.is_refused_as_revoked(FOUNDER, &founder, "first"));
    assert!(realm.is_refused_as_revoked(FOUNDER, &founder, "second"));
}

#[test]
fn issuer_is_not_revoked_while_only_a_narrower_one_has_its_revocations() {
    let (realm, _founder) = EnrollingRealm::start(Folders::new("revoke-sole"), &[]);
    let _gate = realm.add("gate", &[]);
    realm.delegate("gate", &["--role", "device"]);
    until("gate is an issuer", || realm.listed(FOUNDER, "gate")["issuer"] == true);
    drop(realm.add("admin", &["--role", "operator"]));

    let lists = || realm.ask("gate", &["identity", "crl"]).to_string().len();
    let before = lists();
    realm.ask(FOUNDER, &["identity", "revoke", "admin"]);
    // An entry has 39 bytes, so its two copies take more than 100 characters.
    until("the copy of the entry", || lists() > before + 100);

    let revoke =
        ["identity", "revoke", FOUNDER, "--authority", &realm.folders.at(AUTHORITY), "--json"];
    assert_eq!(realm.listed("gate", FOUNDER)["sole_revocations"], 1);
    assert!(!crate::run(&realm.folders, "gate", &revoke).status.success());
}
