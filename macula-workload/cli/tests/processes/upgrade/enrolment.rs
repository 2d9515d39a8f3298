//! A node of the previous release beside enrolled nodes.

use std::process::Command;

use test_needs::needs;

use crate::enrolment::{EnrollingRealm, FOUNDER};
use crate::{Folders, Running, run, text, until_done};

#[needs(MACULA_OLD)]
#[test]
fn old_node_stays_a_member_through_renewals_and_takes_their_revocations_from_a_file() {
    let old = std::env::var("MACULA_OLD").expect("MACULA_OLD is not set");
    let lifetime = "enrolment.certificate_lifetime=20s";
    let (realm, _founder) = EnrollingRealm::start(Folders::new("upgrade-enrol"), &[lifetime]);
    realm.join_by_key("old", &[]);
    let mut command = Command::new(old);
    command.args(["run", &realm.folders.at("old"), "--set", "admin.listen=none"]);
    let old = Running::run(command, realm.id("old"));

    let enrolled = realm.add("enrolled", &["--role", "operator"]);
    for _ in 0..4 {
        realm.until_mesh_of(&[FOUNDER, "old", "enrolled"]);
        let tree = run(&realm.folders, "enrolled", &["tree", "--node", &old.node]);
        assert!(tree.status.success(), "{}", text(&tree.stderr));
        enrolled.wait_for_log("renewed the certificate");
    }

    let revoked = run(&realm.folders, FOUNDER, &["identity", "revoke", "enrolled"]);
    assert!(text(&revoked.stderr).contains("before 0.5.0"), "{revoked:?}");
    let lists = until_done(&realm.folders, FOUNDER, &["identity", "crl"]);
    std::fs::write(realm.folders.path.join("old/revoked.pem"), lists).unwrap();
    drop(enrolled);
    crate::until("the refusal", || {
        text(&realm.folders.ping("enrolled", &old, "1").stderr).contains("revoked")
    });
}
