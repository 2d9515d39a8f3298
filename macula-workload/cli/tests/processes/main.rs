//! Nodes in processes of their own, made and started as a user makes and starts them.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]

mod arena;
mod benches;
mod browser;
mod child;
mod cli;
mod command;
mod consensus;
mod console;
mod crdt;
mod deploy;
mod doctor;
mod drain;
mod election;
mod endpoint;
mod entity;
mod environment;
mod health;
mod home;
mod host;
mod http;
mod kubernetes;
mod log;
mod manual;
mod namespaces;
mod nat;
mod otlp;
mod pause;
mod prometheus;
mod rebuild;
mod recover;
mod relay;
mod restore;
mod seed_names;
mod service;
mod soak;
mod tokens;
mod topics;
mod upgrade;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use serde_json::{Value, json};

fn macula(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_macula"));
    command
        .args(arguments)
        .env_remove("MACULA_LOG")
        .env_remove("RUST_LOG")
        .env_remove("MACULA_SET");
    command.env_remove("MACULA_POWER_ROUNDS");
    command
}

/// Returns the command that runs the current test in another process. The test harness names its thread after the test.
fn this_test() -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([
        "--exact",
        std::thread::current().name().unwrap(),
        "--include-ignored",
        "--nocapture",
    ]);
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Runs a command that has to succeed, and gives its object.
fn told(arguments: &[&str]) -> Value {
    let output = macula(arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{arguments:?}: {}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Time after which a test counts as hanging. No other test takes that long.
const HANGS: Duration = Duration::from_mins(5);

/// Aborts all tests if this one hangs, and prints its name. Otherwise a test would wait forever for
/// a process that never answers.
#[expect(clippy::print_stderr, reason = "it is the last that is said")]
fn end_if_it_hangs(name: &str, hangs: Duration) -> SyncSender<()> {
    let (over, is_over) = sync_channel(1);
    let name = name.to_owned();
    std::thread::spawn(move || {
        if is_over.recv_timeout(hangs) == Err(RecvTimeoutError::Timeout) {
            eprintln!("the test with the folders of {name} hangs");
            std::process::abort();
        }
    });
    over
}

/// Folders of nodes, which go with their test.
struct Folders {
    path: PathBuf,
    /// Dropped with the test.
    _over: SyncSender<()>,
}

impl Folders {
    fn new(name: &str) -> Self {
        Self::lasting(name, HANGS)
    }

    /// Of a test that may take so long.
    fn lasting(name: &str, hangs: Duration) -> Self {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("processes-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self { path, _over: end_if_it_hangs(name, hangs) }
    }

    fn at(&self, name: &str) -> String {
        self.path.join(name).to_str().unwrap().to_owned()
    }

    fn configuration(&self, name: &str) -> String {
        self.at(&format!("{name}/macula.toml"))
    }

    /// Makes a folder, and gives the id of its node, which may administer the realm. The node has no fixed
    /// port, so those that join know no seed.
    fn init(&self, name: &str, join: Option<&str>) -> String {
        let (folder, other) = (self.at(name), join.map(|other| self.at(other)));
        let mut arguments =
            vec!["init", &folder, "--json", "--listen", "127.0.0.1:0", "--role", "operator"];
        if let Some(other) = &other {
            arguments.extend(["--join", other]);
        }
        told(&arguments).get("node").unwrap().as_str().unwrap().to_owned()
    }

    /// Makes the folder of a node that may vote in the realm of the folder `realm`, unless the folder exists.
    fn init_voter(&self, name: &str) {
        let (folder, realm) = (self.at(name), self.at("realm"));
        if !std::fs::exists(&folder).unwrap() {
            told(&[
                "init",
                &folder,
                "--json",
                "--listen=127.0.0.1:0",
                "--join",
                &realm,
                "--role=voter",
            ]);
        }
    }

    /// Calls the `node/ping` of a node, with the identity in a folder.
    fn ping(&self, from: &str, to: &Running, question: &str) -> Output {
        let (config, at) = (self.configuration(from), to.address.to_string());
        let arguments = ["call", &to.node, "node/ping", question, "--config", &config, "--at", &at];
        // Enough for the slowest machine. The call normally ends at once.
        macula(&arguments).args(["--within", "30s"]).output().unwrap()
    }
}

impl Drop for Folders {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.path).unwrap();
    }
}

/// A node in a process of its own, which is killed with its test.
struct Running {
    node: String,
    address: SocketAddr,
    process: Child,
    log: Receiver<String>,
    /// Log lines from before the node was up, which may already report members.
    early: RefCell<VecDeque<String>>,
}

/// Maximum wait for a log line. After that the test fails and prints the node's log.
const SILENT: Duration = Duration::from_mins(3);

/// Maximum number of log lines queued for a test. Further ones are dropped.
const LINES_MAX: usize = 65_536;

/// Returns the lines that a node writes. They are always read, because a node blocks when its
/// output is not.
fn lines_of(stderr: ChildStderr) -> Receiver<String> {
    let (lines, log) = sync_channel(LINES_MAX);
    std::thread::spawn(move || {
        for line in BufReader::new(stderr).lines() {
            // A test that is over reads no more, and one that reads none needs no more.
            drop(lines.try_send(line.unwrap()));
        }
    });
    log
}

/// Waits until the log has a line with `words`. Earlier lines are added to `rest`.
fn heard(log: &Receiver<String>, words: &str, rest: &mut VecDeque<String>) -> String {
    let until = TokioClock.now() + SILENT;
    loop {
        match log.recv_timeout(until.saturating_duration_since(TokioClock.now())) {
            Ok(line) if line.contains(words) => return line,
            Ok(line) => rest.push_back(line),
            Err(why) => {
                let rest: Vec<String> = rest.drain(..).collect();
                panic!("{why}: never said: {words}; but:\n{}", rest.join("\n"));
            }
        }
    }
}

impl Running {
    /// Starts the node of a folder on a free port, and waits until it is up.
    fn start(folders: &Folders, name: &str, node: String) -> Self {
        Self::start_with(folders, name, node, &[])
    }

    fn start_with(folders: &Folders, name: &str, node: String, sets: &[&str]) -> Self {
        let config = folders.configuration(name);
        let sets = sets.iter().flat_map(|set| ["--set", set]);
        let mut command = macula(&["run", "--config", &config]);
        command.args(["--set", "transport.listen=127.0.0.1:0"]).args(sets);
        Self::run(command, node)
    }

    /// Runs the node that a command starts, and waits until it is up.
    fn run(mut command: Command, node: String) -> Self {
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let log = lines_of(process.stderr.take().unwrap());
        let mut early = VecDeque::new();
        let up = heard(&log, "node started", &mut early);
        assert!(up.contains(&node), "{up}");
        let address = up.split("listening=[").nth(1).unwrap().split(']').next().unwrap();
        // A node that listens nowhere has no address.
        let address = address.parse().unwrap_or_else(|_none| SocketAddr::from(([0, 0, 0, 0], 0)));
        Self { node, address, process, log, early: RefCell::new(early) }
    }

    fn signal(&self, name: &str) {
        let pid = self.process.id().to_string();
        let kill = format!("kill -{name} \"$0\"");
        assert!(Command::new("sh").args(["-c", &kill, &pid]).status().unwrap().success());
        // The other threads run on until the one with the signal is scheduled.
        while name == "STOP" && self.has_running_thread() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn has_running_thread(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.process.id()));
        threads.into_iter().flatten().flatten().any(|thread| {
            let status = std::fs::read_to_string(thread.path().join("status"));
            status.is_ok_and(|status| !status.contains("(stopped)") && !status.contains("(zombie)"))
        })
    }

    /// Waits until the log has a line with `words`.
    fn says(&self, words: &str) -> String {
        let mut said = VecDeque::new();
        while let Some(line) = self.early.borrow_mut().pop_front() {
            if line.contains(words) {
                return line;
            }
            said.push_back(line);
        }
        heard(&self.log, words, &mut said)
    }

    /// Stops the node in order.
    fn stop(self) {
        self.stop_by("TERM");
    }

    fn stop_by(mut self, signal: &str) {
        self.signal(signal);
        self.says("node stopped");
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have ended already.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

fn answered(output: &Output, by: &Running, question: &Value) {
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(answer, json!({ "node": by.node, "incarnation": 1, "echo": question }));
}

#[test]
fn nodes_answer_calls_of_same_realm_and_refuse_other_realm() {
    let folders = Folders::new("calls");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    folders.init("stranger", None);
    folders.init("guest", Some("a"));
    let a = Running::start(&folders, "a", a);
    let b = Running::start(&folders, "b", b);

    // A running node cannot be called with its own identity.
    let twin = folders.ping("a", &b, "7");
    assert_eq!(twin.status.code(), Some(2));
    assert!(text(&twin.stderr).contains("another process"), "{}", text(&twin.stderr));

    let question = json!({ "text": "h\u{e9}", "numbers": [1, -2, 2.5, null, true] });
    answered(&folders.ping("guest", &b, &question.to_string()), &b, &question);
    answered(&folders.ping("guest", &a, "7"), &a, &json!(7));

    let refused = folders.ping("stranger", &b, "7");
    assert_eq!(refused.status.code(), Some(1));
    assert!(refused.stdout.is_empty());
    assert!(text(&refused.stderr).contains("refused"), "{}", text(&refused.stderr));
    // The other side does not know of it, and goes on.
    answered(&folders.ping("guest", &b, "8"), &b, &json!(8));
    a.stop();
    b.signal("TERM");
    b.says("node stopped");
}

#[test]
fn node_reloads_certificate_and_revocations_on_sighup() {
    let folders = Folders::new("reload");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let guest = folders.init("guest", Some("a"));
    let a = Running::start(&folders, "a", a);
    let b = Running::start(&folders, "b", b);
    let (home, away) = (folders.at("a"), folders.at("b"));
    let rotated = told(&["identity", "rotate", "--dir", &away, "--realm-dir", &home, "--json"]);
    assert_eq!(rotated["node"], b.node.as_str());
    b.signal("HUP");
    b.says("reloaded identity and access rules");
    answered(&folders.ping("guest", &b, "1"), &b, &json!(1));

    // An unreadable file changes nothing.
    let good = std::fs::read(folders.path.join("b/node.pem")).unwrap();
    std::fs::write(folders.path.join("b/node.pem"), "no certificate").unwrap();
    b.signal("HUP");
    b.says("failed to reload identity and access rules");
    answered(&folders.ping("guest", &b, "3"), &b, &json!(3));
    std::fs::write(folders.path.join("b/node.pem"), good).unwrap();

    answered(&folders.ping("guest", &a, "4"), &a, &json!(4));
    told(&["identity", "revoke", "--dir", &home, "--node", &guest, "--json"]);
    a.signal("HUP");
    a.says("reloaded identity and access rules");
    let refused = folders.ping("guest", &a, "5");
    assert_eq!(refused.status.code(), Some(1), "{}", text(&refused.stdout));
    // A revoked certificate stays revoked, whatever happens to the file.
    for bad in ["", "garbage", "-----BEGIN X509 CRL-----\nMIIB"] {
        std::fs::write(folders.path.join("a/revoked.pem"), bad).unwrap();
        a.signal("HUP");
        a.says("failed to reload identity and access rules");
    }
    std::fs::remove_file(folders.path.join("a/revoked.pem")).unwrap();
    a.signal("HUP");
    let said = a.says("failed to reload identity and access rules");
    assert!(said.contains("would be accepted again"), "{said}");
    assert_eq!(folders.ping("guest", &a, "6").status.code(), Some(1));
    a.stop();
    b.stop();
}

#[test]
fn node_reloads_pins_on_sighup() {
    let folders = Folders::new("pins");
    let a = folders.init("a", None);
    folders.init("friend", Some("a"));
    folders.init("other", Some("a"));
    let a = Running::start(&folders, "a", a);
    answered(&folders.ping("other", &a, "1"), &a, &json!(1));

    let file = folders.path.join("a/macula.toml");
    let good = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, "[tls\n").unwrap();
    a.signal("HUP");
    a.says("failed to reload identity and access rules");
    answered(&folders.ping("other", &a, "2"), &a, &json!(2));

    let friend = told(&["identity", "show", "--dir", &folders.at("friend"), "--json"]);
    let pins = format!("[tls]\ntrust = \"pin\"\npins = [{}]\n", friend["pin"]);
    std::fs::write(&file, good.replace("[tls]\n", &pins)).unwrap();
    a.signal("HUP");
    a.says("reloaded identity and access rules");
    answered(&folders.ping("friend", &a, "3"), &a, &json!(3));
    let refused = folders.ping("other", &a, "4");
    assert_eq!(refused.status.code(), Some(1), "{}", text(&refused.stdout));
    a.stop();
}

#[test]
fn dht_record_is_found_after_seed_node_was_killed() {
    let folders = Folders::new("three");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let c = folders.init("c", Some("a"));
    let a = Running::start(&folders, "a", a);
    let seed = format!("mesh.seeds={}", a.address);
    let b = Running::start_with(&folders, "b", b, &[&seed]);
    let c = Running::start_with(&folders, "c", c, &[&seed]);
    let (b_joins, c_joins) = (format!("joined node={}", b.node), format!("joined node={}", c.node));
    b.says(&c_joins);
    c.says(&b_joins);
    let config = |name: &str| folders.configuration(name);
    let peers = told(&["peers", "--config", &config("b"), "--json"]);
    assert_eq!(peers["peers"].as_array().unwrap().len(), 2, "{peers}");
    assert_eq!(peers["peers"][1]["version"], env!("CARGO_PKG_VERSION"), "{peers}");
    let put =
        ["dht", "put", "greeting", "hello", "--quorum", "all", "--config", &config("b"), "--json"];
    let stored = told(&put);
    assert_eq!((&stored["reached"], &stored["sequence"]), (&json!(true), &json!(1)), "{stored}");

    // The node that both others know is killed.
    a.signal("KILL");
    c.says(&format!("departed node={}", a.node));
    let got = told(&["dht", "get", "greeting", "--config", &config("c"), "--json"]);
    assert_eq!((&got["value"], &got["agreed"]), (&json!("hello"), &json!(2)), "{got}");
    let late = ["dht", "put", "greeting", "bye", "--expected", "0", "--config", &config("c")];
    let late = macula(&late).output().unwrap();
    assert_eq!(late.status.code(), Some(1));
    assert!(text(&late.stderr).contains("sequence number 1"), "{}", text(&late.stderr));
    let nobody = macula(&["dht", "get", "nothing", "--config", &config("c")]).output().unwrap();
    assert_eq!(nobody.status.code(), Some(1));
    let wrong = |how: [&str; 4], why: &str| {
        let [command, name, flag, value] = how;
        let mut words = vec!["dht", command, name];
        if command == "put" {
            words.push("value");
        }
        let at_c = config("c");
        words.extend([flag, value, "--config", at_c.as_str()]);
        let output = macula(&words).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{words:?}");
        assert!(text(&output.stderr).contains(why), "{}", text(&output.stderr));
    };
    wrong(["put", "name", "--quorum", "nonsense"], "invalid quorum");
    wrong(["get", "name", "--space", "nowhere"], "unknown key space");
    wrong(["providers", &"n".repeat(513), "--space", "any"], "must be at most 512");
    wrong(["put", "name", "--ttl", "365d"], "must be at most 2days");
    let table = told(&["dht", "table", "--config", &config("c"), "--json"]);
    assert!(table["records"].as_u64().unwrap() >= 1, "{table}");
    b.stop();
    c.stop();
    let gone = macula(&["peers", "--config", &config("b")]).output().unwrap();
    assert_eq!(gone.status.code(), Some(1));
    assert!(text(&gone.stderr).contains("start the node"), "{}", text(&gone.stderr));
}

#[test]
fn node_rejoins_mesh_without_seeds_after_restart() {
    let folders = Folders::new("table");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let a = Running::start(&folders, "a", a);
    let (joined, id) = (format!("joined node={}", a.node), b.clone());
    let seed = format!("mesh.seeds={}", a.address);
    let b = Running::start_with(&folders, "b", b, &[&seed]);
    b.says(&joined);
    b.stop();
    // The node now has another port, so the other node cannot be the one that finds it.
    let b = Running::start(&folders, "b", id);
    b.says(&joined);
    b.stop();
    assert!(Path::new(&folders.at("b/table.json")).exists());
    a.stop();
}

#[test]
fn rpc_calls_are_answered_and_forbidden_calls_are_refused_and_audited() {
    let folders = Folders::new("rpc");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let (c, d) = (folders.init("c", Some("a")), folders.init("d", Some("a")));
    // A bootstrap node provides no procedures.
    let a = Running::start_with(&folders, "a", a, &["mesh.role=bootstrap"]);
    let seed = format!("mesh.seeds={}", a.address);
    let rule = r#"access.rules=[{ effect = "deny", actions = ["call"], names = ["node.*"] }]"#;
    let b = Running::start_with(&folders, "b", b, &[&seed, rule]);
    let c = Running::start_with(&folders, "c", c, &[&seed]);
    let config = |name: &str| folders.configuration(name);
    let listed = |name: &str| told(&["rpc", "list", "--config", &config(name), "--json"]);
    assert_eq!(listed("a")["procedures"], json!([]));
    assert_eq!(listed("c")["procedures"], json!(["node.ping"]));
    let providers = || {
        let list = ["rpc", "list", "node.ping", "--config", &config("b"), "--json"];
        // The exit code says whether the list may be incomplete.
        let found = macula(&list).output().unwrap().stdout;
        let found = serde_json::from_slice::<Value>(&found).unwrap()["providers"].clone();
        let found = found.as_array().unwrap().clone();
        found.iter().map(|found| text(found["node"].as_str().unwrap().as_bytes())).collect()
    };
    let mut both = vec![b.node.clone(), c.node.clone()];
    both.sort();
    loop {
        let mut found: Vec<String> = providers();
        found.sort();
        if found == both {
            break;
        }
    }
    // The node with the rule may not call itself either, so another node is called or none.
    let call = |name: &str| {
        macula(&["rpc", "call", "node.ping", "[1,2]", "--config", &config(name)]).output().unwrap()
    };
    let answer = loop {
        let output = call("c");
        if output.status.success() {
            break serde_json::from_slice::<Value>(&output.stdout).unwrap();
        }
        assert!(text(&output.stderr).contains("forbidden"), "{}", text(&output.stderr));
    };
    assert_eq!((&answer["node"], &answer["echo"]), (&json!(c.node), &json!([1, 2])));

    let refused = folders.ping("d", &b, "1");
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused.stderr).contains("denied by rule 1"), "{}", text(&refused.stderr));
    let audit = told(&["audit", "--config", &config("b"), "--json"]);
    let put_down = audit["refused"].as_array().unwrap().iter().any(|entry| {
        entry["node"] == json!(d)
            && entry["action"] == "call"
            && entry["name"] == "node/ping"
            && entry["why"] == "denied by rule 1"
    });
    assert!(put_down, "{audit}");
    let shown = macula(&["audit", "--config", &config("b")]).output().unwrap();
    let shown = text(&shown.stdout);
    assert!(shown.contains("refused request") && shown.contains("\nTIME "), "{shown}");

    let asked = |procedure: &str| {
        macula(&["rpc", "call", procedure, "1", "--config", &config("c")]).output().unwrap()
    };
    let wrong = asked("node..ping");
    assert_eq!(wrong.status.code(), Some(2));
    assert!(text(&wrong.stderr).contains("invalid procedure name"), "{}", text(&wrong.stderr));
    let nobody = asked("nobody.there");
    assert!(text(&nobody.stderr).contains("no node provides"), "{}", text(&nobody.stderr));
    [a, b, c].into_iter().for_each(Running::stop);
}

#[test]
fn call_reports_reason_when_request_is_invalid_or_node_has_no_address() {
    let folders = Folders::new("wrong");
    let node = folders.init("a", None);
    let other = folders.init("b", Some("a"));
    let config = folders.configuration("a");
    let call = |arguments: &[&str]| {
        let output =
            macula(&["call"]).args(arguments).args(["--config", &config]).output().unwrap();
        (output.status.code(), text(&output.stderr))
    };
    let (code, said) = call(&[&other, "node/ping", "1"]);
    assert_eq!(code, Some(1));
    assert!(said.contains("no address of the node is known"), "{said}");
    let (code, said) = call(&[&node, "node/ping", "1"]);
    assert_eq!(code, Some(2));
    assert!(said.contains("belongs to the called node"), "{said}");
    let (code, said) = call(&[&other, "node/ping", "{"]);
    assert_eq!(code, Some(2));
    assert!(said.contains("not valid JSON"), "{said}");
    assert_eq!(call(&["ada", "node/ping", "1"]).0, Some(2));
}

/// Returns the variable by which a process with an empty environment counts in `.ci/coverage`.
fn coverage_variable() -> Option<(&'static str, std::ffi::OsString)> {
    const NAME: &str = "LLVM_PROFILE_FILE";
    std::env::var_os(NAME).map(|pattern| (NAME, pattern))
}
