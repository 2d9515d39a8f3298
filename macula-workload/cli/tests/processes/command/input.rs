//! Arguments from standard input and from files, and input that a command does not read.

use std::process::Command;

use serde_json::json;

use super::encodings::{utf8, utf16};
use super::scripted::{END, ScriptedNode};
use crate::{Folders, text};

/// Runs a script in which `m` is the command for a node. Returns standard error.
fn shell(node: &ScriptedNode, folders: &Folders, script: &str) -> String {
    let mut shell = Command::new("sh");
    let script = format!(r#"m() {{ "$0" "$@" --socket "$SOCKET"; }}; {script}"#);
    shell.args(["-c", &script, env!("CARGO_BIN_EXE_macula")]).current_dir(&folders.path);
    shell.env("SOCKET", &node.socket).env("MACULA_HOME", folders.at("home"));
    text(&shell.output().unwrap().stderr)
}

#[test]
fn json_argument_is_the_same_from_each_source() {
    let (node, folders) = (ScriptedNode::new([]), Folders::new("input-json"));
    std::fs::write(folders.at("marked"), utf8("-7\n")).unwrap();
    std::fs::write(folders.at("wide"), utf16("-7\n")).unwrap();
    for (command, field, expected) in [
        ("rpc call a", "question", "-7"),
        ("entity call a b C", "body", "-7"),
        ("entity replace a b", "state", "-7"),
        ("kv put a --typed", "value_hex", "f9"),
        ("pub a --typed", "value_hex", "f9"),
        ("crdt add a/b --parse", "deed", "-7"),
        ("crdt set a/b --parse", "deed", "-7"),
        ("crdt remove a/b --parse", "deed", "-7"),
    ] {
        for source in ["-7", "- <wide", "@marked", "\"$(cat marked)\""] {
            let err = shell(&node, &folders, &format!("m {command} {source}"));
            let sent = node.requested(field).to_string();
            assert!(sent.contains(expected), "{command} {source}: {sent} {err}");
            assert!(!err.contains("note"), "{command} {source}: {err}");
        }
    }
}

#[test]
fn invalid_json_names_its_source_and_is_not_sent() {
    let (node, folders) = (ScriptedNode::new([]), Folders::new("input-invalid"));
    std::fs::write(folders.at("two"), "1\n2\n").unwrap();
    for (source, reason) in [
        ("-", "standard input is empty"),
        ("@two", "two is not valid JSON: trailing characters at line 2"),
        ("two", "write @two"),
        ("'{number: 5}'", "If your shell has removed the quotes"),
        ("@missing", "cannot read \"missing\""),
        ("@/dev/zero", "longer than"),
    ] {
        let err = shell(&node, &folders, &format!("m rpc call a {source}; echo $? >&2"));
        assert!(err.contains(reason) && err.ends_with("\n2\n"), "{source}: {err}");
    }
    assert_eq!(node.requested("command"), json!([]));
}

#[test]
fn unread_input_is_reported_and_stays_with_its_loop() {
    let (node, folders) = (ScriptedNode::new([]), Folders::new("input-unread"));
    std::fs::write(folders.at("lines"), "1\n2\n3\n").unwrap();
    for (script, notes, requests) in [
        ("m rpc call a", 0, 1),
        ("m rpc call a <lines", 1, 1),
        ("m rpc call a 1 <lines", 1, 1),
        ("echo 1 | m entity call a b C", 1, 1),
        ("echo 1 | m kv put a -", 1, 1),
        ("echo 1 | m pub a -", 1, 1),
        ("echo 1 | m dht put a -", 1, 1),
        ("echo 1 | m crdt set a/b -", 1, 1),
        ("echo 1 | m crdt remove a/b", 1, 1),
        ("echo 5 | m crdt inc a/b", 1, 1),
        ("true | { cat; m rpc call a; }", 0, 1),
        ("mkfifo slow; m rpc call a <>slow", 1, 1),
        ("\"$0\" config check <lines", 1, 0),
        ("\"$0\" run --check <lines", 1, 0),
        ("cat lines | while read n; do m rpc call a; done 2>&1 | grep -v note >&2", 0, 3),
        ("cat lines | while read n; do m rpc call a $n; done", 0, 3),
        ("while read n; do m kv put a $n; done <lines", 0, 3),
    ] {
        let err = shell(&node, &folders, script);
        let counts = ["standard input is not read", END].map(|words| err.matches(words).count());
        assert_eq!(counts, [notes, requests], "{script}: {err}");
    }
}

#[test]
fn untyped_values_keep_their_bytes_and_a_transaction_is_text() {
    let (node, folders) = (ScriptedNode::new([]), Folders::new("input-raw"));
    std::fs::write(folders.at("marked"), utf8("a")).unwrap();
    shell(&node, &folders, "m kv put a <marked; m pub a <marked; m kv put a @marked; m pub a -");
    assert_eq!(node.requested("value"), json!(["\u{feff}a", "\u{feff}a", "@marked", "-"]));
    std::fs::write(folders.at("wide"), utf16("\nget a\n")).unwrap();
    let err = shell(&node, &folders, "m kv txn <wide");
    assert_eq!(node.requested("command"), json!(["kv_txn"]), "{err}");
}
