//! Open streams after a change of the access rules.

use std::sync::Arc;

use futures_util::StreamExt as _;
use macula_core::topic::Pattern;
use macula_infra::access::{PermissionRule, RuleEffect, RuleSet};
use macula_workload::test::{self, LocalMesh};
use macula_workload::{ErrorCode, Node};
use serde_json::{Value, json};

use super::{ask, assert_fails, call, follow, follow_call, next_with};
use crate::admin::AdminScope;
use crate::admin::dispatch::AdminCall;
use crate::admin::scope::Grant;
use crate::admin::stream::EventStream;
use crate::tests::context_of;

/// Opens a stream with a token that has the role `guest`.
async fn follow_as_guest(node: &Node, command: &str, fields: Value) -> EventStream {
    let roles = vec!["guest".to_owned()];
    let grant = Grant::Limited { scopes: vec![AdminScope::Data], roles, leases: Arc::default() };
    let node = context_of(node);
    follow_call(AdminCall { grant: &grant, ..call(&node, command) }, fields, false).await
}

/// Replaces the rules by one that denies some names to some roles.
fn deny(node: &Node, roles: &[&str], names: &[&str]) {
    let rule = PermissionRule {
        effect: RuleEffect::Deny,
        roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        names: names.iter().map(|name| Pattern::for_rule(name).unwrap()).collect(),
        ..PermissionRule::default()
    };
    node.mesh().access().replace(RuleSet { rules: vec![rule], ..RuleSet::default() });
}

async fn assert_revoked(mut events: EventStream) {
    assert_fails(next_with(&mut events, "value").await, ErrorCode::Forbidden, "denied by rule 1");
    assert!(events.next().await.is_none(), "the stream goes on after the denial");
}

#[test]
fn stream_of_token_ends_when_the_rules_deny_it() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let node = mesh.node(0);
        let topic = follow_as_guest(&node, "subscribe", json!({ "pattern": "secret.*" })).await;
        let keys = follow_as_guest(&node, "kv_watch", json!({ "prefix": "secret/" })).await;
        let bucket = follow_as_guest(&node, "crdt_watch", json!({ "bucket": "secret" })).await;
        let mut public = follow_as_guest(&node, "kv_watch", json!({ "prefix": "public/" })).await;

        deny(&node, &["guest"], &["secret.plan", "macula.kv.secret/**", "macula.crdt.secret"]);
        ask(&node, "publish", json!({ "topic": "secret.plan", "value": "a" })).await.unwrap();
        node.kv().put("secret/plan", "a").await?;
        node.kv().put("public/plan", "a").await?;

        for events in [topic, keys, bucket] {
            assert_revoked(events).await;
        }
        assert_eq!(next_with(&mut public, "key").await.unwrap()["key"], "public/plan");
        Ok(())
    })
}

#[test]
fn stream_with_all_rights_ends_when_the_rules_deny_it_to_the_node() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let node = mesh.node(0);
        let topic = follow(&node, "subscribe", json!({ "pattern": "secret.*" }), false).await;
        let bucket = follow(&node, "crdt_watch", json!({ "bucket": "secret" }), false).await;

        deny(&node, &[], &["secret.plan", "macula.crdt.secret"]);

        assert_revoked(topic).await;
        assert_revoked(bucket).await;
        Ok(())
    })
}

#[test]
fn replica_gets_no_change_of_a_bucket_that_the_rules_deny_it() -> test::Result {
    LocalMesh::simulated(2).run(async |mesh| {
        let owner = mesh.node(0);
        let reader = mesh.node(1);
        let has = async |key: &str, element: u64| {
            reader.crdt().or_set::<u64>(key).contains(&element).await
        };
        for key in ["secret/players", "lobby/players"] {
            owner.crdt().or_set::<u64>(key).insert(&1).await?;
            mesh.until(async || has(key, 1).await == Ok(true), |has| *has).await?;
        }

        let rule = PermissionRule {
            effect: RuleEffect::Deny,
            nodes: vec![reader.id()],
            names: vec![Pattern::for_rule("macula.crdt.secret").unwrap()],
            ..PermissionRule::default()
        };
        owner.mesh().access().replace(RuleSet { rules: vec![rule], ..RuleSet::default() });
        for key in ["secret/players", "lobby/players"] {
            owner.crdt().or_set::<u64>(key).insert(&2).await?;
        }
        mesh.until(async || has("lobby/players", 2).await == Ok(true), |has| *has).await?;
        assert_eq!(has("secret/players", 2).await, Ok(false));
        Ok(())
    })
}
