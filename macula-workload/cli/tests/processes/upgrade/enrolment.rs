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
    for round in 4711..4715 {
        realm.until_mesh_of(&[FOUNDER, "old", "enrolled"]);
        until_done(&realm.folders, "old", &["dht", "put", "round", &round.to_string()]);
        let read = until_done(&realm.folders, "enrolled", &["dht", "get", "round"]);
        assert!(read.contains(&round.to_string()), "{read}");
        enrolled.wait_for_log("renewed the certificate");
    }

    let earlier = until_done(&realm.folders, FOUNDER, &["identity", "crl"]);
    let revoked = run(&realm.folders, FOUNDER, &["identity", "revoke", "enrolled"]);
    assert!(text(&revoked.stderr).contains("before 0.5.0"), "{revoked:?}");
    let lists = until_done(&realm.folders, FOUNDER, &["identity", "crl"]);
    std::fs::write(realm.folders.path.join("old/revoked.pem"), format!("{earlier}\n{lists}\n"))
        .unwrap();
    drop(enrolled);
    crate::until("the refusal", || realm.is_refused_as_revoked("old", &old, "enrolled"));
}
