//! Requests, output and exit codes of commands whose node has a partial result, or fails.

use serde_json::{Value, json};

use super::scripted::{ScriptedNode, exited, no_quorum, ok, tree, wrong};

#[test]
fn commands_describe_response_in_words() {
    let leader = json!({ "has_majority": true, "leader": "n1", "members": [{ "role": "voter" }] });
    for (line, response, words) in [
        ("dht providers a", json!({ "complete": false }), "no providers, and there may be more\n"),
        ("dht providers a", json!({ "complete": true }), "no providers\n"),
        ("dht table", json!({ "entries": [{ "seen_ago_s": 90 }] }), "1m 30s ago"),
        ("config show", json!({ "settings": {} }), "# all keys have their defaults\n"),
        ("drain --cancel", json!({ "cancelled": true }), "the node takes work again\n"),
        ("drain --cancel", json!({ "cancelled": false }), "the node was not drained\n"),
        ("rpc list", json!({ "procedures": ["a.b"] }), "provides 1 procedure\n\nPROCEDURE\na.b\n"),
        ("raft status", leader, "1 of 1 voters respond, leader n1\n"),
        ("entity list", json!({ "kinds": [] }), "no node hosts entities"),
        ("tree", tree("starting"), " starting"),
        ("tree", tree("restarting"), " restarting"),
        ("tree", tree("stopping"), " stopping"),
        ("tree --json", tree("down"), r#""state":"down""#),
        ("kv range --typed --json", json!({ "items": [{ "value": "7" }] }), r#""value_json":55"#),
    ] {
        let (out, _) = ScriptedNode::new([ok(response)]).run(line, 0);
        assert!(out.contains(words), "{line}: {out}");
    }
}

#[test]
fn status_omits_warnings_that_repeat_loss_of_voters() {
    let warnings = ["voters_lost", "store_without_quorum", "disk_low"]
        .map(|kind| json!({ "kind": kind, "subsystem": "any", "reason": kind }));
    let lost =
        json!({ "total": 3, "responding": 2, "required": 2, "lost": [{ "node_name": "b" }] });
    for (voters, expected) in [
        (lost, &["disk_low"][..]),
        (Value::Null, &["voters_lost", "store_without_quorum", "disk_low"][..]),
    ] {
        let status = json!({ "ready": true, "voters": voters, "warnings": warnings });
        let (out, _) = ScriptedNode::new([ok(status)]).run("status", 0);
        let shown = out.lines().filter_map(|line| line.strip_prefix("warning: any: "));
        assert_eq!(shown.collect::<Vec<_>>(), expected, "{out}");
    }
}

#[test]
fn commands_name_next_step_when_result_is_partial() {
    let elections =
        json!({ "elections": [{ "election": "a" }, { "election": "b" }], "has_more": true });
    let leads = json!({ "token": 7, "resigned": false });
    for (line, response, code, advice) in [
        ("dht put a 1", json!({ "reached": false }), 1, "accept fewer nodes with --quorum"),
        ("dht lookup a", json!({ "nodes": [] }), 1, "no node responded: `macula peers`"),
        ("election list", elections.clone(), 0, "continue with --after 'b'"),
        ("election list --json", elections, 0, ""),
        ("election resign a --wait 1s", leads.clone(), 1, "the request stays in effect"),
        ("election resign a", leads, 0, ""),
        ("kv range", json!({ "next_after": "a'b" }), 0, r"--after 'a'\''b'"),
        ("kv range", json!({ "next_after": "a'\\\n" }), 0, r"--after $'a\'\\\x0a'"),
        ("pub a/b on", json!({ "subscribers": 0 }), 0, "have dots between them"),
        ("pub a/b on", json!({ "subscribers": 1 }), 0, ""),
        ("console", json!({}), 1, "no admin endpoint: set admin.listen"),
    ] {
        let (_, err) = ScriptedNode::new([ok(response)]).run(line, code);
        assert!(err.contains(advice) && err.is_empty() == advice.is_empty(), "{line}: {err}");
    }
}

#[test]
fn commands_send_no_request_when_usage_is_wrong() {
    let node = ScriptedNode::new([]);
    for (line, reason) in [
        ("dht put a 1 --ttl 999ms", "at least one second"),
        ("dht put a 1 --ttl 1\u{202e}s", r"'1\u{202e}s'"),
        ("pub -t a one two", "unexpected second message \"two\""),
        ("pub a one -m two", "unexpected second message \"one\""),
        ("pub a --retain", "an empty message deletes the retained value"),
        ("backup save - --json", "must be a file or a pipe"),
    ] {
        let (_, err) = node.run(line, 2);
        assert!(err.contains(reason), "{line}: {err}");
    }
    assert_eq!(node.requested("command"), json!([]));
}

#[test]
fn pub_sends_empty_input_but_not_unreadable_input() {
    let node = ScriptedNode::new([ok(json!({ "subscribers": 1 }))]);
    assert_eq!(node.run("pub a", 0).0, "sent to 1 subscriber\n");
    let folder = std::fs::File::open(env!("CARGO_MANIFEST_DIR")).unwrap();
    let (_, err) = exited(&node.command("pub a").stdin(folder).output().unwrap(), 1);
    assert!(err.contains("cannot read standard input"), "{err}");
    assert_eq!(node.requested("value"), json!([""]));
}

#[test]
fn lease_list_joins_pages() {
    let node = ScriptedNode::new([
        ok(json!({ "leases": [{ "lease": 1 }], "next_after": 1 })),
        ok(json!({ "leases": [{ "lease": 2 }], "complete": true })),
    ]);
    let listed: Value = serde_json::from_str(&node.run("kv lease list --json", 0).0).unwrap();
    assert_eq!(listed["leases"], json!([{ "lease": 1 }, { "lease": 2 }]));
    assert_eq!(node.requested("after"), json!([null, 1]));
}

#[test]
fn lease_list_requests_without_pages_only_at_earlier_release() {
    let unknown = wrong("invalid request: unknown field `max`");
    let node = ScriptedNode::new([unknown, ok(json!({ "leases": [{ "lease": 1 }] })), no_quorum()]);
    let (out, err) = node.run("kv lease list", 0);
    assert!(out.starts_with("1 lease\n") && err.contains("earlier release"), "{out}{err}");
    assert_eq!(node.requested("max"), json!([1_000, null]));
    assert_eq!(node.run("kv lease list", 1).1, "macula: no quorum\n");
}

#[test]
fn lease_keep_alive_retries_only_until_lease_has_expired() {
    let alive = |ttl_ms: u64| ok(json!({ "lease": 7, "ttl_ms": ttl_ms }));
    let node = ScriptedNode::new([no_quorum(), alive(9_000), no_quorum(), alive(0), no_quorum()]);
    // Before the first renewal the TTL is unknown.
    for renewals in ["", "lease 7 is alive for 9s\nlease 7 is alive for 0s\n"] {
        let (out, err) = node.run("kv lease keep-alive 7", 1);
        assert_eq!([out, err], [renewals, "macula: no quorum\n"]);
    }
}
