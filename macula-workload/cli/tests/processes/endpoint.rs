//! The admin endpoint of a node: who is refused, what is reported, and what operators can do.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use macula_workload::topic::Topic;
use macula_workload::{Config, Node};
use serde_json::{Value, json};
use test_needs::needs;

use super::health::until_found;
use super::http::{self, Response};
use super::{
    Folders, Polling, Running, WAIT_TIMEOUT, consensus, macula, run, run_json, text, until_done,
};

/// Admin endpoint of a running node.
pub(super) struct Endpoint {
    pub(super) address: String,
    pub(super) token: String,
}

impl Endpoint {
    pub(super) fn of(folders: &Folders, name: &str) -> Self {
        // The start of a node does not wait for its endpoint, which first writes its token to the disk.
        let url = Polling::DEFAULT.until("the endpoint listens", || {
            // The exit code says whether the node is ready, which is not required here.
            let status = run(folders, name, &["status", "--json"]);
            let status: Value = serde_json::from_slice(&status.stdout).unwrap();
            let url = status["endpoint"].as_str().map(str::to_owned);
            url.ok_or(status)
        });
        let address = url.trim_start_matches("http://").to_owned();
        let token = std::fs::read_to_string(folders.path.join(name).join("admin.token")).unwrap();
        Self { address, token: token.trim().to_owned() }
    }

    fn ask(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
        http::ask(&self.address, method, path, headers, body)
    }

    /// Reads a path. Probes and metrics are read without the token.
    pub(super) fn get(&self, path: &str) -> Response {
        if path.starts_with("/api") {
            self.change("GET", path, &"")
        } else {
            self.ask("GET", path, &[], "")
        }
    }

    pub(super) fn change(&self, method: &str, path: &str, body: &impl ToString) -> Response {
        let token = format!("Bearer {}", self.token);
        self.ask(method, path, &[("authorization", &token)], &body.to_string())
    }

    pub(super) fn until_ready(&self) {
        Polling::DEFAULT.interval_ms(5).until("the node is ready", || {
            let response = self.get("/readyz");
            if response.status == 200 { Ok(()) } else { Err(response.body) }
        });
    }

    /// The number of calls that a name of this node has got.
    fn calls(&self, name: &str) -> u64 {
        let answer = self.get("/api/v1/procedures").json();
        let served = answer["served"].as_array().unwrap();
        served.iter().find(|served| served["name"] == name).unwrap()["calls"].as_u64().unwrap()
    }
}

#[needs(slow_tier)]
#[test]
fn endpoint_refuses_unauthorized_foreign_oversized_and_slow_requests() {
    let folders = Folders::new("endpoint-guard");
    let a = folders.init("a", None);
    let a = Running::start(&folders, "a", a);
    let endpoint = Endpoint::of(&folders, "a");
    assert_eq!(endpoint.get("/healthz").status, 200);
    assert_eq!(endpoint.get("/api/v1/peers").json()["peers"], json!([]));

    // A slow client does not keep others from their answers. It is cut off while the rest of the test runs.
    let slow = std::thread::spawn({
        let address = endpoint.address.clone();
        move || {
            let mut client = TcpStream::connect(address).unwrap();
            client.write_all(b"GET /healthz HTTP/1.1\r\nhost: local").unwrap();
            let mut answer = Vec::new();
            client.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
            // The server may reset the connection.
            drop(client.read_to_end(&mut answer));
            !answer.starts_with(b"HTTP/1.1 200")
        }
    });
    let restart = "/api/v1/tree/restart/platform/replicator/registers";
    assert_eq!(endpoint.ask("POST", restart, &[], "").status, 401);
    assert_eq!(endpoint.ask("POST", restart, &[("authorization", "Bearer wrong")], "").status, 401);
    let rebound = endpoint.ask("GET", "/api/v1/peers", &[("host", "rebound.example.org")], "");
    assert_eq!(rebound.status, 403, "{}", rebound.body);
    let foreign = endpoint.ask("GET", "/api/v1/peers", &[("origin", "http://example.org")], "");
    assert_eq!(foreign.status, 403, "{}", foreign.body);
    let token = format!("Bearer {}", endpoint.token);
    let foreign = [("origin", "http://example.org"), ("authorization", token.as_str())];
    assert_eq!(endpoint.ask("POST", restart, &foreign, "").status, 403);
    let large = format!("{{\"value\": \"{}\"}}", "x".repeat(9 << 20));
    let large = endpoint.ask("PUT", "/api/v1/kv/large", &[("authorization", &token)], &large);
    assert_eq!(large.status, 413, "{}", large.body);
    let unknown = endpoint.get("/api/v1/kv?prefx=a");
    assert_eq!((unknown.status, unknown.body.contains("prefix")), (400, true), "{}", unknown.body);
    assert_eq!(endpoint.get("/nothing").status, 404);

    let restarted = endpoint.change("POST", restart, &json!({}));
    assert_eq!(restarted.json()["incarnation"], 2, "{}", restarted.body);
    assert!(slow.join().unwrap(), "a request that was never finished was answered");
    a.stop();
}

/// Sends the head of a request, and returns the status code with the open connection.
fn send_head(endpoint: &Endpoint, head: &str) -> (u16, TcpStream) {
    let mut client = TcpStream::connect(&endpoint.address).unwrap();
    client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    client.write_all(format!("{head}\r\n\r\n").as_bytes()).unwrap();
    let mut start = [0; 12];
    client.read_exact(&mut start).unwrap();
    (text(&start[9..]).parse().unwrap(), client)
}

#[needs(slow_tier)]
#[test]
fn endpoint_at_its_limits_serves_probes_and_operators_and_leaves_files_to_the_node() {
    let folders = Folders::new("endpoint-limits");
    let a = folders.init("a", None);
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -n 256; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_macula")]);
    command.args(["run", &folders.at("a"), "--set", "admin.streams_max=70"]);
    let node = Running::run(command, a);
    let endpoint = Endpoint::of(&folders, "a");
    endpoint.until_ready();
    let stream = |path: &str| {
        send_head(
            &endpoint,
            &format!(
                "GET {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}",
                endpoint.token
            ),
        )
    };
    let watch = || stream("/api/v1/watch/kv?prefix=w");
    let mut watches: Vec<_> = (0..70).map(|_| watch()).collect();
    assert!(watches.iter().all(|(status, _)| *status == 200));
    let head = BufReader::new(&watches[0].1).lines().map(Result::unwrap);
    let head = Vec::from_iter(head.take_while(|line| !line.is_empty()));
    assert!(head.contains(&"content-type: text/event-stream; charset=utf-8".into()), "{head:?}");
    let refused = endpoint.get("/api/v1/watch/kv?prefix=w");
    assert!(
        refused.status == 503 && refused.body.contains("admin.streams_max"),
        "{}",
        refused.body
    );

    let _idle: Vec<_> = (0..300).map(|_| TcpStream::connect(&endpoint.address).unwrap()).collect();
    for head in ["GET /readyz HTTP/1.0", "OPTIONS /healthz HTTP/1.0", "GET /metrics HTTP/1.0"] {
        assert_eq!(send_head(&endpoint, head).0, 200, "{head}");
    }
    let open = std::fs::read_dir(format!("/proc/{}/fd", node.process.id())).unwrap().count();
    assert!(open < 200, "{open} files are open");
    assert_eq!(stream("/api/v1/events").0, 200);
    run_json(&["kv", "put", "w", "1", "--json", "--config", &folders.at("a")]);
    let mut command = macula(&["kv", "watch", "w", "--after", "0", "--count", "1"]);
    let watched = command.args(["--config", &folders.at("a")]).output().unwrap();
    assert!(watched.status.success(), "{watched:?}");
    // The oldest connection is a stream, and is still open.
    let mut lines = BufReader::new(&mut watches[0].1).lines();
    assert!(lines.any(|line| line.unwrap() == "event: message"));

    assert_eq!(until_found(&endpoint, "admin_limit", || drop(watch())), 200);
    node.stop();
}

#[test]
fn public_metrics_over_plain_http_expose_nothing_else() {
    let folders = Folders::new("endpoint-public");
    let a = folders.init("a", None);
    let sets = ["admin.listen=0.0.0.0:0", "admin.public_metrics=true"];
    let node = Running::start_with(&folders, "a", a, &sets);
    let mut endpoint = Endpoint::of(&folders, "a");
    endpoint.address = endpoint.address.replace("0.0.0.0", "127.0.0.1");
    endpoint.until_ready();
    assert_eq!(endpoint.get("/readyz").body, r#"{"ready":true}"#);
    assert!(endpoint.get("/metrics").body.contains("macula_node_ready 1"));
    for (method, path) in [("GET", "/console"), ("GET", "/api/v1/peers"), ("PUT", "/api/v1/kv/a")] {
        let answer = endpoint.change(method, path, &json!({}));
        assert_eq!(answer.status, 403, "{path}: {}", answer.body);
    }
    let console = macula(&["console", "--config", &folders.at("a")]).output().unwrap();
    assert!(text(&console.stderr).contains("only metrics and probes"), "{console:?}");
    node.stop();
}

#[test]
fn endpoint_answers_every_operation_of_openapi_document() {
    let folders = Folders::new("endpoint-document");
    let a = folders.init("a", None);
    // In a cluster that has never had a host of entities, each repair would wait for one.
    let mut host =
        macula(&["run", "--host-bench-entities", "--config", &folders.configuration("a")]);
    host.args(["--set", "transport.listen=127.0.0.1:0", "--set", "admin.listen=127.0.0.1:0"]);
    let a = Running::run(host, a);
    let endpoint = Endpoint::of(&folders, "a");
    let put = endpoint.change("PUT", "/api/v1/kv/a/b", &json!({ "value": "1" }));
    assert_eq!(put.status, 200, "{}", put.body);
    assert_eq!(endpoint.get("/api/v1/kv/a/b").json()["value"], "1");
    // `macula init` leaves only the node's own state open.
    let anonymous =
        ["/api/v1/status", "/api/v1/kv/a/b"].map(|path| endpoint.ask("GET", path, &[], "").status);
    assert_eq!(anonymous, [200, 401]);
    let document = endpoint.get("/api/v1/openapi.json").json();
    let mut asked = 0;
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let answers = operation["responses"].as_object().unwrap();
            let is_stream = answers["200"]["content"].get("text/event-stream").is_some();
            // Operations that stop this node for good or wait for others.
            let is_final = ["/api/v1/drain", "/api/v1/raft/"].iter().any(|of| path.starts_with(of));
            if is_stream || is_final {
                continue;
            }
            let example = path
                .replace("{key}", "a/b")
                .replace("{lease}", "1")
                .replace("{path}", "platform/none");
            let example = example.replace("{space}", "any").replace(['{', '}'], "");
            let answer = endpoint.change(&method.to_uppercase(), &example, &json!({}));
            assert!(
                answers.contains_key(&answer.status.to_string()),
                "{method} {path}: {} {}",
                answer.status,
                answer.body
            );
            assert_ne!(answer.status, 401, "{method} {path}");
            asked += 1;
        }
    }
    assert!(asked > 30, "{asked} operations");
    a.stop();
}

#[test]
fn readyz_names_each_subsystem_that_does_not_run() {
    let folders = Folders::new("endpoint-ready");
    let a = folders.init("a", None);
    let a = Running::start(&folders, "a", a);
    let endpoint = Endpoint::of(&folders, "a");
    endpoint.until_ready();
    let paths = [
        "infrastructure/pool/policy",
        "infrastructure/services/membership",
        "infrastructure/services/dht",
        "infrastructure/services/names",
        "infrastructure/services/pubsub",
        "platform/consensus/raft",
        "platform/consensus/kv",
        "platform/consensus/election",
        "platform/consensus/join",
        "platform/replicator/registers",
        "platform/replicator/crdt",
    ];
    for path in paths {
        let stopped = endpoint.change("POST", &format!("/api/v1/tree/stop/{path}"), &json!({}));
        assert_eq!(stopped.status, 200, "{path}: {}", stopped.body);
        // The state is read for each answer, so no time goes by.
        let answer = endpoint.get("/readyz");
        let name = path.rsplit('/').next().unwrap();
        assert_eq!(answer.status, 503, "{path}");
        assert!(
            answer.body.contains(&format!("\"subsystem\":\"{name}\"")),
            "{path}: {}",
            answer.body
        );
        let output = macula(&["status", "--config", &folders.configuration("a")]).output().unwrap();
        assert_eq!(
            (output.status.code(), text(&output.stderr).contains(name)),
            (Some(1), true),
            "{path}"
        );
        let started = endpoint.change("POST", &format!("/api/v1/tree/restart/{path}"), &json!({}));
        assert_eq!(started.status, 200, "{path}: {}", started.body);
        endpoint.until_ready();
    }
    a.stop();
}

#[test]
fn rpc_callers_lose_no_call_when_provider_is_drained() {
    let folders = Folders::new("endpoint-drain");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    folders.init("caller", Some("a"));
    let a = Running::start(&folders, "a", a);
    let seed = format!("mesh.seeds={}", a.address);
    let b = Running::start_with(&folders, "b", b, &[&seed]);
    let drained = Endpoint::of(&folders, "b");
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    // The caller provides nothing itself, so all calls go to the others.
    let caller = runtime.block_on(async {
        let sets = [seed, "transport.listen=127.0.0.1:0".to_owned()];
        let path = folders.configuration("caller");
        let config = Config::load(Some(std::path::Path::new(&path)), [], &sets).unwrap();
        Node::builder().config(config).start().await.unwrap()
    });
    let ping: Topic = "node.ping".parse().unwrap();
    Polling::DEFAULT.until("both providers are found", || {
        let found = runtime.block_on(caller.rpc().list_known_providers(&ping)).0.len();
        if found >= 2 { Ok(()) } else { Err(found) }
    });
    let (made, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let failed = std::thread::scope(|scope| {
        let calls = scope.spawn(|| {
            let mut failed = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let number = made.fetch_add(1, Ordering::Relaxed);
                let answer = runtime
                    .block_on(caller.rpc().request::<_, Value>(&ping, &number).into_future());
                failed.extend(answer.err().map(|error| error.to_string()));
            }
            failed
        });
        while drained.calls("node.ping") < 20 {}
        b.stop();
        let after = made.load(Ordering::Relaxed) + 100;
        while made.load(Ordering::Relaxed) < after {
            std::thread::yield_now();
        }
        is_over.store(true, Ordering::Relaxed);
        calls.join().unwrap()
    });
    assert_eq!(failed, Vec::<String>::new());
    runtime.block_on(caller.shutdown()).unwrap();
    a.stop();
}

#[needs(slow_tier)]
#[test]
fn drained_raft_leader_transfers_leadership_to_another_voter() {
    let folders = Folders::new("endpoint-leader");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let [a, b, c] = consensus::start(&folders, &ids);
    for voter in [&b, &c] {
        until_done(&folders, "a", &["raft", "add-voter", &voter.node]);
    }
    let at_a = folders.configuration("a");
    // A voter knows no leader between its vote and the first message of the winner.
    let leader = |at: &str| {
        Polling::COMMAND.until("the voter knows a leader", || {
            let status = until_done(&folders, at, &["raft", "status", "--json"]);
            let status: Value = serde_json::from_str(&status).unwrap();
            if status["leader"].is_null() { Err(status) } else { Ok(status["leader"].clone()) }
        })
    };
    assert_eq!(leader("a"), json!(a.node));
    let drained = run_json(&["drain", "--json", "--config", &at_a]);
    assert_eq!(drained["complete"], json!(true), "{drained}");
    let next = leader("b");
    assert!([&b, &c].iter().any(|node| next == json!(node.node)), "{next}");
    // The last voter has no node to transfer leadership to, and stops all the same.
    [a, c, b].into_iter().for_each(Running::stop);
}

/// Sends a request over TLS with curl, and accepts any certificate.
fn curl(arguments: &[&str]) -> String {
    let output = Command::new("curl").args(["--silent", "--insecure"]).args(arguments).output();
    text(&output.expect("curl is not installed").stdout)
}

#[needs(curl)]
#[test]
fn remote_endpoint_uses_tls_and_requires_token_except_for_probes() {
    let folders = Folders::new("endpoint-tls");
    let a = folders.init("a", None);
    let file = |name: &str| folders.path.join("a").join(name).display().to_string();
    let files = |certificate: &str| {
        [format!("admin.certificate={certificate}"), format!("admin.key={}", file("node.key"))]
    };
    let plain = ["run", "--check", "--set", "admin.listen=0.0.0.0:0", "--config"];
    let refused = macula(&plain).arg(folders.configuration("a")).output().unwrap();
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused.stderr));

    // A node outlives an endpoint that cannot start.
    let [missing, key] = files("missing.pem");
    let node = Running::start_with(&folders, "a", a.clone(), &[&missing, &key]);
    node.wait_for_log("the admin endpoint stopped");
    assert_eq!(
        run_json(&["peers", "--json", "--config", &folders.configuration("a")])["peers"],
        json!([])
    );
    node.stop();

    let [certificate, key] = files(&file("node.pem"));
    let node =
        Running::start_with(&folders, "a", a, &["admin.listen=0.0.0.0:0", &certificate, &key]);
    let Endpoint { address, token } = Endpoint::of(&folders, "a");
    let port = address.rsplit(':').next().unwrap();
    let url = |path: &str| format!("https://localhost:{port}{path}");
    until_done(&folders, "a", &["status"]);
    assert_eq!(curl(&[&url("/readyz")]), r#"{"ready":true}"#);
    assert!(curl(&[&url("/api/v1/peers")]).contains("needs the token"));
    let token = format!("Authorization: Bearer {token}");
    assert!(curl(&["-H", &token, &url("/api/v1/peers")]).contains("\"peers\":[]"));
    node.stop();
}
