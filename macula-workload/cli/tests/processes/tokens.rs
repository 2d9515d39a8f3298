//! Tokens with limited rights, and the codes of failures.

use std::io::Write as _;

use serde_json::{Value, json};

use super::endpoint::Endpoint;
use super::http::{self, Response};
use super::{Folders, Running, run, text, until_done};

const CONFIGURATION: &str = r#"
[[admin.tokens]]
file = "read.token"
scopes = ["read"]

[[admin.tokens]]
file = "data.token"
scopes = ["data"]
roles = ["shop"]

[[admin.tokens]]
file = "operate.token"
scopes = ["operate"]

[[access.rules]]
effect = "allow"
roles = ["shop"]
names = ["macula.kv", "macula.kv.shop.**", "macula.kv.macula.**", "macula.crdt", "macula.crdt.carts", "shop.**"]

[[access.rules]]
effect = "deny"
roles = ["shop"]
"#;

struct TokenNode {
    node: Running,
    endpoint: Endpoint,
    folders: Folders,
}

impl TokenNode {
    fn start(name: &str) -> Self {
        let folders = Folders::new(name);
        let id = folders.init("a", None);
        let mut file =
            std::fs::File::options().append(true).open(folders.configuration("a")).unwrap();
        file.write_all(CONFIGURATION.as_bytes()).unwrap();
        let node = Running::start(&folders, "a", id);
        until_done(&folders, "a", &["kv", "put", "secret", "1"]);
        Self { node, endpoint: Endpoint::of(&folders, "a"), folders }
    }

    /// Sends a request below `/api/v1` with the token in a file.
    fn ask(&self, token: &str, method: &str, path: &str, body: &Value) -> Response {
        let token =
            std::fs::read_to_string(self.folders.path.join(format!("a/{token}.token"))).unwrap();
        let header = format!("Bearer {}", token.trim());
        let body = if body.is_null() { String::new() } else { body.to_string() };
        http::ask(
            &self.endpoint.address,
            method,
            &format!("/api/v1{path}"),
            &[("authorization", &header)],
            &body,
        )
    }
}

#[test]
fn token_allows_only_operations_of_its_scopes() {
    let node = TokenNode::start("token-scopes");
    let document = node.endpoint.get("/api/v1/openapi.json").json();
    let mut refused = 0;
    for (path, methods) in document["paths"].as_object().unwrap() {
        let Some(path) = path.strip_prefix("/api/v1") else { continue };
        for (method, operation) in methods.as_object().unwrap() {
            let scope = &operation["security"][0]["token"][0];
            for token in ["read", "data", "operate"].into_iter().filter(|token| scope != token) {
                let response = node.ask(
                    token,
                    &method.to_uppercase(),
                    &path.replace(['{', '}'], ""),
                    &Value::Null,
                );
                assert_eq!(
                    (response.status, &response.json()["code"]),
                    (403, &json!("forbidden")),
                    "{token}: {method} {path}"
                );
                refused += 1;
            }
        }
    }
    assert!(refused > 100, "only {refused} requests were tried");
    assert_eq!(
        node.ask("data", "POST", "/raft/recover", &json!({ "confirmed": true })).status,
        403
    );
    assert_eq!(node.ask("read", "GET", "/kv/secret", &Value::Null).status, 403);
    assert_eq!(node.ask("read", "GET", "/status", &Value::Null).status, 200);
    assert_eq!(node.ask("operate", "POST", "/raft/snapshot", &Value::Null).status, 200);
    let audit = node.endpoint.get("/api/v1/audit").body;
    assert!(audit.contains("with operate.token") && audit.contains("with data.token"), "{audit}");
    node.node.stop();
}

#[test]
fn token_uses_only_data_of_its_roles() {
    let node = TokenNode::start("token-roles");
    let grant = |token| {
        node.ask(token, "POST", "/leases", &json!({ "ttl_ms": 60_000 })).json()["lease"].clone()
    };
    let (own, foreign) = (grant("data"), grant("admin"));
    let get = |key: &str| json!({ "txn": { "conditions": [], "then": [], "otherwise": [{ "do": "get", "key": key }] } });
    let (none, value, count) =
        (Value::Null, json!({ "value": "1" }), json!({ "deed": { "do": "count", "by": 1 } }));
    for (method, path, body, status) in [
        ("PUT", "/kv/shop/cart", &json!({ "lease": own }), 200),
        ("PUT", "/kv/macula.txt", &value, 200),
        ("GET", "/kv?prefix=shop/", &none, 200),
        ("POST", "/transactions", &get("shop/cart"), 200),
        ("POST", "/crdt/carts/ada", &count, 200),
        ("POST", "/topics/shop.orders/messages", &value, 200),
        ("POST", &format!("/leases/{own}"), &none, 200),
        ("DELETE", &format!("/leases/{own}"), &none, 200),
        ("PUT", "/kv/shop/cart", &json!({ "lease": foreign }), 403),
        ("GET", "/kv/secret", &none, 403),
        ("PUT", "/kv/secret", &value, 403),
        ("DELETE", "/kv/secret", &none, 403),
        ("GET", "/kv?prefix=shop", &none, 403),
        ("DELETE", "/kv?prefix=se", &none, 403),
        ("GET", "/watch/kv", &none, 403),
        ("POST", "/transactions", &get("secret"), 403),
        ("GET", "/leases", &none, 403),
        ("POST", &format!("/leases/{foreign}"), &none, 403),
        ("DELETE", &format!("/leases/{foreign}"), &none, 403),
        // No rule allows these to a token.
        ("PUT", "/kv/macula/restoring", &value, 403),
        ("POST", "/procedures/macula.kv/call", &none, 403),
        ("GET", "/crdt/stock/a", &none, 403),
        ("POST", "/crdt/stock/a", &count, 403),
        ("GET", "/crdt?bucket=stock", &none, 403),
        ("GET", "/watch/crdt?bucket=stock", &none, 403),
        ("POST", "/topics/bank.rates/messages", &value, 403),
        ("GET", "/subscriptions/*.orders", &none, 403),
        ("POST", "/procedures/bank.pay/call", &none, 403),
    ] {
        let response = node.ask("data", method, path, body);
        assert_eq!(response.status, status, "{method} {path}: {}", response.body);
    }
    assert_eq!(node.ask("admin", "POST", "/crdt/stock/a", &count).status, 200);
    for (token, sees_stock) in [("admin", true), ("data", false)] {
        let buckets = node.ask(token, "GET", "/crdt", &none).body;
        assert!(
            buckets.contains("carts") && buckets.contains("stock") == sees_stock,
            "{token}: {buckets}"
        );
    }
    assert_eq!(until_done(&node.folders, "a", &["kv", "get", "secret"]).trim(), "1");
    node.node.stop();
}

#[test]
fn failure_has_the_same_code_over_http_and_in_json_of_command() {
    let node = TokenNode::start("failure-codes");
    // A node without a mesh cannot know that no other node provides the procedure.
    let over_http = node.ask("admin", "POST", "/procedures/nobody/call", &Value::Null).json();
    assert_eq!(
        (&over_http["code"], &over_http["may_have_run"]),
        (&json!("unavailable"), &json!(false))
    );
    let failed = run(&node.folders, "a", &["rpc", "call", "nobody", "null", "--json"]);
    assert_eq!((failed.status.code(), text(&failed.stdout).is_empty()), (Some(1), true));
    let last: Value = serde_json::from_str(text(&failed.stderr).lines().last().unwrap()).unwrap();
    assert_eq!(last, over_http);
    for words in
        [&["kv", "get", "none"][..], &["crdt", "get", "none/none"], &["tree", "workload/none"]]
    {
        let failed = run(&node.folders, "a", &[words, &["--json"]].concat());
        let last: Value =
            serde_json::from_str(text(&failed.stderr).lines().last().unwrap()).unwrap();
        assert_eq!(
            (failed.status.code(), &last["code"]),
            (Some(1), &json!("not_found")),
            "{words:?}"
        );
    }
    node.node.stop();
}
