//! Reload of certificates, revocations and pins on SIGHUP.

use serde_json::json;
use test_needs::needs;

use super::{Folders, Running, assert_echo, run_json, text};

#[needs(slow_tier)]
#[test]
fn node_reloads_certificate_and_revocations_on_sighup() {
    let folders = Folders::new("reload");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let guest = folders.init("guest", Some("a"));
    let a = Running::start(&folders, "a", a);
    let b = Running::start(&folders, "b", b);
    let (home, away) = (folders.at("a"), folders.at("b"));
    let rotated = run_json(&["identity", "rotate", "--dir", &away, "--realm-dir", &home, "--json"]);
    assert_eq!(rotated["node"], b.node.as_str());
    b.signal("HUP");
    b.wait_for_log("reloaded identity and access rules");
    assert_echo(&folders.ping("guest", &b, "1"), &b, &json!(1));

    // An unreadable file changes nothing.
    let good = std::fs::read(folders.path.join("b/node.pem")).unwrap();
    std::fs::write(folders.path.join("b/node.pem"), "no certificate").unwrap();
    b.signal("HUP");
    b.wait_for_log("failed to reload identity and access rules");
    assert_echo(&folders.ping("guest", &b, "3"), &b, &json!(3));
    std::fs::write(folders.path.join("b/node.pem"), good).unwrap();

    assert_echo(&folders.ping("guest", &a, "4"), &a, &json!(4));
    run_json(&["identity", "revoke", "--dir", &home, "--node", &guest, "--json"]);
    a.signal("HUP");
    a.wait_for_log("reloaded identity and access rules");
    let refused = folders.ping("guest", &a, "5");
    assert_eq!(refused.status.code(), Some(1), "{}", text(&refused.stdout));
    // A revoked certificate stays revoked, whatever happens to the file.
    for bad in ["", "garbage", "-----BEGIN X509 CRL-----\nMIIB"] {
        std::fs::write(folders.path.join("a/revoked.pem"), bad).unwrap();
        a.signal("HUP");
        a.wait_for_log("failed to reload identity and access rules");
    }
    std::fs::remove_file(folders.path.join("a/revoked.pem")).unwrap();
    a.signal("HUP");
    let printed = a.wait_for_log("failed to reload identity and access rules");
    assert!(printed.contains("would be accepted again"), "{printed}");
    assert_eq!(folders.ping("guest", &a, "6").status.code(), Some(1));
    a.stop();
    b.stop();
}

#[test]
fn node_reloads_pins_on_sighup() {
    let folders = Folders::new("pins");
    let a = folders.init("a", None);
    folders.init("friend", Some("a"));
    folders.init("other", Some("a"));
    let a = Running::start(&folders, "a", a);
    assert_echo(&folders.ping("other", &a, "1"), &a, &json!(1));

    let file = folders.path.join("a/macula.toml");
    let good = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, "[tls\n").unwrap();
    a.signal("HUP");
    a.wait_for_log("failed to reload identity and access rules");
    assert_echo(&folders.ping("other", &a, "2"), &a, &json!(2));

    let friend = run_json(&["identity", "show", "--dir", &folders.at("friend"), "--json"]);
    let pins = format!("[tls]\ntrust = \"pin\"\npins = [{}]\n", friend["pin"]);
    std::fs::write(&file, good.replace("[tls]\n", &pins)).unwrap();
    a.signal("HUP");
    a.wait_for_log("reloaded identity and access rules");
    assert_echo(&folders.ping("friend", &a, "3"), &a, &json!(3));
    let refused = folders.ping("other", &a, "4");
    assert_eq!(refused.status.code(), Some(1), "{}", text(&refused.stdout));
    a.stop();
}

#[test]
fn node_runs_with_damaged_certificate_and_becomes_ready_after_its_repair() {
    let folders = Folders::new("damaged");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let a = Running::start(&folders, "a", a);
    let certificate = folders.path.join("b/node.pem");
    let good = std::fs::read(&certificate).unwrap();
    std::fs::write(&certificate, "").unwrap();

    let seeds = format!("mesh.seeds={}", a.address);
    let b = Running::start_with(&folders, "b", b, &[&seeds]);
    let status = || super::harness::run(&folders, "b", &["status"]);
    let damaged = status();
    assert_eq!(damaged.status.code(), Some(1));
    assert!(text(&damaged.stdout).contains("node.pem from a backup"), "{damaged:?}");

    std::fs::write(&certificate, good).unwrap();
    super::harness::until("the node is ready", || status().status.success());
    b.stop();
    a.stop();
}
