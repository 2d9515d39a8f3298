//! Secrets that were planted by the usual mistakes are in no error, log, status or bundle.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use data_encoding::HEXLOWER;
use serde_json::Value;

use super::{Folders, Polling, Running, macula, run, text};

const SECRET: &str = "Planted7Secret4Kx9Tw2Zq";

#[test]
fn outputs_have_no_planted_secret() {
    let folders = Folders::new("secrets");
    let node = folders.init("a", None);
    plant_in_configuration(&folders);
    plant_in_secret_files(&folders);
    plant_in_running_node(&folders, node);
}

/// Asserts that an output has no secret: not as text, in hexadecimal, or as a list of decimal bytes.
#[track_caller]
fn assert_hidden(output: &str, secret: &str) {
    let searched = output.to_lowercase().replace([' ', '\n'], "");
    let decimal: Vec<String> = secret.bytes().map(|byte| byte.to_string()).collect();
    for form in [secret.to_lowercase(), HEXLOWER.encode(secret.as_bytes()), decimal.join(",")] {
        assert!(!searched.contains(&form), "{form} is in: {output}");
    }
}

/// Asserts that a command fails, and that its output has `words` and no secret.
#[track_caller]
fn fails(command: &mut Command, words: &str) {
    let output = command.output().unwrap();
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(!output.status.success() && printed.contains(words), "{command:?}: {printed}");
    assert_hidden(&printed, SECRET);
}

/// Returns a key in PEM, with `separator` for its line breaks.
fn key(separator: &str) -> String {
    ["-----BEGIN PRIVATE KEY-----", SECRET, "-----END PRIVATE KEY-----"].join(separator)
}

fn plant_in_configuration(folders: &Folders) {
    let check = || macula(&["config", "check", "--json", &folders.configuration("a")]);
    let url = format!("postgresql://shop:{SECRET}@127.0.0.1/shop");
    for (set, words) in [
        (format!("admin.key={}", key("\n")), "`key` must be a path"),
        (format!("admin.key={}", key(" ")), "`key` must be a path"),
        (format!("entities.postgres_url_file={url}"), "`postgres_url_file` must be a path"),
        (format!("admin.tokens={SECRET}"), "`tokens` must be an array"),
        (format!("tls.reveal_join_token={SECRET}"), "must be true or false"),
        (format!("{SECRET}=="), "unknown key"),
        (SECRET.to_owned(), "not an assignment"),
    ] {
        fails(check().args(["--set", &set]), words);
        fails(check().env("MACULA_SET", &set), words);
    }
    let file = folders.at("unquoted.toml");
    fs::write(&file, format!("[tls]\njoin_token_file = {SECRET}\n")).unwrap();
    fails(&mut macula(&["config", "check", &file]), "put strings in quotes");
}

fn plant_in_secret_files(folders: &Folders) {
    let config = folders.configuration("a");
    let check = || macula(&["run", "--check", "--config", &config]);
    let token = format!("tls.trust=node-id;tls.join_token_file={SECRET}");
    fails(check().env("MACULA_SET", token), "tls.join_token_file");
    let init = ["init", &folders.at("b"), "--passphrase-file", SECRET];
    fails(&mut macula(&init), "--passphrase-file");
    if cfg!(feature = "postgres") {
        let file = folders.at("postgres.url");
        let url = format!("jdbc:postgresql://shop:{SECRET}@127.0.0.1/shop?sslmode=require");
        fs::write(&file, url).unwrap();
        let set = format!("entities.postgres_url_file={file};admin.listen=none");
        let mut node = macula(&["run", "--config", &config]);
        fails(node.env("MACULA_SET", set), "invalid connection string");
    }
    if cfg!(feature = "opentelemetry") {
        let variable = "OTEL_EXPORTER_OTLP_ENDPOINT";
        fails(check().env(variable, format!("http://shop:{SECRET} @127.0.0.1")), variable);
        let mut command = check();
        command.env(variable, "https://127.0.0.1:0");
        command.env("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", folders.at("a/node.pem"));
        fails(command.env("OTEL_EXPORTER_OTLP_CLIENT_KEY", key("\n")), "CLIENT_KEY: cannot read");
    }
}

/// Starts a node that logs at the level `debug`. Its endpoint has a damaged key, and its collector never responds.
fn start(folders: &Folders, node: String) -> Running {
    let config = folders.configuration("a");
    let commented = fs::read_to_string(&config).unwrap() + &format!("# password: {SECRET}\n");
    fs::write(&config, commented).unwrap();
    fs::write(folders.at("tls.key"), key(" ")).unwrap();
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://shop:{SECRET}@{}", collector.local_addr().unwrap());
    std::thread::spawn(move || collector.incoming().for_each(drop));
    let mut command = macula(&["run", "--config", &config]);
    for set in [
        "admin.listen=127.0.0.1:0".to_owned(),
        format!("admin.certificate={}", folders.at("a/node.pem")),
        format!("admin.key={}", folders.at("tls.key")),
        format!("tls.join_token_file={SECRET}"),
    ] {
        command.args(["--set", &set]);
    }
    command.env("MACULA_LOG", "debug").env("NO_PROXY", "127.0.0.1");
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint).env("OTEL_BSP_SCHEDULE_DELAY", "50");
    Running::run(command, node)
}

fn plant_in_running_node(folders: &Folders, node: String) {
    let node = start(folders, node);
    let mut outputs: Vec<String> = node.early.take().into();
    let export = cfg!(feature = "opentelemetry").then_some("ExportError");
    for words in ["not valid PEM"].into_iter().chain(export) {
        Polling::DEFAULT.until(&format!("the log has {words:?}"), || {
            outputs.extend(node.log.try_iter());
            let is_logged = outputs.iter().any(|line| line.contains(words));
            if is_logged { Ok(()) } else { Err(outputs.join("\n")) }
        });
    }
    let file = folders.at("bundle.json");
    let commands: [&[&str]; 5] =
        [&["status"], &["tree"], &["doctor"], &["config", "show"], &["bundle", &file]];
    for words in commands {
        let output = run(folders, "a", words);
        assert!(!output.stdout.is_empty(), "{words:?}: {}", text(&output.stderr));
        outputs.extend([text(&output.stdout), text(&output.stderr)]);
    }
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let bundle = fs::read_to_string(&file).unwrap();
    let fields: Value = serde_json::from_str(&bundle).unwrap();
    let settings = fields["configuration"].as_str().unwrap();
    assert!(settings.contains("admin.listen = \"127.0.0.1:0\""), "{settings}");
    outputs.push(bundle);
    outputs.extend(node.log.try_iter());
    node.stop();

    let outputs = outputs.join("\n");
    assert_hidden(&outputs, SECRET);
    for name in ["a/node.key", "a/realm.key", "a/admin.token"] {
        let content = fs::read_to_string(folders.at(name)).unwrap();
        assert_hidden(&outputs, content.lines().find(|line| !line.starts_with('-')).unwrap());
    }
}
