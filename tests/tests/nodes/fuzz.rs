//! The fuzz targets without a fuzzer: every file of the corpus, and thousands of mutants of them.

mod peers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::BytesMut;
use macula_core::identity::{Authority, Keypair, Validity, crl_to_pem, self_signed};
use macula_core::random::SeededRng;
use macula_core::wire::{HeaderFlags, Limits, MessageKind, encode_frame, encode_raw, to_body};
use macula_infra::enrolment;
use macula_infra::nat::NatKind;
use macula_infra::nat::wire::{Candidates, Probe, ProbeKind, Report, Signal, Token};
use macula_tests::fuzz::{self, Choice, Message};
use macula_tests::seeds::{self, FailedSeed};
use serde_bytes::ByteBuf;
use test_needs::needs;

/// Number of mutants for each target.
const MUTANTS: u64 = 20_000;

/// The longest mutant, in bytes.
const MUTANT_LEN_MAX: usize = 4096;

/// Environment variable that makes the test write the corpus.
const WRITE_VARIABLE: &str = "MACULA_CORPUS_WRITE";

type Files = BTreeMap<&'static str, Vec<u8>>;

fn folder(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target)
}

/// Returns the corpus of a target, sorted by file name.
fn corpus(target: &str) -> Vec<(String, Vec<u8>)> {
    let mut files: Vec<_> = std::fs::read_dir(folder(target))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|ending| ending == "bin"))
        .map(|path| {
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            (name, std::fs::read(path).unwrap())
        })
        .collect();
    files.sort();
    assert!(!files.is_empty(), "{target} has no corpus");
    files
}

fn pick(entropy: &mut SeededRng, below: usize) -> usize {
    usize::try_from(entropy.gen_range(u64::try_from(below).unwrap())).unwrap()
}

/// Bytes that change more than others: limits of ranges, and first bytes of MessagePack and DER.
const TELLING: [u8; 24] = [
    0x00, 0x01, 0x02, 0x0f, 0x10, 0x1f, 0x20, 0x30, 0x7f, 0x80, 0x81, 0x82, 0x90, 0x91, 0xa0, 0xc0,
    0xc1, 0xc4, 0xc7, 0xd9, 0xdc, 0xdd, 0xdf, 0xff,
];

/// A file of the corpus with one to four changes.
fn mutant(seed: u64, corpus: &[(String, Vec<u8>)]) -> Vec<u8> {
    let mut entropy = SeededRng::from_seed(seed);
    let mut bytes = corpus[pick(&mut entropy, corpus.len())].1.clone();
    for _ in 0..=entropy.gen_range(4) {
        let at = pick(&mut entropy, bytes.len() + 1);
        let end = (at + 1 + pick(&mut entropy, 8)).min(bytes.len());
        match entropy.gen_range(8) {
            0 if at < end => bytes[at] ^= 1 << entropy.gen_range(8),
            1 | 2 if at < end => bytes[at] = TELLING[pick(&mut entropy, TELLING.len())],
            3 => bytes.insert(at, TELLING[pick(&mut entropy, TELLING.len())]),
            4 => drop(bytes.drain(at.min(end)..end)),
            5 => bytes.truncate(at),
            6 if at < end => {
                let again = bytes[at..end].to_vec();
                bytes.splice(at..at, again);
            }
            7 => {
                let other = &corpus[pick(&mut entropy, corpus.len())].1;
                let from = pick(&mut entropy, other.len() + 1);
                bytes.splice(at.., other[from..].iter().copied());
            }
            _ => bytes.insert(at, entropy.next_u64().to_be_bytes()[0]),
        }
    }
    bytes.truncate(MUTANT_LEN_MAX);
    bytes
}

fn smoke(target: &str, run: fn(&[u8])) -> Result<(), FailedSeed> {
    let corpus = corpus(target);
    corpus.iter().for_each(|(_, bytes)| run(bytes));
    seeds::check(MUTANTS, |seed| {
        run(&mutant(seed, &corpus));
        Ok(())
    })
}

#[test]
fn frame_decoder_handles_mutated_input() -> Result<(), FailedSeed> {
    smoke("frames", fuzz::frames)
}

#[test]
fn body_decoder_handles_mutated_input() -> Result<(), FailedSeed> {
    smoke("body", fuzz::body)
}

#[needs(slow_tier)]
#[test]
fn certificate_parser_handles_mutated_input() -> Result<(), FailedSeed> {
    smoke("certificate", fuzz::certificate)
}

#[test]
fn enrolment_token_parser_handles_mutated_input() -> Result<(), FailedSeed> {
    smoke("enrolment_token", enrolment::fuzz::token)
}

#[needs(slow_tier)]
#[test]
fn enrolment_request_parsers_handle_mutated_input() -> Result<(), FailedSeed> {
    smoke("enrolment_request", enrolment::fuzz::request)
}

#[needs(slow_tier)]
#[test]
fn revocation_list_parsers_handle_mutated_input() -> Result<(), FailedSeed> {
    smoke("revocation_lists", enrolment::fuzz::lists)
}

#[test]
fn admin_parsers_handle_mutated_input() -> Result<(), FailedSeed> {
    smoke("admin", macula_workload::admin::fuzz)
}

#[test]
fn gateway_http_parsers_handle_mutated_input() -> Result<(), FailedSeed> {
    smoke("gateway_http", macula_gateway::harness::fuzz_http)
}

/// The thread has the stack of tokio's threads. An optimized build decodes these values, and a debug build has to refuse them.
#[test]
fn deepest_stored_value_overflows_no_stack() {
    let read = || {
        for level in [&b"\x91"[..], b"\x81\xa1a"] {
            let deepest = [level.repeat(1_023), vec![0]].concat();
            if let Err(error) = macula_core::wire::decode::<serde_json::Value>(&deepest) {
                assert!(error.to_string().contains("nested too deeply"), "{error}");
            }
            fuzz::body(&deepest);
            macula_workload::admin::fuzz(&deepest);
        }
    };
    std::thread::Builder::new().stack_size(2 << 20).spawn(read).unwrap().join().unwrap();
}

#[test]
fn nat_traversal_handles_mutated_input() -> Result<(), FailedSeed> {
    smoke("nat", fuzz::nat)
}

#[test]
fn gateway_socket_handles_mutated_input() -> Result<(), FailedSeed> {
    smoke("gateway", macula_gateway::harness::fuzz)
}

/// Mutants are worth their time only if many of them are still read.
#[test]
fn mutator_produces_valid_and_invalid_bodies() {
    let bodies = corpus("body");
    let taken = (0..1000)
        .filter(|seed| {
            macula_core::wire::validate(&mutant(*seed, &bodies), &Limits::default()).is_ok()
        })
        .count();
    assert!((50..950).contains(&taken), "{taken} of 1000 are taken");
}

fn message() -> Message {
    Message {
        truth: true,
        signed: (-1, -200, -70_000, i64::MIN),
        unsigned: (200, 60_000, 70_000, u64::MAX),
        huge: u128::MAX,
        broken: (0.5, f64::NAN),
        letter: 'ß',
        text: "a text of more than thirty-one bytes".to_owned(),
        blob: ByteBuf::from([7; 40]),
        maybe: Some("maybe".to_owned()),
        list: (0..20).collect(),
        map: [("one".to_owned(), Some(1)), ("none".to_owned(), None)].into(),
        choice: Choice::Tuple("left".to_owned(), ByteBuf::from([1, 2])),
    }
}

fn body_files() -> Files {
    let body = |message: &Message| to_body(message, 65_536).unwrap().to_vec();
    let inner = Message { choice: Choice::Newtype(7), ..Message::default() };
    let others = vec![Choice::Unit, Choice::Newtype(1)];
    let nested =
        Message { choice: Choice::Struct { inner: Box::new(inner), others }, ..Message::default() };
    [
        ("default.bin", body(&Message::default())),
        ("full.bin", body(&message())),
        ("nested.bin", body(&nested)),
        ("reserved_key.bin", reserved_key()),
        ("empty_map.bin", vec![0x80]),
        ("extension.bin", vec![0x92, 0xd4, 1, 2, 0xc7, 3, 5, 1, 2, 3]),
        ("deep.bin", [&[0x91; 31][..], &[0x90]].concat()),
        ("bogus_length.bin", vec![0xc6, 0xff, 0xff, 0xff, 0xff, 1]),
        (
            "wide.bin",
            b"\xde\x00\x02\xa1a\xdc\x00\x01\xdb\x00\x00\x00\x01x\xa1b\xdd\0\0\0\x00".to_vec(),
        ),
    ]
    .into()
}

/// Returns a body of one level, in whose text a `serde_json::Value` would find forty.
fn reserved_key() -> Vec<u8> {
    let text = "[".repeat(40) + &"]".repeat(40);
    to_body(&BTreeMap::from([("$serde_json::private::RawValue", text)]), 4_096).unwrap().to_vec()
}

fn admin_files() -> Files {
    let forms = r#"[{"$bytes":"00ff"},{"$map":[[1,{"$int128":"-7"}]]},{"$msgpack":"9101"}]"#;
    let line = format!(r#"{{"command":"rpc_call","procedure":"a.b","question":{forms}}}"#);
    [
        ("line.bin", line.into_bytes()),
        ("call.bin", format!("rpc_call\na.b\n\n{{\"question\":{forms}}}").into_bytes()),
        ("query.bin", b"kv_range\n\nprefix=a%2F&max=7&keys_only=true\n".to_vec()),
        ("txn.bin", b"kv_txn\n\n\n{\"txn\":{\"then\":[{\"op\":\"get\",\"key\":\"a\"}]}}".to_vec()),
        ("value.bin", to_body(&message(), 4_096).unwrap().to_vec()),
        ("reserved_key.bin", reserved_key()),
        ("maps_as_keys.bin", [&[0x81; 16][..], &[0; 17]].concat()),
        ("deep.bin", [&[0x91; 130][..], &[0xd4, 1, 2]].concat()),
    ]
    .into()
}

fn gateway_http_files() -> Files {
    let view = |changing: &str| format!(r#"{{"text":"{}","a/~":{changing}}}"#, "x".repeat(200));
    let versions = [view(r#"[1,{"b":[]},3,4]"#), view(r#"[0.5,{"c":null}]"#)];
    let claims = |more: &str| {
        format!(r#"{{"iss":"app","aud":"app","sub":"ada","exp":4000000000,"more":{more}}}"#)
    };
    [
        ("versions.bin", versions.join("\n").into_bytes()),
        ("claims.bin", claims(r#"["a",{"b":1}]"#).into_bytes()),
        ("reserved_key.bin", claims(r#"{"$serde_json::private::RawValue":"[1]"}"#).into_bytes()),
        ("token_header.bin", br#"{"alg":"HS256","kid":"a","crit":["b"],"b":{}}"#.to_vec()),
        ("addresses.bin", b"192.0.2.7:80, [2001:db8::1], 10.0.0.1".to_vec()),
        ("forwarded.bin", br#"for="[2001:db8::1]:80";proto=https, For=10.0.0.1"#.to_vec()),
    ]
    .into()
}

fn frame_files() -> Files {
    let limits = Limits::default();
    let stream = |step: u8, bodies: &[&[u8]]| {
        let mut out = BytesMut::from(&[step][..]);
        for (id, body) in (1..).zip(bodies) {
            encode_raw(&mut out, MessageKind(0x10), HeaderFlags(1), id, body, &limits).unwrap();
        }
        out.to_vec()
    };
    let mut message_frame = BytesMut::from(&[5][..]);
    encode_frame(&mut message_frame, MessageKind(1), HeaderFlags(0), 9, &message(), &limits)
        .unwrap();
    let mut version = stream(3, &[b"\x01", b"\x02"]);
    version[1 + 16 + 1 + 4] = 9;
    [
        ("no_frame.bin", stream(0, &[])),
        ("one.bin", stream(1, &[b"\xa3one"])),
        ("three.bin", stream(17, &[b"\x80", b"", b"\xc4\x02\x01\x02"])),
        ("message.bin", message_frame.to_vec()),
        ("too_long.bin", stream(200, &[&[0; 1025]])),
        ("other_version.bin", version),
        ("truncated.bin", stream(9, &[b"\x01", b"\xa3one"])[..30].to_vec()),
    ]
    .into()
}

fn nat_files() -> Files {
    let (token, address) = (Token(7), ([192, 0, 2, 7], 7_400).into());
    let others = ["127.0.0.1:1", "224.0.0.1:1", "[::ffff:127.0.0.1]:1", "[2001:db8::1]:1"];
    let addresses =
        others.map(|other| other.parse().unwrap()).into_iter().chain([address]).collect();
    let candidates = Candidates { addresses, nat: NatKind::Symmetric, probed: Some(address) };
    let report = |report| to_body::<Report>(&report, 4_096).unwrap().to_vec();
    let node = Keypair::from_seed([2; 32]).node_id();
    [
        ("ping.bin", Probe { kind: ProbeKind::Ping, token, nonce: 9 }.encode()),
        ("observed.bin", report(Report::Observed { address })),
        ("check.bin", report(Report::Check { token, port: Some(7_400) })),
        ("confirm.bin", report(Report::Confirm { token, node, ip: address.ip() })),
        (
            "offer.bin",
            to_body(&Signal::Offer { token, candidates, failures: 1 }, 4_096).unwrap().to_vec(),
        ),
    ]
    .into()
}

fn gateway_files() -> Files {
    let hello = r#"{"type":"hello","token":"ada","session":"0123456789abcdef"}"#;
    let socket = |lines: &[&str]| format!("{hello}\n{}\n", lines.join("\n")).into_bytes();
    let call =
        |id: u8, body: &str| format!(r#"{{"type":"call","id":{id},"route":"r","body":{body}}}"#);
    let open = |id: u8| format!(r#"{{"type":"open","id":{id},"route":"r","to":"a","slots":2}}"#);
    let numbers = call(1, r#"[-9007199254740991,3.4e38,{"7":{"Ok":"\u00df"},"8":{"Err":null}}]"#);
    let resent = call(2, r#"1,"resend":true,"done_below":2,"timeout_ms":18446744073709551615"#);
    let deep = call(1, &format!(r#"{}"\"[\\"{}"#, "[".repeat(24), "]".repeat(24)));
    let reserved = call(2, r#"{"\u0024serde_json::private::RawValue":"[1]"}"#);
    let result = r#"{"type":"result","id":1,"claim":1,"error":"e","snooze_ms":5}"#;
    let (token, end) = (r#"{"type":"token","token":"ada"}"#, r#"{"type":"end","id":1}"#);
    [
        ("calls.bin", socket(&[&numbers, &resent, &call(3, "{}"), "reply", &resent])),
        ("nested.bin", socket(&[&deep, &reserved, "reply", "reply"])),
        ("streams.bin", socket(&[&open(1), &open(2), &open(3), end, "fail", &open(1)])),
        ("work.bin", socket(&[&open(1), "job", result, result, "job", "abort", "abort"])),
        ("renewal.bin", socket(&["wait\nwait", token, &open(1), &"wait\n".repeat(4), &resent])),
        ("move.bin", socket(&["drain", "cancel", &resent, "drain", "wait", "reply", end])),
        ("rate.bin", socket(&[&[r#"{"type":"ping"}"#; 9].join("\n"), "wait"])),
    ]
    .into()
}

fn certificate_files() -> Files {
    let valid = Validity {
        not_before: Duration::from_secs(1_700_000_000),
        not_after: Duration::from_secs(1_800_000_000),
    };
    let node = Keypair::from_seed([2; 32]);
    let authority = Authority::with_key("example", Keypair::from_seed([1; 32]), valid).unwrap();
    let leaf = authority.issue(node.node_id(), valid, &["worker", "admin"]).unwrap();
    let list = authority.revocation_list(&[], 1, valid).unwrap();
    let bundle = [authority.certificate().to_pem(), leaf.to_pem()].concat();
    [
        ("authority.bin", authority.certificate().der().to_vec()),
        ("leaf.bin", leaf.der().to_vec()),
        ("self_signed.bin", self_signed(&node, valid).unwrap().der().to_vec()),
        ("bundle_pem.bin", bundle.into_bytes()),
        ("revocations_pem.bin", crl_to_pem(&list).into_bytes()),
    ]
    .into()
}

/// Writes the corpus if the environment variable is set. Certificates have random serial numbers,
/// so only their names are compared.
#[test]
fn corpus_matches_its_generator() {
    let made = [
        ("admin", admin_files()),
        ("gateway_http", gateway_http_files()),
        ("body", body_files()),
        ("frames", frame_files()),
        ("certificate", certificate_files()),
        ("nat", nat_files()),
        ("gateway", gateway_files()),
        ("enrolment_token", enrolment::fuzz::token_corpus()),
        ("enrolment_request", enrolment::fuzz::request_corpus()),
        ("revocation_lists", enrolment::fuzz::lists_corpus()),
    ];
    let with_certificates = ["certificate", "enrolment_request", "revocation_lists"];
    for (target, files) in made {
        if std::env::var_os(WRITE_VARIABLE).is_some() {
            std::fs::create_dir_all(folder(target)).unwrap();
            for (name, bytes) in &files {
                std::fs::write(folder(target).join(name), bytes).unwrap();
            }
        }
        let kept = corpus(target);
        let names: Vec<&str> = kept.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, files.keys().copied().collect::<Vec<_>>(), "{target}");
        for (name, bytes) in kept.iter().filter(|_| !with_certificates.contains(&target)) {
            assert_eq!(bytes, &files[name.as_str()], "{target}/{name} is old: {WRITE_VARIABLE}=1");
        }
    }
}
