//! Files of a node as programs on Windows save them.

use macula_core::identity::file::write_secret;
use serde_json::json;

use crate::{Folders, Running, assert_echo, macula, run, text, until_done};

fn marked(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
}

pub(super) fn utf8(text: &str) -> Vec<u8> {
    marked(text).into()
}

pub(super) fn utf16(text: &str) -> Vec<u8> {
    marked(text).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn save_again(path: &str, encode: fn(&str) -> Vec<u8>) {
    std::fs::write(path, encode(&std::fs::read_to_string(path).unwrap())).unwrap();
}

#[test]
fn node_reads_all_its_files_with_a_byte_order_mark() {
    for encode in [utf8, utf16] {
        let folders = Folders::new("encodings-node");
        let id = folders.init("a", None);
        let at = |name: &str| folders.at(&format!("a/{name}"));
        let https = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let url = format!("host='{}' user=app", folders.at("no-database"));
        for (name, content) in [
            ("https.pem", https.cert.pem().as_str()),
            ("https.key", &https.signing_key.serialize_pem()),
            ("admin.token", "0123456789abcdef\n"),
            ("counters.json", r#"{"kept": 7}"#),
            ("postgres.url", &url),
        ] {
            write_secret(at(name).as_ref(), content).unwrap();
        }
        for file in std::fs::read_dir(at("")).unwrap() {
            save_again(file.unwrap().path().to_str().unwrap(), encode);
        }
        let mut sets = vec![
            "admin.listen=127.0.0.1:0".to_owned(),
            format!("admin.certificate={}", at("https.pem")),
            format!("admin.key={}", at("https.key")),
        ];
        if cfg!(feature = "postgres") {
            sets.push(format!("entities.postgres_url_file={}", at("postgres.url")));
        }
        let sets: Vec<_> = sets.iter().map(String::as_str).collect();
        let node = Running::start_with(&folders, "a", id, &sets);
        let console = until_done(&folders, "a", &["console"]);
        assert!(
            console.starts_with("https://") && console.ends_with("=0123456789abcdef"),
            "{console}"
        );
        let doctor = text(&run(&folders, "a", &["doctor"]).stdout);
        assert!(!doctor.contains("restore the file"), "{doctor}");
        folders.init("b", Some("a"));
        node.stop();
        assert!(std::fs::read_to_string(at("counters.json")).unwrap().contains("kept"));
    }
}

#[test]
fn join_token_is_the_same_in_each_encoding() {
    let folders = Folders::new("encodings-join");
    let (id, _) = (folders.init("a", None), folders.init("b", Some("a")));
    let token = |name: &str, encode| {
        write_secret(folders.at(name).as_ref(), "0123456789abcdef\n").unwrap();
        save_again(&folders.at(name), encode);
        format!("tls.join_token_file={}", folders.at(name))
    };
    let node =
        Running::start_with(&folders, "a", id, &["tls.trust=node-id", &token("wide", utf16)]);
    std::fs::write(folders.at("argument"), utf16("7")).unwrap();
    let mut call = macula(&["call", &node.node, "node/ping", "@argument", "--config", "b"]);
    call.args(["--at", &node.address.to_string(), "--timeout", "30s"]).current_dir(&folders.path);
    call.args(["--set", "tls.trust=node-id", "--set", &token("marked", utf8)]);
    assert_echo(&call.output().unwrap(), &node, &json!(7));
}
