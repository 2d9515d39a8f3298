//! Requests of the platform tier to other nodes, through ports.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::network::{
    BoxedFuture, Caller, OPERATOR, RequestClient, RequestClientError, RequestHandler,
    RequestRefusal, ReservedOperation,
};
use macula_infra_calls::names::LocateError;
use macula_infra_calls::remote::{CallError, ServeError};
use macula_infra_peers::access::{Action, PermissionRule, RuleEffect, RuleSet};

use super::discovery::WITHIN;
use super::names::{stop, three};
use super::{Node, authority, credentials, credentials_with, node_of};
use crate::stack::Config;

/// Port that returns the caller and the request, refuses, panics, or never answers.
#[derive(Debug)]
pub(super) struct Echo;

impl RequestHandler for Echo {
    fn serve(&self, from: NodeId, question: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        Box::pin(async move {
            match question.as_ref() {
                b"no" => Err("not that".to_owned()),
                b"panic" => panic!("as it was told to"),
                b"never" => std::future::pending().await,
                _ => Ok(Bytes::from([from.as_bytes(), question.as_ref()].concat())),
            }
        })
    }
}

async fn ask(
    node: &Node,
    of: NodeId,
    question: impl Into<Bytes>,
) -> Result<Bytes, RequestClientError> {
    node.infra.mesh.port_client("macula/echo").call(of, question.into(), WITHIN).await
}

#[tokio::test(flavor = "multi_thread")]
async fn port_request_returns_bytes_or_specific_error() {
    let [one, two, three] = three().await;
    let (own, of) = (one.infra.mesh.node(), two.infra.mesh.node());
    let nobody = ask(&one, of, "early").await;
    assert!(matches!(nobody, Err(RequestClientError::NotServed(_))), "{nobody:?}");
    two.infra.mesh.serve_port("macula/echo", Arc::new(Echo)).unwrap().keep();
    let again = two.infra.mesh.serve_port("macula/echo", Arc::new(Echo)).map(drop);
    assert!(matches!(again, Err(ServeError::Taken(_))), "{again:?}");
    let nameless = two.infra.mesh.serve_port("", Arc::new(Echo)).map(drop);
    assert!(matches!(nameless, Err(ServeError::InvalidName { .. })), "{nameless:?}");
    for len in [0, 1, 100_000, 4 << 20] {
        let question = vec![7; len];
        let expected = [own.as_bytes().as_slice(), &question].concat();
        assert_eq!(ask(&one, of, question).await, Ok(Bytes::from(expected)));
    }
    let own_answer = ask(&two, of, "own").await.unwrap();
    assert!(own_answer.starts_with(of.as_bytes()), "a node asks itself");
    assert_eq!(ask(&one, of, "no").await, Err(RequestClientError::Refused("not that".to_owned())));
    let panicked = ask(&one, of, "panic").await;
    assert!(matches!(panicked, Err(RequestClientError::NoAnswer(_))), "{panicked:?}");
    let soon = Duration::from_millis(50);
    let never = one.infra.mesh.port_client("macula/echo").call(of, "never".into(), soon).await;
    assert!(matches!(never, Err(RequestClientError::NoAnswer(_))), "{never:?}");
    let stranger = ask(&one, Keypair::from_seed([77; 32]).node_id(), "anyone").await;
    assert!(matches!(stranger, Err(RequestClientError::Unreachable(_))), "{stranger:?}");
    // The port is not served as an actor, and its name is not in the directory.
    for name in ["macula/echo", "~macula/echo"] {
        let located = three.infra.mesh.resolve(name).await.map(drop);
        assert!(matches!(located, Err(LocateError::Nobody(_))), "{located:?}");
    }
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn access_rules_apply_to_ports() {
    let rules = RuleSet {
        rules: vec![PermissionRule {
            effect: RuleEffect::Deny,
            actions: vec![Action::Call],
            names: vec!["macula.echo".parse().unwrap()],
            ..PermissionRule::default()
        }],
        ..RuleSet::default()
    };
    let strict = node_of(Config { access: rules, ..Config::new(credentials(&authority(), 1), 1) });
    let (strict, other) =
        (strict.await, node_of(Config::new(credentials(&authority(), 2), 1)).await);
    let (mesh, to) = (&other.infra.mesh, strict.infra.mesh.node());
    mesh.add_address(to, strict.infra.mesh.listening());
    strict.infra.mesh.serve_port("macula/echo", Arc::new(Echo)).unwrap().keep();
    let answer = ask(&other, to, "hello").await;
    assert!(
        matches!(&answer, Err(RequestClientError::Forbidden(why)) if why.contains("rule 1")),
        "{answer:?}"
    );
    stop([strict, other]).await;
}

/// Port whose requests are the names of parts that the caller uses.
#[derive(Debug)]
struct Parts;

impl RequestHandler for Parts {
    fn serve(&self, _: NodeId, _: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        Box::pin(async { Err("the rights of the caller are unknown".to_owned()) })
    }

    fn serve_caller(
        &self,
        caller: Caller,
        part: Bytes,
    ) -> BoxedFuture<'static, Result<Bytes, RequestRefusal>> {
        Box::pin(async move {
            let part = std::str::from_utf8(&part).unwrap();
            caller.check_part(part).map_err(RequestRefusal::Forbidden)?;
            let operation =
                ReservedOperation { name: "macula.test", roles: &[OPERATOR], is_exempt: false };
            Ok(Bytes::from_static(if caller.may(operation) { b"operator" } else { b"other" }))
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn port_applies_rules_for_parts_to_roles_of_caller() {
    let allow = |roles: &[&str], name: &str| PermissionRule {
        roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        names: vec![name.parse().unwrap()],
        ..PermissionRule::default()
    };
    let deny = PermissionRule { effect: RuleEffect::Deny, ..allow(&[], "macula.**") };
    let all = allow(&[], "macula.parts");
    let rules = vec![all, allow(&["clerk"], "macula.parts.orders.**"), deny];
    let access = RuleSet { rules, ..RuleSet::default() };
    let config = Config { access, ..Config::new(credentials(&authority(), 1), 1) };
    let strict = node_of(config).await;
    strict.infra.mesh.serve_port("macula/parts", Arc::new(Parts)).unwrap().keep();
    let to = strict.infra.mesh.node();
    let mut nodes = Vec::new();
    for (seed, roles, may_order) in [(2, &["clerk"][..], true), (3, &["guest"], false)] {
        let node = node_of(Config::new(credentials_with(&authority(), seed, roles), 1)).await;
        node.infra.mesh.add_address(to, strict.infra.mesh.listening());
        for (part, is_allowed) in
            [("orders.new", may_order), ("orders.**", may_order), ("**", false)]
        {
            let answer =
                node.infra.mesh.port_client("macula/parts").call(to, part.into(), WITHIN).await;
            match is_allowed {
                true => assert_eq!(answer, Ok("other".into()), "{part}"),
                false => assert!(
                    matches!(&answer, Err(RequestClientError::Forbidden(why)) if why.contains("rule 3")),
                    "{part}: {answer:?}"
                ),
            }
        }
        nodes.push(node);
    }
    nodes.push(strict);
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn port_refuses_request_that_is_too_long_or_of_another_type() {
    let mut config = Config::new(credentials(&authority(), 1), 1);
    config.transport.body_len_max = 1 << 16;
    let node = node_of(config).await;
    let mesh = &node.infra.mesh;
    mesh.serve_port("macula/echo", Arc::new(Echo)).unwrap().keep();
    let long = ask(&node, mesh.node(), vec![0; 1 << 17]).await;
    assert!(matches!(long, Err(RequestClientError::Refused(_))), "{long:?}");
    let number = mesh.remote(mesh.node()).handle::<u64, Bytes>("~macula/echo").call(&1).await;
    assert!(matches!(number, Err(CallError::Unsupported(_))), "{number:?}");
    node.root.stop().await;
}
