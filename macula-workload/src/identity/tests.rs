//! Credentials without a realm, and folders without an identity.

use super::*;
use crate::Node;
use crate::health::FindingKind;
use crate::tests::{TestFolder, assert_contains, config_of, in_own_process, log_line};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

#[test]
fn join_token_is_trimmed_and_read_again_at_a_reload() {
    let folder = TestFolder::new();
    let file = folder.write("token", &format!("{TOKEN}\n"));
    let tls =
        Tls { trust: TrustMode::NodeId, join_token_file: Some(file.clone()), ..Tls::default() };
    assert!(tls.token().unwrap().unwrap().matches(TOKEN));
    let credentials = tls.credentials().unwrap();
    assert_ne!(credentials.node(), tls.credentials().unwrap().node());
    let changes = credentials.changes();
    folder.write("token", "short");
    assert!(matches!(tls.reload(&credentials), Err(Error::JoinToken { path, .. }) if path == file));
    assert!(!changes.has_changed().unwrap());
    folder.write("token", &TOKEN.to_uppercase());
    tls.reload(&credentials).unwrap();
    assert!(changes.has_changed().unwrap());
}

#[test]
fn missing_identity_folder_has_no_realm_and_no_lock() {
    in_own_process(&[], async || {
        let folder = TestFolder::new();
        let tls = Tls { directory: Some(folder.0.join("missing")), ..Tls::default() };
        assert_eq!(tls.realm_name().unwrap(), None);
        assert!(tls.lock().unwrap().unwrap().files.is_empty());
        assert_contains(log_line("cannot lock the node's identity").await, "missing");
    });
}

#[test]
fn dropped_lock_is_free_while_child_process_shares_its_files() {
    let folder = TestFolder::new();
    let tls = Tls { directory: Some(folder.0.clone()), ..Tls::default() };
    let lock = tls.lock().unwrap().unwrap();
    let _inherited: Vec<_> = lock.files.iter().map(|file| file.try_clone().unwrap()).collect();
    assert!(matches!(tls.lock(), Err(Error::InUse { .. })));
    drop(lock);
    assert!(!tls.lock().unwrap().unwrap().files.is_empty());
}

#[tokio::test]
async fn certificate_of_another_realm_is_a_finding() {
    let (issuer, realm) = (EphemeralRealm::new().unwrap(), EphemeralRealm::new().unwrap());
    let key = Keypair::generate().unwrap();
    let chain = vec![issuer.authority.issue(key.node_id(), issuer.valid, &[]).unwrap()];
    let authorities = vec![realm.authority.certificate().clone()];
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    let foreign = credentials(&KeyAndChain { key, chain }, trust, Enforcement::Enforce).unwrap();
    let builder = Node::builder().config(config_of("consensus.role = 'client'"));
    let node = builder.credentials(foreign).start().await.unwrap();
    let health = node.health().await;
    let refused = health.findings().iter().find(|of| of.kind == FindingKind::CertificateRefused);
    assert_contains(&refused.unwrap().reason, "the realm's nodes refuse this node: ");
    node.shutdown().await.unwrap();
}
