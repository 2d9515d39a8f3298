//! Admin operations on nodes in the process of the test, without a socket.

mod calls;
mod crdt;
mod jobs;
mod realm;
mod revocation;
mod store;
mod topics;
mod tree;

use std::sync::Arc;

use futures_util::{FutureExt as _, StreamExt as _};
use macula_core::wire;
use macula_workload::test::{self, LocalMesh};
use macula_workload::{ErrorCode, Node};
use schemars::SchemaGenerator;
use serde::Deserialize as _;
use serde::de::value::{Error as ValueError, U128Deserializer};
use serde_json::{Value, json};

use super::dispatch::{AdminCall, ParsedRequest};
use super::failure::RequestFailure;
use super::operation::OperationEntry;
use super::scope::{DataResource, Grant};
use super::stream::{EventStream, Resumption};
use super::{AdminScope, AnyValue, ExactValue, NodeContext, WITHIN_MAX, op};
use crate::tests::{PATIENCE, assert_contains, context_of, in_own_process, node_with};

type Answer = Result<Value, RequestFailure>;

fn call<'a>(node: &'a NodeContext, command: &str) -> AdminCall<'a> {
    let (entry, client) = (OperationEntry::find(command).unwrap(), "test".to_owned());
    AdminCall { node, entry, client, grant: &Grant::All, upload: None, download: None }
}

async fn respond(mut call: AdminCall<'_>, fields: Value) -> Answer {
    let ParsedRequest::Single(request) = (call.entry.parse)(fields).unwrap() else {
        panic!("the operation is a stream")
    };
    Ok(request.respond(&mut call).await?.json)
}

pub(crate) async fn ask(node: &Node, command: &str, fields: Value) -> Answer {
    respond(call(&context_of(node), command), fields).await
}

async fn follow(node: &Node, command: &str, fields: Value, has_notices: bool) -> EventStream {
    follow_call(call(&context_of(node), command), fields, has_notices).await
}

async fn follow_call(mut call: AdminCall<'_>, fields: Value, has_notices: bool) -> EventStream {
    let permit = call.node.limits.socket_stream(false).unwrap();
    let ParsedRequest::Stream(request) = (call.entry.parse)(fields).unwrap() else {
        panic!("the operation is no stream")
    };
    request.follow(&mut call, Resumption::new(None, has_notices), permit).await.unwrap().1
}

/// Returns the next event that has `field`, or the failure of the stream.
async fn next_with(events: &mut EventStream, field: &str) -> Answer {
    loop {
        let event = tokio::time::timeout(PATIENCE, events.next()).await.unwrap().unwrap()?;
        if event.get(field).is_some() {
            return Ok(event);
        }
    }
}

#[track_caller]
fn assert_fails(answer: Answer, code: ErrorCode, part: &str) {
    let failure = answer.unwrap_err();
    assert_contains(&failure.message, part);
    assert_eq!(failure.code, code, "{failure:?}");
}

#[test]
fn operation_entry_parses_and_describes_its_own_type() {
    let single = OperationEntry::single::<op::KvGrant>(AdminScope::Data, None, false);
    let stream = OperationEntry::stream::<op::KvWatch>(AdminScope::Read, None, true);
    assert_eq!([single.command, stream.command], ["kv_grant", "kv_watch"]);
    assert!(matches!((single.parse)(json!({ "ttl_ms": 1 })), Ok(ParsedRequest::Single(_))));
    assert!(matches!((stream.parse)(json!({})), Ok(ParsedRequest::Stream(_))));
    assert!(single.event_schema.is_none());
    for (schema, name) in [
        (single.response_schema, "GrantedLease"),
        (stream.response_schema, "StreamPosition"),
        (stream.event_schema.unwrap(), "KeyEvent"),
    ] {
        assert_contains(schema(&mut SchemaGenerator::default()).as_value(), name);
    }
}

#[tokio::test]
async fn operation_refuses_invalid_field_with_its_legal_values() {
    let node = Node::start().await.unwrap();
    for (command, fields, reason) in [
        ("kv_get", json!({ "key": "a", "level": "any" }), "use linearizable, lease or stale"),
        ("kv_get", json!({ "key": "a", "within_ms": WITHIN_MAX.as_millis() + 1 }), "at most 50s"),
        ("kv_leases", json!({ "max": 0 }), "at least 1"),
        ("actor_list", json!({ "sort": "age" }), "one of start, mailbox, load, busy, restarts"),
        ("stop_actor", json!({ "path": "root" }), "the root cannot be stopped"),
        ("stop_actor", json!({ "path": "infrastructure" }), "cannot stop itself"),
        ("stop_actor", json!({ "path": "infrastructure/telemetry/http" }), "cannot stop itself"),
        ("stop_actor", json!({ "path": "workload/a/b" }), "no supervisor has the path workload/a"),
    ] {
        assert_fails(ask(&node, command, fields).await, ErrorCode::Invalid, reason);
    }
}

#[tokio::test]
async fn action_is_audited_although_its_client_disconnects_or_names_no_node() {
    let node = Node::start().await.unwrap();
    assert!(ask(&node, "kv_delete_prefix", json!({ "prefix": "a/" })).now_or_never().is_none());
    ask(&node, "raft_remove", json!({ "node": "nobody" })).await.unwrap_err();
    let changes = node.mesh().access().audit().changes();
    assert_contains(format!("{changes:?}"), "unknown outcome: the client has disconnected");
    assert_contains(format!("{changes:?}"), "node=nobody");
}

#[tokio::test]
async fn token_reads_only_the_rows_of_entities_that_its_roles_may_call() {
    let node = node_with(r#"access.rules = [{ effect = "deny", roles = ["acme"], names = ["macula.entity.cart.globex.**"] }]"#).await;
    let grant = Grant::Limited {
        scopes: vec![AdminScope::Data],
        roles: vec!["acme".to_owned()],
        leases: Arc::default(),
    };
    let may_read = |resource| grant.check_data(node.mesh().access(), false, &[resource]).is_ok();
    assert!(may_read(DataResource::Key("macula/entities/state/cart/acme/1")));
    assert!(
        !may_read(DataResource::Key("macula/entities/state/cart/globex/1"))
            && !may_read(DataResource::Prefix(""))
    );
}

#[test]
fn log_level_is_unsupported_with_a_foreign_log() {
    in_own_process(&[], async || {
        let node = Node::start().await.unwrap();
        let answer = ask(&node, "log_level", json!({ "filter": "debug" })).await;
        assert_fails(answer, ErrorCode::Unsupported, "telemetry::start_log");
    });
}

#[tokio::test]
async fn limited_token_reaches_only_entities_that_the_rules_allow() {
    let node =
        node_with("[[access.rules]]\neffect = 'deny'\nnames = ['macula.entity.cart.secret.**']")
            .await;
    let grant = Grant::Limited { scopes: Vec::new(), roles: Vec::new(), leases: Arc::default() };
    let refusal = |resources: &[DataResource<'_>]| {
        grant.check_data(node.mesh().access(), true, resources).err().map(|failure| failure.code)
    };
    for (id, expected) in [("acme/1", None), ("secret/1", Some(ErrorCode::Forbidden))] {
        assert_eq!(refusal(&[DataResource::Entity { kind: "cart", id }]), expected);
        assert_eq!(refusal(&[DataResource::Entities { kind: "cart", prefix: id }]), expected);
    }
    assert_eq!(refusal(&[DataResource::Bucket(None)]), None);
    assert_eq!(refusal(&[]), Some(ErrorCode::Forbidden));
}

#[test]
fn dht_put_replaces_only_the_expected_sequence() -> test::Result {
    LocalMesh::simulated(2).run(async |mesh| {
        let node = mesh.node(0);
        let put = |value: &str, expected: u64| {
            let fields =
                json!({ "space": "any", "name": "a", "value": value, "expected": expected });
            ask(&node, "dht_put", fields)
        };
        let get = async || ask(&node, "dht_get", json!({ "space": "any", "name": "a" })).await;
        assert_eq!(mesh.until_ok(get).await?["found"], false);
        let first = put("1", 0).await.unwrap()["sequence"].as_u64().unwrap();
        assert_eq!(put("2", first).await.unwrap()["reached"], true);
        let stale = put("3", first).await;
        assert!(!stale.as_ref().is_ok_and(|put| put["reached"] == true), "{stale:?}");
        assert_eq!(get().await.unwrap()["value"], "2");

        let fields = json!({ "space": "any", "name": "b", "value": "1", "quorum": "one" });
        assert_eq!(ask(&node, "dht_put", fields).await.unwrap()["wanted"], 1);
        Ok(())
    })
}

#[tokio::test(start_paused = true)]
async fn dht_reads_are_unavailable_until_the_mesh_is_found() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let node =
        node_with(&format!("nat.tcp = false\nmesh.seeds = ['{}']", silent.local_addr().unwrap()))
            .await;
    for command in ["dht_get", "dht_providers"] {
        let answer = ask(&node, command, json!({ "space": "any", "name": "a" })).await;
        assert_fails(answer, ErrorCode::Unavailable, "check `mesh.seeds`");
    }
}

#[test]
fn value_without_a_form_in_json_is_refused() {
    let keys = json!({ "$map": [[1, true], ["1", false]] });
    let bytes = wire::encode(&ExactValue(keys.clone())).unwrap();
    assert_eq!(wire::decode::<ExactValue>(&bytes).unwrap().0, keys);
    assert_contains(wire::decode::<AnyValue>(&bytes).unwrap_err(), "two keys are the same");
    let wide = U128Deserializer::<ValueError>::new(u128::MAX);
    assert_contains(AnyValue::deserialize(wide).unwrap_err(), "expected a value");
    assert_contains(ExactValue::deserialize(wide).unwrap_err(), "expected a value");
}

#[tokio::test]
async fn data_token_sees_entity_ids_only_if_it_may_call_all_entities() {
    let node = node_with(
        "access.rules = [
            { effect = 'deny', roles = ['guest'], names = ['macula.entity'] },
            { effect = 'deny', roles = ['acme'], names = ['macula.entity.cart.globex.**'] },
        ]",
    )
    .await;
    for (role, expected) in [("guest", false), ("acme", false), ("staff", true)] {
        let roles = vec![role.to_owned()];
        let grant =
            Grant::Limited { scopes: vec![AdminScope::Data], roles, leases: Arc::default() };
        assert_eq!(grant.sees_entity_ids(node.mesh().access()), expected, "{role}");
    }
}

#[tokio::test]
async fn ids_of_failing_entities_are_hidden_and_stay_distinct() {
    let node = Node::start().await.unwrap();
    let mut kind = json!({ "failing_here": [{ "id": "ada" }, { "id": "bob" }, { "id": "ada" }] });
    super::entity_ids::hide(&context_of(&node), &mut kind);

    let ids = [0, 1, 2].map(|index| kind["failing_here"][index]["id"].as_str().unwrap());
    assert!(ids.iter().all(|id| id.starts_with("#hidden-")), "{ids:?}");
    assert_ne!(ids[0], ids[1]);
    assert_eq!(ids[0], ids[2]);
}

#[tokio::test]
async fn event_stream_hides_entity_ids_from_a_reader() {
    let node = Node::start().await.unwrap();
    let context = context_of(&node);
    let reader = Grant::reader();
    let as_reader = AdminCall { grant: &reader, ..call(&context, "events") };
    let mut hidden = follow_call(as_reader, json!({}), false).await;
    let mut shown = follow_call(call(&context, "events"), json!({}), false).await;

    let fields = json!({ "kind": "in valid/", "id": "secret" });
    respond(call(&context, "entity_delete"), fields).await.unwrap_err();

    assert_contains(next_with(&mut shown, "command").await.unwrap(), "secret");
    let event = next_with(&mut hidden, "command").await.unwrap();
    assert_eq!(event["command"], "entity_delete");
    assert!(!event.to_string().contains("secret"), "{event}");
}
