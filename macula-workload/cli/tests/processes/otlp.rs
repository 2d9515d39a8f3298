//! Traces of calls and messages, as a collector of OpenTelemetry gets them from several processes.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use flate2::read::GzDecoder;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message as _;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

use super::child::KillOnDrop;
use super::{Folders, Running, macula, text};

/// A span, and the resource of the process that has sent it.
type Exported = (BTreeMap<String, String>, Span);

/// Number of spans that wait for the test.
const SPANS_MAX: usize = 65_536;

/// A server that takes what is exported.
struct Collector {
    endpoint: String,
    spans: Receiver<Exported>,
}

impl Collector {
    /// Starts a collector. With TLS, it takes only requests in gzip.
    fn start(tls: Option<Arc<ServerConfig>>) -> Self {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let endpoint = format!("{scheme}://{}", server.local_addr().unwrap());
        let (found, spans) = sync_channel(SPANS_MAX);
        std::thread::spawn(move || {
            for client in server.incoming() {
                let (client, found) = (client.unwrap(), found.clone());
                let tls = tls.clone().map(|config| ServerConnection::new(config).unwrap());
                std::thread::spawn(move || match tls {
                    Some(tls) => serve(StreamOwned::new(tls, client), true, &found),
                    None => serve(client, false, &found),
                });
            }
        });
        Self { endpoint, spans }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = macula(arguments);
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", &self.endpoint);
        command.env("OTEL_BSP_SCHEDULE_DELAY", "50");
        // The system has no authorities, as in a minimal container.
        command.env("SSL_CERT_FILE", "/dev/null").env_remove("SSL_CERT_DIR");
        command.env("NO_PROXY", "127.0.0.1");
        command
    }

    /// Waits until a span with one name and a child of it with another were exported.
    fn pair(&self, parent: &str, child: &str) -> [Exported; 2] {
        let mut all: Vec<Exported> = Vec::new();
        loop {
            all.push(self.spans.recv_timeout(super::WAIT_TIMEOUT).unwrap_or_else(|reason| {
                panic!("{reason}: no {child} within a {parent}: {all:?}");
            }));
            let children = all.iter().filter(|(_, span)| span.name == child);
            for child in children {
                let is_parent = |(_, span): &&Exported| {
                    span.name == parent
                        && span.span_id == child.1.parent_span_id
                        && span.trace_id == child.1.trace_id
                };
                if let Some(parent) = all.iter().find(is_parent) {
                    return [parent.clone(), child.clone()];
                }
            }
        }
    }
}

/// Answers the requests of one process.
fn serve(client: impl Read + Write, is_gzip: bool, found: &SyncSender<Exported>) {
    let mut requests = BufReader::new(client);
    loop {
        let (mut len, mut head) = (0, String::new());
        loop {
            let mut line = String::new();
            if requests.read_line(&mut line).unwrap_or(0) == 0 {
                return;
            }
            if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                len = value.trim().parse().unwrap();
            }
            head.push_str(&line);
            if line == "\r\n" {
                break;
            }
        }
        assert!(head.starts_with("POST /v1/traces "), "{head}");
        let mut body = vec![0; len];
        requests.read_exact(&mut body).unwrap();
        assert_eq!(head.to_lowercase().contains("content-encoding: gzip"), is_gzip, "{head}");
        if is_gzip {
            let compressed = std::mem::take(&mut body);
            GzDecoder::new(&*compressed).read_to_end(&mut body).unwrap();
        }
        for of_process in ExportTraceServiceRequest::decode(&*body).unwrap().resource_spans {
            let attributes = of_process.resource.unwrap().attributes;
            let attributes =
                attributes.into_iter().filter_map(|attribute| match attribute.value?.value? {
                    Value::StringValue(value) => Some((attribute.key, value)),
                    _ => None,
                });
            let resource: BTreeMap<_, _> = attributes.collect();
            for span in of_process.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                // The test may be over.
                drop(found.try_send((resource.clone(), span)));
            }
        }
        requests.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
    }
}

#[test]
fn traces_of_calls_and_messages_cross_processes() {
    let collector = Collector::start(None);
    let folders = Folders::new("otlp");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    folders.init("guest", Some("a"));
    let start = |name: &str, node, sets: &[&str]| {
        let config = folders.configuration(name);
        let mut command = collector.command(&["run", "--config", &config]);
        command.args(sets.iter().flat_map(|set| ["--set", set]));
        Running::run(command, node)
    };
    let a = start("a", a, &[]);
    let b = start("b", b, &[&format!("mesh.seeds={}", a.address)]);
    b.wait_for_log(&format!("joined node={}", a.node));

    let (config, at) = (folders.configuration("guest"), a.address.to_string());
    let call = ["call", &a.node, "node/ping", "7", "--config", &config, "--at", &at];
    let output = collector.command(&call).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let [(caller, _), (handler, _)] = collector.pair("call", "serve");
    assert_eq!(caller["service.name"], "macula");
    assert_eq!(handler["service.instance.id"], "a");

    let config = folders.configuration("b");
    let follower = KillOnDrop(macula(&["sub", "room.*", "--config", &config]).spawn().unwrap());
    let config = folders.configuration("a");
    let publish = ["pub", "room.1", "hello", "--at-least-once", "--config", &config];
    while !text(&macula(&publish).output().unwrap().stdout).contains("delivered to 1 subscriber") {}
    let [(publisher, _), (receiver, _)] = collector.pair("publish", "receive");
    assert_eq!(publisher["service.instance.id"], "a");
    assert_eq!(receiver["service.instance.id"], "b");
    drop(follower);
    [b, a].into_iter().for_each(Running::stop);
}

/// Writes a self-signed certificate for loopback and its key, as `NAME.pem` and `NAME.key`.
fn certificate(folders: &Folders, name: &str) -> rcgen::CertifiedKey<rcgen::KeyPair> {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(folders.at(&format!("{name}.pem")), made.cert.pem()).unwrap();
    std::fs::write(folders.at(&format!("{name}.key")), made.signing_key.serialize_pem()).unwrap();
    made
}

/// Starts a collector that presents `collector.pem`, and requires `client.pem` of its clients.
fn secure_collector(folders: &Folders) -> Collector {
    let (own, client) = (certificate(folders, "collector"), certificate(folders, "client"));
    let mut clients = RootCertStore::empty();
    clients.add(client.cert.der().clone()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(clients.into(), provider.clone());
    let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    let config =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.unwrap().with_client_cert_verifier(verifier.build().unwrap());
    let config = config.with_single_cert(vec![own.cert.der().clone()], key.into()).unwrap();
    Collector::start(Some(Arc::new(config)))
}

#[test]
fn traces_are_exported_over_https_with_gzip_only_to_trusted_collector() {
    let folders = Folders::new("otlp-https");
    let collector = secure_collector(&folders);
    let start = |name: &str, variable: &str, authorities: &str| {
        let node = folders.init(name, None);
        let mut command = collector.command(&["run", "--config", &folders.configuration(name)]);
        command.env("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip");
        command.env("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", folders.at("client.pem"));
        command.env("OTEL_EXPORTER_OTLP_TRACES_CLIENT_KEY", folders.at("client.key"));
        command.env(variable, folders.at(authorities));
        Running::run(command, node)
    };
    let distrustful = start("distrustful", "OTEL_EXPORTER_OTLP_CERTIFICATE", "client.pem");
    distrustful.wait_for_log("ExportError");
    distrustful.stop();
    assert!(collector.spans.try_recv().is_err(), "an untrusted collector got spans");
    for (name, variable) in [("own", "OTEL_EXPORTER_OTLP_CERTIFICATE"), ("system", "SSL_CERT_FILE")]
    {
        let node = start(name, variable, "collector.pem");
        let sender = || collector.spans.recv_timeout(super::WAIT_TIMEOUT).unwrap().0;
        while sender()["service.instance.id"] != name {}
        node.stop();
    }
}

#[test]
fn node_does_not_start_with_invalid_settings_of_exporter() {
    let folders = Folders::new("otlp-invalid");
    let collector = secure_collector(&folders);
    folders.init("a", None);
    let [pem, key, missing] = ["client.pem", "client.key", "missing"].map(|name| folders.at(name));
    let cases: [(&[(&str, &str)], &str); 5] = [
        (&[], "the authorities of the system"),
        (&[("CERTIFICATE", &missing)], "OTEL_EXPORTER_OTLP_CERTIFICATE: cannot read"),
        (&[("CERTIFICATE", &key)], "has no certificate in PEM"),
        (&[("CLIENT_KEY", &key)], "set both"),
        (&[("CLIENT_CERTIFICATE", &pem), ("CLIENT_KEY", &pem)], "not a certificate and a key"),
    ];
    for (settings, expected) in cases {
        let mut command = collector.command(&["run", "--config", &folders.configuration("a")]);
        for (setting, value) in settings {
            command.env(format!("OTEL_EXPORTER_OTLP_{setting}"), value);
        }
        let output = command.output().unwrap();
        let printed = text(&output.stderr);
        assert!(
            output.status.code() == Some(2) && printed.contains(expected),
            "{settings:?}: {printed}"
        );
    }
}
