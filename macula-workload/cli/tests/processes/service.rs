//! Nodes as services: the systemd unit, and programs that receive signals. A socket stands in for systemd.

use std::io::Write as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Command, Stdio};

use macula_workload::{Node, telemetry};
use serde_json::json;
use test_needs::needs;

use super::endpoint::Endpoint;
use super::{Folders, Running, WAIT_TIMEOUT, lines_of, macula, text};

/// Variable with the folder of a node. With it, a test is the program of that node.
const PROGRAM: &str = "MACULA_TEST_PROGRAM";

/// Receiver of the notifications of a service.
pub(super) struct Systemd {
    socket: UnixDatagram,
    name: String,
}

impl Systemd {
    /// Listens in the abstract namespace.
    pub(super) fn new(name: &str) -> Self {
        let name = format!("macula-{name}-{}", std::process::id());
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap());
        Self { socket: socket.unwrap(), name: format!("@{name}") }
    }

    fn at(path: String) -> Self {
        Self { socket: UnixDatagram::bind(&path).unwrap(), name: path }
    }

    pub(super) fn manage(&self, command: &mut Command) {
        command.env("NOTIFY_SOCKET", &self.name).env("WATCHDOG_USEC", "3000000");
        command.env_remove("WATCHDOG_PID");
    }

    /// Waits for a notification with `words`, and returns all notifications up to it.
    pub(super) fn until(&self, words: &str) -> String {
        self.socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let (mut all, mut buffer) = (String::new(), [0; 4_096]);
        for _ in 0..300 {
            let len =
                self.socket.recv(&mut buffer).unwrap_or_else(|error| panic!("{error}: {all}"));
            all.push_str(&String::from_utf8_lossy(&buffer[..len]));
            if all.contains(words) {
                return all;
            }
        }
        panic!("no notification has {words}: {all}");
    }
}

#[test]
fn systemd_unit_installs_starts_reports_reloads_and_stops_a_node() {
    let folders = Folders::new("service-unit");
    let unit = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/services/macula.service");
    let unit = std::fs::read_to_string(unit).unwrap();
    let unit = unit.replace("/var/lib/macula", &folders.at("var"));
    let unit = unit.replace("0.0.0.0:7400", "127.0.0.1:0");
    let words = |start: &str| -> Vec<&str> {
        unit.lines().find_map(|line| Some(line.split_once(start)?.1)).unwrap().split(' ').collect()
    };
    assert_eq!(words("Type="), ["notify"]);
    let made = macula(&words("sudo -u macula /usr/local/bin/macula ")).output().unwrap();
    assert!(made.status.success(), "{made:?}");

    let systemd = Systemd::at(format!(
        "{}/macula-unit-{}",
        std::env::temp_dir().display(),
        std::process::id()
    ));
    let mut start = macula(&words("ExecStart=/usr/local/bin/macula "));
    systemd.manage(&mut start);
    let node = Running::run(start, String::new());
    systemd.until("READY=1\nSTATUS=ready");
    systemd.until("WATCHDOG=1");

    let invite = "sudo -u macula /usr/local/bin/macula identity ";
    let invited = macula(&["identity"]).args(words(invite)).output().unwrap();
    assert!(invited.status.success(), "{invited:?}");
    assert_eq!(words("MACULA_ENROL_TOKEN="), ["macula1-..."]);
    let further_words = words("ExecStart=/usr/local/bin/macula ")
        .join(" ")
        .replace(&folders.at("var"), &folders.at("further"));
    let mut further = macula(&further_words.split(' ').collect::<Vec<_>>());
    further.env("MACULA_ENROL_TOKEN", text(&invited.stdout).trim());
    assert_eq!(words("EnvironmentFile="), ["-/etc/macula/enrol"]);
    let further_systemd = Systemd::new("unit-further");
    further_systemd.manage(&mut further);
    let further = Running::run(further, String::new());
    further_systemd.until("READY=1\nSTATUS=ready");
    further.stop();

    let endpoint = Endpoint::of(&folders, "var/node");
    let stopped = endpoint.change("POST", "/api/v1/tree/stop/platform/replicator/crdt", &json!({}));
    assert_eq!(stopped.status, 200, "{}", stopped.body);
    systemd.until("STATUS=not ready: platform/replicator/crdt is down");
    systemd.until("WATCHDOG=1");

    // The shell has a `kill` of its own, which every machine has.
    let mut reload = Command::new("sh");
    reload.args(["-c", &words("ExecReload=/bin/").join(" ")]);
    assert!(reload.env("MAINPID", node.process.id().to_string()).status().unwrap().success());
    node.wait_for_log("reloaded identity and access rules");
    node.signal("TERM");
    systemd.until("STOPPING=1");
    node.wait_for_log("node stopped");
    std::fs::remove_file(&systemd.name).unwrap();
}

/// Opens a node as a user's program does, and calls `run_until_signal` after a line on standard input.
fn be_program(folder: &str) {
    let _log = telemetry::start_log("info").unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let node = runtime.block_on(Node::open(folder)).unwrap();
    tracing::info!("the program starts");
    std::io::stdin().read_line(&mut String::new()).unwrap();
    runtime.block_on(node.run_until_signal()).unwrap();
}

/// Runs a test once more as a program, and waits until its node is open.
fn start_program(test: &str, folders: &Folders, drain: &str, systemd: &Systemd) -> Running {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(PROGRAM, folders.at("a"));
    command.env("MACULA_NODE__DRAIN", drain).env("MACULA_LOG", "info");
    systemd.manage(&mut command);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut process = command.spawn().unwrap();
    let log = lines_of(process.stderr.take().unwrap());
    let (node, address) = (String::new(), ([0, 0, 0, 0], 0).into());
    let program = Running { node, address, process, log, early: Default::default() };
    program.wait_for_log("the program starts");
    program
}

#[needs(slow_tier)]
#[test]
fn program_handles_signals_from_open_on_and_notifies_systemd() {
    if let Ok(folder) = std::env::var(PROGRAM) {
        return be_program(&folder);
    }
    let test = "service::program_handles_signals_from_open_on_and_notifies_systemd";
    let (folders, systemd) = (Folders::new("service-program"), Systemd::new("program"));
    folders.init("a", None);
    let go_on = |program: &Running| writeln!(program.process.stdin.as_ref().unwrap()).unwrap();

    // Signals during the program's own start: the start completes, and the node stops gracefully.
    let mut program = start_program(test, &folders, "2m", &systemd);
    program.signal("HUP");
    program.wait_for_log("reloaded identity and access rules");
    program.signal("TERM");
    go_on(&program);
    systemd.until("STOPPING=1");
    program.wait_for_log("node stopped");
    assert_eq!(program.process.wait().unwrap().code(), Some(0));

    let program = start_program(test, &folders, "2m", &systemd);
    go_on(&program);
    systemd.until("READY=1");
    systemd.until("WATCHDOG=1");
    program.stop();

    // A program that never calls `run_until_signal` still ends: after `node.drain`, or at the second signal.
    let mut program = start_program(test, &folders, "0s", &systemd);
    let _input = program.process.stdin.take();
    program.signal("TERM");
    program.wait_for_log("node stopped");
    assert_eq!(program.process.wait().unwrap().code(), Some(143));

    let mut program = start_program(test, &folders, "2m", &systemd);
    let _input = program.process.stdin.take();
    program.signal("TERM");
    program.signal("INT");
    assert_eq!(program.process.wait().unwrap().code(), Some(1));
}
