//! Findings of running nodes, and their effect on readiness.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::file::write_key;
use macula_core::identity::{Authority, Keypair, Validity};
use macula_core::settings::DAY;
use serde_json::Value;
use test_needs::needs;

use super::consensus::start;
use super::endpoint::Endpoint;
use super::namespaces::{in_namespaces, run as run_tool};
use super::service::Systemd;
use super::{Folders, Polling, Running, macula, run, text, until_done};

/// Waits until `/readyz` lists a finding of a kind, and returns its status code.
pub(super) fn until_found(endpoint: &Endpoint, kind: &str, mut meanwhile: impl FnMut()) -> u16 {
    Polling::DEFAULT.interval_ms(100).until(&format!("the finding {kind}"), || {
        let response = endpoint.get("/readyz");
        if response.body.contains(&format!("\"kind\":\"{kind}\"")) {
            return Ok(response.status);
        }
        meanwhile();
        Err(response.body)
    })
}

/// Returns the value of the series whose name and labels begin with `series`.
fn metric(endpoint: &Endpoint, series: &str) -> f64 {
    let all = endpoint.get("/metrics").body;
    let line = all.lines().find(|line| line.starts_with(series));
    line.unwrap_or_else(|| panic!("no {series}: {all}"))
        .rsplit(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

/// Files of an identity as Kubernetes mounts a Secret: links into a folder that is replaced as a whole.
struct Secret<'a> {
    folders: &'a Folders,
    authority: Authority,
    key: Keypair,
    version: usize,
}

impl<'a> Secret<'a> {
    /// Makes the folder `secret`, and a configuration whose data folder is `a`.
    fn new(folders: &'a Folders) -> Self {
        let valid = Validity::from_now(TokioClock.since_epoch() - DAY * 10, DAY * 999);
        let authority = Authority::generate("test", valid).unwrap();
        for folder in ["secret", "a"] {
            std::fs::create_dir(folders.at(folder)).unwrap();
        }
        for name in ["node.key", "node.pem", "realm.pem"] {
            symlink(format!("..data/{name}"), folders.at(&format!("secret/{name}"))).unwrap();
        }
        let configuration = "node.data_folder = \".\"\ntls.directory = \"../secret\"\n";
        std::fs::write(folders.configuration("a"), configuration).unwrap();
        Self { folders, authority, key: Keypair::generate().unwrap(), version: 0 }
    }

    /// Replaces the certificate with one that was issued five days ago, and returns the end of its validity.
    fn issue(&mut self, days: u32) -> f64 {
        let valid = Validity::from_now(TokioClock.since_epoch() - DAY * 5, DAY * days);
        self.replace(&self.authority.issue(self.key.node_id(), valid, &[]).unwrap().to_pem());
        Duration::from_secs(valid.not_after.as_secs()).as_secs_f64()
    }

    fn replace(&mut self, certificate: &str) {
        self.version += 1;
        let secret = self.folders.path.join("secret");
        let folder = secret.join(format!("..{}", self.version));
        std::fs::create_dir(&folder).unwrap();
        write_key(&folder.join("node.key"), &self.key).unwrap();
        std::fs::write(folder.join("node.pem"), certificate).unwrap();
        std::fs::write(folder.join("realm.pem"), self.authority.certificate().to_pem()).unwrap();
        symlink(folder, secret.join("..new")).unwrap();
        std::fs::rename(secret.join("..new"), secret.join("..data")).unwrap();
    }
}

#[test]
fn node_with_expired_certificate_is_not_ready_until_its_secret_is_renewed() {
    let (folders, systemd) = (Folders::new("health-secret"), Systemd::new("secret"));
    let mut secret = Secret::new(&folders);
    let end = secret.issue(1);
    let left_over = ["a/counters.json.1.0.new", "a/admin.sock.1.new"].map(|name| folders.at(name));
    left_over.iter().for_each(|path| std::fs::write(path, "").unwrap());
    let mut command = macula(&["run", &folders.at("a"), "--set", "admin.listen=127.0.0.1:0"]);
    systemd.manage(&mut command);
    let node = Running::run(command, String::new());
    assert!(!left_over.iter().any(|path| std::fs::exists(path).unwrap()));

    let endpoint = Endpoint::of(&folders, "a");
    let expiry = "macula_certificate_expiry_timestamp_seconds{certificate=\"node\"}";
    let expired = "macula_node_finding{kind=\"certificate_expired\"";
    let metrics = || [expiry, expired, "macula_node_ready"].map(|name| metric(&endpoint, name));
    assert_eq!(until_found(&endpoint, "certificate_expired", || ()), 503);
    assert_eq!(metrics(), [end, 1.0, 0.0]);
    let status = run(&folders, "a", &["status"]);
    assert_eq!(status.status.code(), Some(1));
    assert!(text(&status.stdout).contains("macula identity rotate"), "{status:?}");
    let notifications = systemd.until("STATUS=not ready: the certificate of this node expired");
    assert!(
        notifications.contains("EXTEND_TIMEOUT_USEC") && !notifications.contains("READY=1"),
        "{notifications}"
    );

    // No signal is sent.
    let end = secret.issue(10);
    systemd.until("READY=1");
    assert_eq!(until_found(&endpoint, "certificate_expiring", || ()), 200);
    assert_eq!(metrics(), [end, 0.0, 1.0]);

    secret.replace("no certificate");
    assert_eq!(until_found(&endpoint, "reload_failed", || ()), 200);
    assert_eq!(metrics(), [end, 0.0, 1.0]);
    node.stop();
}

#[needs(curl)]
#[test]
fn admin_endpoint_takes_renewed_certificate_on_sighup_and_by_itself() {
    let folders = Folders::new("health-admin");
    let mut secret = Secret::new(&folders);
    secret.issue(100);
    let files = [("certificate", "node.pem"), ("key", "node.key")]
        .map(|(key, name)| format!("admin.{key}={}", folders.at(&format!("secret/{name}"))));
    let sets = [&files[0], &files[1], "admin.listen=127.0.0.1:0"];
    let node = Running::start_with(&folders, "a", String::new(), &sets);
    node.wait_for_log("admin endpoint is listening");
    let url = format!("{}/healthz", Endpoint::of(&folders, "a").address);
    let presented = || {
        let shown = Command::new("curl").args(["--insecure", "--verbose", &url]).output().unwrap();
        let shown = text(&shown.stderr);
        shown.lines().find(|line| line.contains("expire date")).unwrap().to_owned()
    };
    let first = presented();
    secret.issue(200);
    node.signal("HUP");
    node.wait_for_log("reloaded identity and access rules");
    let second = presented();
    assert_ne!(first, second);
    secret.issue(300);
    node.wait_for_log("loaded the files of the admin endpoint's certificate");
    assert_ne!(second, presented());
    node.stop();
}

#[needs(namespaces)]
#[test]
fn node_is_not_ready_while_its_disk_is_full() {
    in_namespaces(|| {
        let folders = Folders::new("health-disk");
        let volume = folders.at("a");
        std::fs::create_dir(&volume).unwrap();
        run_tool("mount", &["-t", "tmpfs", "-o", "size=32m,mode=0700", "tmpfs", &volume]);
        let a = folders.init("a", None);
        let node = Running::start(&folders, "a", a);
        let endpoint = Endpoint::of(&folders, "a");
        endpoint.until_ready();
        assert_eq!(until_found(&endpoint, "disk_low", || ()), 200);
        std::fs::write(folders.at("a/filler"), vec![1; 32 << 20]).unwrap_err();
        assert_eq!(until_found(&endpoint, "disk_full", || ()), 503);
        std::fs::remove_file(folders.at("a/filler")).unwrap();
        endpoint.until_ready();
        node.stop();
        run_tool("umount", &[&volume]);
    });
}

#[needs(slow_tier)]
#[test]
fn store_without_quorum_takes_voters_out_of_service_but_not_clients() {
    let folders = Folders::new("health-quorum");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let [a, b, c] = start(&folders, &ids);
    drop(c);
    until_done(&folders, "a", &["raft", "add-voter", &ids[1]]);
    let id = folders.init("client", Some("a"));
    let client =
        Running::start_with(&folders, "client", id, &[&format!("mesh.seeds={}", a.address)]);
    until_done(&folders, "client", &["kv", "put", "a", "1"]);
    let endpoints = ["a", "client"].map(|name| Endpoint::of(&folders, name));
    drop(b);
    assert_eq!(until_found(&endpoints[0], "voter_without_leader", || ()), 503);
    assert_eq!(until_found(&endpoints[1], "store_without_quorum", || ()), 200);
    let status = run(&folders, "client", &["status", "--json"]);
    assert_eq!(status.status.code(), Some(0));
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    assert!(status["warnings"].to_string().contains("store_without_quorum"), "{status}");
    client.stop();
}
