//! Nodes that start with damaged files of their identity.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Authority, Keypair, NodeId, Revocation, Validity, crl_to_pem};
use macula_infra::access::RULES_MAX;

use crate::health::{FindingKind, NodeFinding};
use crate::identity::{self, NODE_CERTIFICATE, NODE_KEY, REALM_CERTIFICATES, REVOKED};
use crate::node::Error;
use crate::tests::{TestFolder, assert_contains, until};
use crate::{Config, Node};

const FILES: [&str; 4] = [NODE_KEY, NODE_CERTIFICATE, REALM_CERTIFICATES, REVOKED];

const CLIENT: &str = "consensus.role = 'client'";

struct Realm {
    authority: Authority,
    valid: Validity,
}

struct NodeFolder {
    folder: TestFolder,
    id: NodeId,
    serial: Vec<u8>,
}

impl Realm {
    fn new() -> Self {
        let valid = Validity::from_now(TokioClock.since_epoch(), Duration::from_hours(24 * 365));
        Self { authority: Authority::generate("home", valid).unwrap(), valid }
    }

    /// Creates the folder of a node, with these further settings.
    fn folder(&self, settings: &str) -> NodeFolder {
        let key = Keypair::generate().unwrap();
        let certificate = self.authority.issue(key.node_id(), self.valid, &[]).unwrap();

        let folder = TestFolder::new();
        folder.write(NODE_KEY, &key.to_pem());
        folder.write(NODE_CERTIFICATE, &certificate.to_pem());
        folder.write(REALM_CERTIFICATES, &self.authority.certificate().to_pem());
        folder.write(REVOKED, &self.list(1, &[]));
        let base = "tls.directory = '.'\ntransport.listen = ['127.0.0.1:0']\nadmin.listen = 'none'";
        folder.write("macula.toml", &format!("{base}\n{settings}"));
        NodeFolder { folder, id: key.node_id(), serial: certificate.parse().unwrap().serial }
    }

    fn list(&self, number: u64, revoked: &[&NodeFolder]) -> String {
        let at = self.valid.not_before;
        let revoked: Vec<_> =
            revoked.iter().map(|node| Revocation { serial: node.serial.clone(), at }).collect();
        crl_to_pem(&self.authority.revocation_list(&revoked, number, self.valid).unwrap())
    }
}

impl NodeFolder {
    async fn start(&self) -> Result<Node, Error> {
        Node::builder().folder(&self.folder.0).unwrap().start().await
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.folder.0.join(name)).unwrap()
    }

    /// Overwrites a file in place, and returns its earlier content.
    fn overwrite(&self, name: &str, bytes: impl AsRef<[u8]>) -> String {
        let good = self.read(name);
        std::fs::write(self.folder.0.join(name), bytes).unwrap();
        good
    }
}

/// Returns the content of all regular files below a folder.
fn contents(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(contents(&path));
        } else if path.is_file() {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

async fn finding(node: &Node, kind: FindingKind) -> Option<NodeFinding> {
    node.health().await.findings().iter().find(|finding| finding.kind == kind).cloned()
}

async fn remedy(node: &Node) -> String {
    finding(node, FindingKind::IdentityDamaged).await.unwrap().remedy
}

async fn connects(from: &Node, to: &Node) -> bool {
    from.mesh().add_address(to.id(), to.mesh().listening());
    from.mesh().connect(to.id()).await.is_ok()
}

#[tokio::test]
async fn node_runs_its_actors_with_any_damage_of_any_file() {
    let realm = Realm::new();
    for name in FILES {
        let folder = realm.folder(CLIENT);
        let good = folder.read(name).into_bytes();
        let first_line = String::from_utf8_lossy(&good).lines().next().unwrap().to_owned();
        let last_line = first_line.replace("BEGIN", "END");
        let damages = [
            Vec::new(),
            good[..good.len() / 2].to_vec(),
            vec![0; good.len()],
            vec![0xc3; good.len()],
            format!("{first_line}\nAAAA\n{last_line}\n").into_bytes(),
        ];

        for damage in damages {
            std::fs::write(folder.folder.0.join(name), &damage).unwrap();
            let node = folder.start().await.unwrap_or_else(|error| panic!("{name}: {error}"));
            let found = finding(&node, FindingKind::IdentityDamaged).await.unwrap();
            assert!(found.reason.contains(name) && found.remedy.contains(name), "{found:?}");
            assert!(!node.health().await.is_ready());
            assert_eq!(node.id() == folder.id, name != NODE_KEY);

            node.rpc().serve("echo", async |number: u8| Ok::<_, String>(number)).await.unwrap();
            assert_eq!(node.rpc().request::<u8, u8>("echo", &7).await.unwrap(), 7);
            assert!(folder.folder.0.join("admin.sock").exists());
            node.shutdown().await.unwrap();
        }
    }
}

#[tokio::test]
async fn node_has_no_peer_until_its_file_is_repaired() {
    let realm = Realm::new();
    // This node would accept any peer.
    let seed_folder = realm.folder("tls.enforcement = 'report'");
    let seed = seed_folder.start().await.unwrap();
    let settings =
        format!("tls.enforcement = 'report'\nmesh.seeds = ['{}']", seed.mesh().listening()[0]);

    for name in [NODE_CERTIFICATE, REALM_CERTIFICATES, REVOKED] {
        let folder = realm.folder(&settings);
        let good = folder.overwrite(name, "");
        let node = folder.start().await.unwrap();
        assert_contains(remedy(&node).await, "joins by itself");
        assert!(!connects(&node, &seed).await, "{name}");
        assert!(node.mesh().membership().peers().borrow().is_empty());

        folder.overwrite(name, good);
        until(async || node.health().await.is_ready()).await;
        until(async || seed.mesh().membership().peers().borrow().contains(&folder.id)).await;
        node.kv().put(name, "joined").await.unwrap();
        node.shutdown().await.unwrap();
    }
    seed.shutdown().await.unwrap();
}

#[tokio::test]
async fn damaged_revocation_list_admits_no_revoked_node() {
    let realm = Realm::new();
    let (folder, stolen_folder) = (realm.folder(CLIENT), realm.folder(CLIENT));
    let stolen = stolen_folder.start().await.unwrap();
    let (first, second) = (realm.list(1, &[]), realm.list(2, &[&stolen_folder]));

    for tail in ["\0".repeat(second.len()), "-----BEG".to_owned()] {
        folder.overwrite(REVOKED, format!("{first}{tail}"));
        let node = folder.start().await.unwrap();
        assert!(!connects(&node, &stolen).await, "{tail:?}");

        std::fs::remove_file(folder.folder.0.join(REVOKED)).unwrap();
        assert!(node.reload().is_err());
        assert_contains(remedy(&node).await, REVOKED);

        folder.folder.write(REVOKED, &format!("{first}{second}"));
        node.reload().unwrap();
        assert_eq!(finding(&node, FindingKind::IdentityDamaged).await, None);
        assert!(!connects(&node, &stolen).await);
        node.shutdown().await.unwrap();
    }
    stolen.shutdown().await.unwrap();
}

#[tokio::test]
async fn node_with_damaged_key_leaves_its_data_unchanged() {
    let folder = Realm::new().folder("crdt.durable = ['carts']\nadmin.audit_folder = 'auto'");
    let tea = "tea".to_owned();
    let node = folder.start().await.unwrap();
    node.kv().put("colour", "red").await.unwrap();
    node.crdt().or_set::<String>("carts/ada").insert(&tea).await.unwrap();
    node.shutdown().await.unwrap();
    // The handle keeps the file of the buckets open.
    drop(node);

    let key = folder.overwrite(NODE_KEY, "");
    let without_audit = || {
        // The audit of the last run is written by a thread that outlasts its node.
        let mut files = contents(&folder.folder.0);
        files.retain(|path, _| !path.parent().unwrap().ends_with("audit"));
        files
    };
    let before = without_audit();
    let node = folder.start().await.unwrap();
    assert!(node.consensus().voter.is_none());
    let refused = node.crdt().or_set::<String>("carts/ada").insert(&tea).await.unwrap_err();
    assert_contains(refused, "damaged node.key");
    node.crdt().or_set::<String>("lobby/players").insert(&tea).await.unwrap();
    assert_contains(remedy(&node).await, "then restart the node");
    node.shutdown().await.unwrap();
    assert!(without_audit() == before, "a file was changed");

    folder.overwrite(NODE_KEY, key);
    let node = folder.start().await.unwrap();
    assert!(node.kv().get("colour").await.unwrap().is_some());
    assert!(node.crdt().or_set::<String>("carts/ada").contains(&tea).await.unwrap());
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn node_founds_no_cluster_and_a_voter_keeps_its_own() {
    for settings in ["", "consensus.expected_voters = 1"] {
        let folder = Realm::new().folder(settings);
        let good = folder.overwrite(NODE_CERTIFICATE, "");
        let node = folder.start().await.unwrap();
        assert!(node.consensus().voter.is_none());
        folder.overwrite(NODE_CERTIFICATE, good);
        let refused = node.reload();
        assert!(
            matches!(refused, Err(Error::Identity(identity::Error::RestartRequired))),
            "{refused:?}"
        );
        assert_contains(remedy(&node).await, "then restart the node");
        node.shutdown().await.unwrap();

        let node = folder.start().await.unwrap();
        node.kv().put("colour", "red").await.unwrap();
        node.shutdown().await.unwrap();

        let good = folder.overwrite(NODE_CERTIFICATE, "");
        let node = folder.start().await.unwrap();
        assert!(node.kv().get("colour").await.unwrap().is_some());
        folder.overwrite(NODE_CERTIFICATE, good);
        node.reload().unwrap();
        until(async || node.health().await.is_ready()).await;
        assert_eq!(finding(&node, FindingKind::RestartRequired).await, None);
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn rules_restrict_the_node_itself_only_with_its_certificate() {
    // The node's own rule must not need a free place among the configured ones.
    let rule = "[[access.rules]]\neffect = 'allow'\nactions = ['publish']\nroles = ['sensor']\n";
    let rules = rule.repeat(RULES_MAX);
    let folder = Realm::new().folder(&format!("{CLIENT}\naccess.default = 'deny'\n{rules}"));
    let good = folder.overwrite(NODE_CERTIFICATE, "");
    let node = folder.start().await.unwrap();
    let echo = async |number: u8| Ok::<_, String>(number);
    node.rpc().serve("before", echo).await.unwrap();

    folder.overwrite(NODE_CERTIFICATE, good);
    until(async || finding(&node, FindingKind::IdentityDamaged).await.is_none()).await;
    assert_contains(node.rpc().serve("after", echo).await.unwrap_err(), "no rule allows");
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn node_that_assumed_another_realm_needs_a_restart() {
    let folder = Realm::new().folder(CLIENT);
    let names = [NODE_CERTIFICATE, REALM_CERTIFICATES];
    let good = names.map(|name| folder.overwrite(name, ""));
    let node = folder.start().await.unwrap();

    for (name, good) in names.into_iter().zip(good) {
        folder.overwrite(name, good);
    }
    assert!(node.reload().is_err());
    assert_contains(remedy(&node).await, "then restart the node");
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn start_fails_for_a_missing_file_and_without_a_folder() {
    let folder = Realm::new().folder(CLIENT);
    folder.overwrite(NODE_KEY, "");
    let config = Config::open(&folder.folder.0).unwrap();
    assert_contains(Node::builder().config(config).start().await.unwrap_err(), NODE_KEY);

    std::fs::remove_file(folder.folder.0.join(NODE_CERTIFICATE)).unwrap();
    assert_contains(folder.start().await.unwrap_err(), "node.pem: cannot open it");
}
