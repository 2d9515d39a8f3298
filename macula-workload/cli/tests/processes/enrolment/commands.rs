//! Invitations and enrolment, by the command and from the environment.

use serde_json::json;

use super::{AUTHORITY, EnrollingRealm, FOUNDER, assert_fails};
use crate::{Folders, Running, macula, run, run_json, text, until_done};

#[test]
fn token_enrols_one_node_with_its_name_and_roles() {
    let (realm, _founder) = EnrollingRealm::start(Folders::new("enrol"), &[]);
    let token = realm.invite("site7", &["--role", "device"]);
    let invited = realm.ask(FOUNDER, &["identity", "list", "site7"]);
    assert_eq!(invited["invitations"][0]["uses_left"], 1, "{invited}");

    assert!(realm.try_enrol("app", &token).status.success());
    let node = realm.id("app");
    assert_fails(&realm.try_enrol("thief", &token), "used");
    assert!(!realm.folders.path.join("thief").exists());

    // The node has lost the response.
    std::fs::remove_file(realm.folders.path.join("app/node.pem")).unwrap();
    assert!(realm.try_enrol("app", &token).status.success());
    assert_eq!(realm.id("app"), node);

    let _app = realm.run("app");
    realm.until_mesh_of(&[FOUNDER, "app"]);
    let listed = realm.listed(FOUNDER, "site7");
    assert_eq!((&listed["id"], &listed["roles"]), (&json!(node), &json!(["device"])));
    let table = until_done(&realm.folders, FOUNDER, &["identity", "list"]);
    assert!(table.contains("\nNAME ") && table.contains("valid, member"), "{table}");

    let invite = ["identity", "invite", "friend", "--role", "operator"];
    assert_fails(&run(&realm.folders, "app", &invite), "operator");
    assert_fails(&run(&realm.folders, "app", &["identity", "revoke", FOUNDER]), "nothing changed");

    let put = ["kv", "put", "macula/enrolment/forged", "1"];
    assert_fails(&run(&realm.folders, "app", &put), "reserved");
}

#[test]
fn nodes_of_a_group_enrol_from_their_environment_at_their_first_start() {
    let (realm, _founder) = EnrollingRealm::start(Folders::new("enrol-group"), &[]);
    let token = realm.invite("worker", &["--count", "2"]);
    let command = |folder: &str| {
        let mut command = macula(&["run", &realm.folders.at(folder), "--set", "admin.listen=none"]);
        command.env("MACULA_ENROL_TOKEN", &token);
        command
    };

    let first = Running::run(command("first"), String::new());
    let _second = Running::run(command("second"), String::new());
    assert_fails(&command("third").output().unwrap(), "used");

    // The variable stays set, and its token is used up.
    first.stop();
    let _first = Running::run(command("first"), realm.id("first"));
    realm.until_mesh_of(&[FOUNDER, "first", "second"]);
    let id = realm.id("first");
    assert_eq!(realm.listed(FOUNDER, &id)["name"], format!("worker-{}", id.get(..10).unwrap()));

    realm.invite("worker", &["--count", "2"]);
    let revoked = run(&realm.folders, FOUNDER, &["identity", "revoke", &id]);
    assert!(text(&revoked.stderr).contains("`macula identity revoke worker`"), "{revoked:?}");
}

#[test]
fn withdrawn_and_foreign_tokens_enrol_no_node() {
    let (realm, founder) = EnrollingRealm::start(Folders::new("enrol-refused"), &[]);
    let token = realm.invite("site7", &[]);
    let withdrawn = realm.ask(FOUNDER, &["identity", "revoke", "site7"]);
    assert_eq!(withdrawn["withdrawn_invitations"], 1);
    assert_fails(&realm.try_enrol("app", &token), "nothing changed");

    let (other, _founder) = EnrollingRealm::start(Folders::new("enrol-foreign"), &[]);
    let foreign = other.invite("site7", &["--address", &founder.address.to_string()]);
    assert_fails(&realm.try_enrol("app", &foreign), "realm");
    assert!(!realm.folders.path.join("app/node.pem").exists());
}

#[test]
fn limited_issuer_gives_only_its_roles_while_the_other_one_is_away() {
    let (realm, _founder) = EnrollingRealm::start(Folders::new("enrol-limited"), &[]);
    let _gate = realm.add("gate", &[]);
    realm.delegate("gate", &["--role", "device"]);
    crate::until("gate is an issuer", || realm.listed(FOUNDER, "gate")["issuer"] == true);

    std::fs::remove_file(realm.folders.path.join("founder/issuer.pem")).unwrap();
    let invite = |role| run(&realm.folders, FOUNDER, &["identity", "invite", "x", "--role", role]);
    crate::until("the founder is no issuer", || !invite("operator").status.success());
    assert_fails(&invite("operator"), "operator");

    let _sensor = realm.add("sensor", &["--role", "device"]);
    realm.until_mesh_of(&[FOUNDER, "gate", "sensor"]);
}

#[test]
fn short_certificate_is_no_problem_before_its_renewal_and_a_damaged_one_is_issued_again() {
    let lifetime = "enrolment.certificate_lifetime=1d";
    let (realm, _founder) = EnrollingRealm::start(Folders::new("enrol-again"), &[lifetime]);
    let node = realm.add("node", &[]);
    let shown = text(&run(&realm.folders, "node", &["doctor"]).stdout);
    assert!(shown.contains("certificates") && !shown.contains("expires"), "{shown}");

    let id = node.node.clone();
    node.stop();
    std::fs::write(realm.folders.path.join("node/node.pem"), "").unwrap();
    realm.until_mesh_of(&[FOUNDER]);
    let invited = run(&realm.folders, FOUNDER, &["identity", "invite", "node"]);
    assert!(text(&invited.stderr).contains("only that node can use the token"), "{invited:?}");
    let token = text(&invited.stdout);
    assert_fails(&realm.try_enrol("other", &token), "another node has the name");
    assert!(realm.try_enrol("node", &token).status.success());

    let _node = realm.run("node");
    assert_eq!(realm.id("node"), id);
    realm.until_mesh_of(&[FOUNDER, "node"]);
}

#[test]
fn restore_of_the_store_revives_no_token_and_forgets_no_node() {
    let (realm, _founder) = EnrollingRealm::start(Folders::new("enrol-restore"), &[]);
    let token = realm.invite("early", &[]);
    let backup = realm.folders.at("store.backup");
    until_done(&realm.folders, FOUNDER, &["backup", "save", &backup]);
    realm.ask(FOUNDER, &["identity", "revoke", "early"]);
    assert!(realm.try_enrol("late", &realm.invite("late", &[])).status.success());

    for options in [&[][..], &["--force"]] {
        let restored =
            run(&realm.folders, FOUNDER, &[&["backup", "restore", &backup], options].concat());
        assert!(restored.status.success(), "{}", text(&restored.stderr));
        assert_fails(&realm.try_enrol("early", &token), "nothing changed");
        assert_eq!(realm.listed(FOUNDER, "late")["id"], realm.id("late"));
    }
}

#[test]
fn certificate_is_rotated_without_the_key_of_its_node() {
    let folders = Folders::new("enrol-keyless");
    let (node, authority, copy) = (folders.at("node"), folders.at(AUTHORITY), folders.at("copy"));
    run_json(&["init", &node, "--authority", &authority, "--days", "1", "--json"]);
    let show = || run_json(&["identity", "show", "--dir", &node, "--json"]);
    let before = show();

    std::fs::create_dir(&copy).unwrap();
    std::fs::copy(format!("{node}/node.pem"), format!("{copy}/node.pem")).unwrap();
    let rotate = ["identity", "rotate", "--dir", &copy, "--authority", &authority];
    let rotated = macula(&rotate).output().unwrap();
    assert!(rotated.status.success(), "{}", text(&rotated.stderr));
    std::fs::copy(format!("{copy}/node.pem"), format!("{node}/node.pem")).unwrap();

    let after = show();
    assert_eq!((&after["node"], &after["roles"]), (&before["node"], &before["roles"]));
    assert!(after["not_after"].as_str() > before["not_after"].as_str(), "{after}");
}
