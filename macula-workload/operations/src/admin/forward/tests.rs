//! Failures of requests that one node passes to another.

use macula_workload::Node;
use macula_workload::test::{self, LocalMesh};
use serde_json::json;

use super::*;
use crate::tests::{assert_contains, config_of, context_of};

fn call<'a>(node: &'a NodeContext, command: &str) -> AdminCall<'a> {
    let entry = OperationEntry::find(command).unwrap();
    let client = "test".to_owned();
    AdminCall { node, entry, client, grant: &Grant::All, upload: None, download: None }
}

fn port_of(node: &Node) -> AdminPort {
    AdminPort { node: Arc::new(context_of(node)), permits: Arc::new(Semaphore::new(1)) }
}

fn request(command: &str, fields: Map<String, Value>) -> ForwardedRequest {
    let client = "test".to_owned();
    ForwardedRequest { command: command.to_owned(), fields, client, sees_entity_ids: false }
}

#[tokio::test]
async fn unanswered_action_has_an_unknown_outcome_only_if_it_may_have_run() {
    use ErrorCode::{Failed, Unavailable, Unknown};
    use RequestClientError::{NoAnswer, NotServed, Refused, Unreachable};

    let node = Node::start().await.unwrap();
    let context = context_of(&node);
    let why = || "why".to_owned();
    for (command, error, code, reason) in [
        ("stop_actor", NotServed(why()), Unavailable, "is starting or stopping"),
        ("stop_actor", Unreachable(why()), Unavailable, "cannot be reached: why"),
        ("stop_actor", Refused(why()), Failed, "refuses: why"),
        ("stop_actor", NoAnswer(why()), Unknown, "has not confirmed the action: no response: why"),
        ("status", NoAnswer(why()), Unavailable, "has sent no response: why"),
    ] {
        let failure = unanswered(&call(&context, command), node.id(), error);
        assert_contains(&failure.message, reason);
        assert_eq!(failure.code, code, "{failure:?}");
    }
}

#[tokio::test]
async fn admin_port_refuses_invalid_requests() {
    let node = Node::start().await.unwrap();
    let port = port_of(&node);
    for (len, reason) in
        [(REQUEST_LEN_MAX, "invalid request"), (REQUEST_LEN_MAX + 1, "at most 16384 bytes")]
    {
        let served = port.serve_caller(Caller::unrestricted(node.id()), vec![b' '; len].into());
        assert_contains(served.await.unwrap_err(), reason);
    }

    let status = serde_json::to_vec(&request("status", Map::new())).unwrap();
    let without_rights = port.serve(node.id(), status.into()).await;
    assert_contains(without_rights.unwrap_err(), "the rights of the caller are unknown");

    let entry = OperationEntry::find("events").unwrap();
    let stream = port.respond(node.id(), entry, request("events", Map::new())).await;
    assert_eq!(stream, Err(RequestFailure::invalid("streams are not passed on")));
}

#[test]
fn forwarded_request_fails_with_the_code_and_the_reason_of_the_other_node() -> test::Result {
    let rules =
        "access.rules = [{ effect = 'allow', actions = ['call'], names = ['macula.admin.read'] },
        { effect = 'deny', actions = ['call'], names = ['macula.admin.*'] }]";
    let mesh =
        LocalMesh::simulated(2).config(move |_, config| config.access = config_of(rules).access);
    mesh.run(async |mesh| {
        let context = context_of(&mesh.node(0));
        let call = call(&context, "actor_list");
        let fields = Map::from_iter([("path".to_owned(), json!("workload/none"))]);
        let Ok(ParsedRequest::Single(request)) = (call.entry.parse)(fields.clone().into()) else {
            panic!("the request is invalid")
        };

        let failure = send(&call, mesh.id(1), request, fields).await.err().unwrap();
        assert_contains(&failure.message, "no actor has the path workload/none");
        assert_eq!(failure.code, ErrorCode::NotFound);
        Ok(())
    })
}

#[test]
fn forwarded_request_has_an_unknown_outcome_if_its_response_is_invalid() {
    let node = macula_core::identity::Keypair::from_seed([1; 32]).node_id();
    let failure = decode_response(node, b"{\"maybe\":1}").err().unwrap();
    assert_contains(&failure.message, &format!("cannot decode the response of {}", node.short()));
    assert_eq!(failure.code, ErrorCode::Unknown);
}

#[test]
fn missing_admin_port_is_unsupported_only_in_another_release() {
    let (code, reason) = not_served(Some("0.4.0"));
    assert_contains(reason, "runs Macula 0.4.0");
    assert_eq!(code, ErrorCode::Unsupported);

    for release in [None, Some(env!("CARGO_PKG_VERSION"))] {
        assert_eq!(not_served(release).0, ErrorCode::Unavailable);
    }
}
