//! The fuzz targets for the parsers that other nodes reach, and their corpus.
//!
//! Most seeds come from the snapshots that keep the wire formats stable, because those have a message of each kind.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::{BufMut as _, Bytes};
use macula_core::identity::{Envelope, Keypair};
use macula_core::wire::{decode, encode};
use macula_platform::crdt::bucket::KeyDelta;
use macula_platform::crdt::{Session, replication};
use macula_platform::kv::command::{Command, KvSessionRequest, NO_SESSION, Txn, TxnOp};
use macula_platform::raft;
use macula_tests::fuzz_peers::{
    self, FuzzedParser, MESH, PLATFORM, TEXTS, join_parts, snapshot_after,
};
use macula_tests::seeds::FailedSeed;
use serde_json::{Value, json};

use super::{WRITE_VARIABLE, corpus, folder, smoke};

/// Valid inputs of a parser.
type Inputs = Vec<Vec<u8>>;

const DHT: &str = "macula-infra/discovery/src/dht";

#[test]
fn mesh_parsers_handle_mutated_input() -> Result<(), FailedSeed> {
    smoke("mesh", fuzz_peers::mesh)
}

#[test]
fn platform_parsers_handle_mutated_input() -> Result<(), FailedSeed> {
    smoke("platform", fuzz_peers::platform)
}

#[test]
fn text_parsers_handle_mutated_input() -> Result<(), FailedSeed> {
    smoke("texts", fuzz_peers::texts)
}

/// Writes the corpus if the environment variable is set.
#[test]
fn peer_corpus_is_accepted_and_matches_its_generator() {
    let mut refused = check_corpus("mesh", MESH, mesh_inputs);
    refused.extend(check_corpus("platform", PLATFORM, platform_inputs));
    refused.extend(check_corpus("texts", TEXTS, text_inputs));
    assert!(refused.is_empty(), "mutants of refused seeds test little: {refused:?}");
}

/// Compares the corpus of a target with its generator. Returns the files that their parsers refuse.
fn check_corpus(
    target: &str,
    parsers: &[FuzzedParser],
    inputs_of: fn(&str) -> Inputs,
) -> Vec<String> {
    let mut files = BTreeMap::new();
    let mut refused = Vec::new();
    for (selector, parser) in (0_u8..).zip(parsers) {
        let inputs = inputs_of(parser.name);
        assert!(!inputs.is_empty(), "{} has no seed", parser.name);

        for (number, input) in inputs.iter().enumerate() {
            let name = format!("{}_{number:02}.bin", parser.name);
            if (parser.recode)(input).is_none() {
                refused.push(name.clone());
            }
            files.insert(name, [&[selector], input.as_slice()].concat());
        }
    }

    if std::env::var_os(WRITE_VARIABLE).is_some() {
        std::fs::create_dir_all(folder(target)).unwrap();
        for (name, bytes) in &files {
            std::fs::write(folder(target).join(name), bytes).unwrap();
        }
    }
    assert!(corpus(target).into_iter().eq(files), "{target} is old: {WRITE_VARIABLE}=1");
    refused
}

/// Returns the encodings in a snapshot of a module: the last word of each line, in hexadecimal.
fn stable_encodings(module: &str, name: &str) -> Inputs {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(module).join("snapshots");
    let ending = format!("__{name}.snap");
    let mut files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let file = files.find(|file| file.to_string_lossy().ends_with(&ending)).unwrap();

    let byte = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
    let bytes = |line: &str| line.rsplit(' ').next()?.as_bytes().chunks(2).map(byte).collect();
    let text = std::fs::read_to_string(file).unwrap();
    text.rsplit("---").next().unwrap().trim().lines().filter_map(bytes).collect()
}

fn prefixed(prefix: &[u8], inputs: &Inputs) -> Inputs {
    inputs.iter().map(|input| [prefix, input].concat()).collect()
}

fn mesh_inputs(parser: &str) -> Inputs {
    let pubsub =
        |kind: u8, name| prefixed(&[kind], &stable_encodings("macula-infra/pubsub/src/wire", name));
    let dht = |module: &str, name: &str| stable_encodings(&format!("{DHT}/{module}"), name);
    let content = |signed: &Vec<u8>| decode::<Envelope>(signed).unwrap().unverified_body().to_vec();
    let node = Keypair::from_seed([1; 32]).node_id();

    match parser {
        "pubsub" => [
            pubsub(0x50, "words"),
            pubsub(0x50, "broadcasts"),
            pubsub(0x51, "batch"),
            pubsub(0x52, "keeping"),
        ]
        .concat(),
        "relay" => vec![[node.as_bytes().as_slice(), b"\0\x01\0\x02payload"].concat()],
        "call" => {
            let mut messages = stable_encodings(
                "macula-infra/calls/src/remote",
                "call_message_encodings_are_stable",
            );
            // The last message is the request with headers.
            messages.split_off(messages.len() - 1)
        }
        "gossip" => stable_encodings(
            "macula-infra/discovery/src/membership/wire",
            "membership_message_encodings_are_stable",
        ),
        // Each prefix begins a map with a list of one element.
        "dht_request" => prefixed(b"\x81\xa3ops\x91", &dht("wire", "ops")),
        "dht_reply" => prefixed(
            b"\x81\xa7results\x91",
            &[dht("wire", "results"), dht("wire", "refusals")].concat(),
        ),
        "dht_record" => dht("record", "record_encoding_is_stable").iter().map(content).collect(),
        "dht_provider" => {
            dht("provider", "provider_encoding_is_stable").iter().map(content).collect()
        }
        "leb128" => vec![[[0xff; 9].as_slice(), &[1]].concat()],
        _ => Vec::new(),
    }
}

fn platform_inputs(parser: &str) -> Inputs {
    const KINDS: &str = "dw-flag ew-flag g-counter g-set lww-element-set lww-register mv-register or-map or-set pair pn-counter";
    let delta = |kind| stable_encodings("macula-platform/crdt/src/codec", kind).remove(0);
    let encoded = |value: Value| encode(&value).unwrap().to_vec();

    match parser {
        "crdt_delta" => KINDS.split(' ').map(delta).collect(),
        "crdt_message" => {
            let delta = fuzz_peers::decode_delta(&delta("or-map")).unwrap();
            replication::fuzz::messages_of(&KeyDelta { key: "cart".into(), delta })
        }
        "crdt_frames" => vec![replication::fuzz::frames_of("carts", &[7; 120])],
        "crdt_session" => vec![Session::default().to_bytes()],
        "raft_command" => {
            vec![b"\xc4\x01a".to_vec(), b"\x81\xa8extended\xc4\x03\xc1\x01a".to_vec()]
        }
        "kv_log" => kv_logs(),
        "kv_snapshot" => kv_logs().iter().map(|log| snapshot_after(log)).collect(),
        "entity_request" => vec![
            encoded(
                json!({"calls": [7, [["cart/acme/1", "Add", [1], "once", 2, 1, 500, ["ada", 3]]]]}),
            ),
            encoded(json!({"notify": ["cart/1", "cart/2"]})),
        ],
        "entity_response" => {
            vec![encoded(json!({"outcomes": [[[0, {"done": {"Ok": [1]}}], [1, "not_owner"]], 7]}))]
        }
        _ => Vec::new(),
    }
}

/// Returns a log of single commands, and one that also has a shared entry with a compact put.
fn kv_logs() -> Inputs {
    let entry = |session, command| {
        encode(&KvSessionRequest { session, opened: 1, serial: 1, done_below: 0, command }).unwrap()
    };
    let txn = |then| Command::Txn(Txn { then, ..Txn::default() });
    let put = |key: &'static str, lease| TxnOp::Put { key: key.into(), value: "v".into(), lease };
    let single = vec![
        entry(9, Command::Open),
        entry(NO_SESSION, Command::Grant { ttl_ms: 5_000 }),
        entry(NO_SESSION, txn(vec![put("a", Some(2)), put("b", None)])),
        entry(NO_SESSION, Command::Compact { revision: 2 }),
        entry(NO_SESSION, txn(vec![TxnOp::Get("a".into()), TxnOp::Delete("b".into())])),
    ];

    // A marker, the session with its three numbers, the length of the key, the key and the value.
    let mut compact_put = vec![0];
    compact_put.put_u128(9);
    for number in [1, 2, 0] {
        compact_put.put_u64(number);
    }
    compact_put.put_slice(b"\0\x03keyvalue");

    let mut shared = raft::types::Command::EXTENDED.to_vec();
    for command in [Bytes::from(compact_put), entry(NO_SESSION, Command::Revoke { lease: 2 })] {
        shared.put_u16(command.len().try_into().unwrap());
        shared.put_slice(&command);
    }
    vec![join_parts(single.clone()), join_parts(single.into_iter().chain([shared.into()]))]
}

fn text_inputs(parser: &str) -> Inputs {
    let node = Keypair::from_seed([1; 32]).node_id().to_string();
    let dial_name = format!("d7.{node}.macula");

    let texts = match parser {
        "topic" => vec!["game.room7.chat"],
        "patterns" => vec!["game.*.chat game.**", "** a.*"],
        "path" => vec!["root/workload/matches/7"],
        "node_id" => vec![node.as_str()],
        "dial_name" => vec![dial_name.as_str()],
        "traceparent" => vec!["00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"],
        "address" => vec!["cart/acme/grüße 1.*"],
        "row_key" => {
            vec!["due/cart/17/00000000000003e8/acme/1", "inbox/cart/17/1\t0000000000000007-shop/2"]
        }
        "cron" => vec![
            "Europe/Berlin */15 2-4 1,L * MON-FRI",
            "UTC 30 0 0 * JAN 5#2",
            "UTC 0 0 15W * *",
            "UTC @daily",
        ],
        _ => Vec::new(),
    };
    texts.into_iter().map(Vec::from).collect()
}
