//! Harness of the tests with real processes: commands, folders of nodes, running nodes, and polling for states.

mod polling;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_tests::seeds::print_uncaptured;
use serde_json::{Value, json};

pub(crate) use polling::Polling;

/// Returns the `macula` command, without the settings in the environment of the test.
pub(crate) fn macula(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_macula"));
    command
        .args(arguments)
        .env_remove("MACULA_LOG")
        .env_remove("RUST_LOG")
        .env_remove("MACULA_SET");
    command.env_remove("MACULA_POWER_ROUNDS");
    command
}

/// Copies the `macula` command, so that another user can run it.
///
/// Another process writes the copy. The children of other tests would inherit a file that this process writes, and until
/// their `exec` the system would refuse to run the copy (`ETXTBSY`).
pub(crate) fn copy_macula(to: &Path) {
    let copied = Command::new("cp").args(["-p", env!("CARGO_BIN_EXE_macula")]).arg(to).status();
    assert!(copied.unwrap().success(), "cannot copy the command to {}", to.display());
}

/// Returns the command that runs the current test in another process. The test harness names its thread after the test.
pub(crate) fn this_test() -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([
        "--exact",
        std::thread::current().name().unwrap(),
        "--include-ignored",
        "--nocapture",
        test_needs::CHECKED,
    ]);
    command
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Runs a command that has to succeed, and returns its JSON output.
pub(crate) fn run_json(arguments: &[&str]) -> Value {
    let output = macula(arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{arguments:?}: {}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Runs a command against the node of the folder `through`.
pub(crate) fn run(folders: &Folders, through: &str, words: &[&str]) -> Output {
    macula(words).args(["--config", &folders.configuration(through)]).output().unwrap()
}

/// Repeats a command until it succeeds, and returns its output.
#[track_caller]
pub(crate) fn until_done(folders: &Folders, through: &str, words: &[&str]) -> String {
    Polling::COMMAND.until(&format!("{words:?} succeeds"), || {
        let output = run(folders, through, words);
        if !output.status.success() {
            return Err(text(&output.stderr));
        }
        Ok(text(&output.stdout).trim_end().to_owned())
    })
}

/// Repeats a failing command until its output contains `expected`, and returns that output. The command must not
/// succeed.
#[track_caller]
pub(crate) fn until_failed(
    folders: &Folders,
    through: &str,
    words: &[&str],
    expected: &str,
) -> Output {
    Polling::COMMAND.until(&format!("{words:?} fails with {expected:?}"), || {
        let output = run(folders, through, words);
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(!output.status.success(), "{words:?}: {printed}");
        if printed.contains(expected) { Ok(output) } else { Err(printed) }
    })
}

/// Waits until a condition holds.
#[track_caller]
pub(crate) fn until(goal: &str, holds: impl FnMut() -> bool) {
    Polling::SLOW.until_true(goal, holds, String::new);
}

/// Time after which a test counts as hanging. No other test takes that long.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_mins(5);

/// Aborts all tests if this one hangs, and prints its name. Otherwise a test would wait forever for
/// a process that never answers.
pub(crate) fn start_watchdog(name: &str, timeout: Duration) -> SyncSender<()> {
    let (stop, stopped) = sync_channel(1);
    let name = name.to_owned();
    std::thread::spawn(move || {
        if stopped.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            // The abort discards all captured output.
            print_uncaptured(&format!("FAILED: the test with the folders of {name} hangs"));
            std::process::abort();
        }
    });
    stop
}

/// Folders of nodes, which are removed with their test.
pub(crate) struct Folders {
    pub(crate) path: PathBuf,
    /// Stops the watchdog when it is dropped.
    _watchdog: SyncSender<()>,
}

impl Folders {
    pub(crate) fn new(name: &str) -> Self {
        Self::lasting(name, HANG_TIMEOUT)
    }

    /// Creates the folders of a test that may run for `timeout`.
    pub(crate) fn lasting(name: &str, timeout: Duration) -> Self {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("processes-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self { path, _watchdog: start_watchdog(name, timeout) }
    }

    pub(crate) fn at(&self, name: &str) -> String {
        self.path.join(name).to_str().unwrap().to_owned()
    }

    pub(crate) fn configuration(&self, name: &str) -> String {
        self.at(&format!("{name}/macula.toml"))
    }

    /// Makes a folder, and returns the id of its node, which may administer the realm. The node has no fixed
    /// port, so nodes that join get no seed.
    pub(crate) fn init(&self, name: &str, join: Option<&str>) -> String {
        let (folder, other) = (self.at(name), join.map(|other| self.at(other)));
        let mut arguments =
            vec!["init", &folder, "--json", "--listen", "127.0.0.1:0", "--role", "operator"];
        if let Some(other) = &other {
            arguments.extend(["--join", other]);
        }
        run_json(&arguments).get("node").unwrap().as_str().unwrap().to_owned()
    }

    /// Makes the folder of a node that may vote in the realm of the folder `realm`, unless the folder exists.
    pub(crate) fn init_voter(&self, name: &str) {
        let (folder, realm) = (self.at(name), self.at("realm"));
        if !std::fs::exists(&folder).unwrap() {
            run_json(&[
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
    pub(crate) fn ping(&self, from: &str, to: &Running, request: &str) -> Output {
        let (config, at) = (self.configuration(from), to.address.to_string());
        let arguments = ["call", &to.node, "node/ping", request, "--config", &config, "--at", &at];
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
pub(crate) struct Running {
    pub(crate) node: String,
    pub(crate) address: SocketAddr,
    pub(crate) process: Child,
    pub(crate) log: Receiver<String>,
    /// Log lines from before the node was up, which may already report members.
    pub(crate) early: RefCell<VecDeque<String>>,
}

/// Maximum wait for a log line, a response or a state.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_mins(3);

/// Maximum number of log lines queued for a test. Further ones are dropped.
pub(crate) const LINES_MAX: usize = 65_536;

/// Returns the lines that a node writes. They are always read, because a node blocks when its
/// output is not.
pub(crate) fn lines_of(stderr: ChildStderr) -> Receiver<String> {
    let (lines, log) = sync_channel(LINES_MAX);
    std::thread::spawn(move || {
        for line in BufReader::new(stderr).lines() {
            // The test may have ended, or may not read the log.
            drop(lines.try_send(line.unwrap()));
        }
    });
    log
}

/// Waits until the log has a line with `words`. Earlier lines are added to `skipped`.
pub(crate) fn wait_for_line(
    log: &Receiver<String>,
    words: &str,
    skipped: &mut VecDeque<String>,
) -> String {
    let deadline = TokioClock.now() + WAIT_TIMEOUT;
    loop {
        match log.recv_timeout(deadline.saturating_duration_since(TokioClock.now())) {
            Ok(line) if line.contains(words) => return line,
            Ok(line) => skipped.push_back(line),
            Err(error) => {
                let skipped: Vec<String> = skipped.drain(..).collect();
                panic!("{error}: no log line contains {words:?}:\n{}", skipped.join("\n"));
            }
        }
    }
}

impl Running {
    /// Starts the node of a folder on a free port, and waits until it is up.
    pub(crate) fn start(folders: &Folders, name: &str, node: String) -> Self {
        Self::start_with(folders, name, node, &[])
    }

    pub(crate) fn start_with(folders: &Folders, name: &str, node: String, sets: &[&str]) -> Self {
        let config = folders.configuration(name);
        let sets = sets.iter().flat_map(|set| ["--set", set]);
        let mut command = macula(&["run", "--config", &config]);
        command.args(["--set", "transport.listen=127.0.0.1:0"]).args(sets);
        Self::run(command, node)
    }

    /// Runs the node that a command starts, and waits until it is up.
    pub(crate) fn run(mut command: Command, node: String) -> Self {
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let log = lines_of(process.stderr.take().unwrap());
        let mut early = VecDeque::new();
        let up = wait_for_line(&log, "node started", &mut early);
        assert!(up.contains(&node), "{up}");
        let address = up.split("listening=[").nth(1).unwrap().split(']').next().unwrap();
        // A node that listens nowhere has no address.
        let address = address.parse().unwrap_or_else(|_none| SocketAddr::from(([0, 0, 0, 0], 0)));
        Self { node, address, process, log, early: RefCell::new(early) }
    }

    pub(crate) fn signal(&self, name: &str) {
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
    pub(crate) fn wait_for_log(&self, words: &str) -> String {
        let mut skipped = VecDeque::new();
        while let Some(line) = self.early.borrow_mut().pop_front() {
            if line.contains(words) {
                return line;
            }
            skipped.push_back(line);
        }
        wait_for_line(&self.log, words, &mut skipped)
    }

    /// Stops the node in order.
    pub(crate) fn stop(self) {
        self.stop_by("TERM");
    }

    pub(crate) fn stop_by(mut self, signal: &str) {
        self.signal(signal);
        self.wait_for_log("node stopped");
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

/// Asserts that a call of `node/ping` has returned the echo of a node.
pub(crate) fn assert_echo(output: &Output, by: &Running, request: &Value) {
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(answer, json!({ "node": by.node, "incarnation": 1, "echo": request }));
}

/// Returns the variable by which a process with an empty environment counts in `.ci/coverage`.
pub(crate) fn coverage_variable() -> Option<(&'static str, std::ffi::OsString)> {
    const NAME: &str = "LLVM_PROFILE_FILE";
    std::env::var_os(NAME).map(|pattern| (NAME, pattern))
}

/// Returns a free address on loopback. It has a host of its own, so that no other socket takes it during a restart.
pub(crate) fn free_address() -> String {
    static HOSTS: AtomicU32 = AtomicU32::new(Ipv4Addr::new(127, 0, 0, 100).to_bits());
    let host = Ipv4Addr::from_bits(HOSTS.fetch_add(1, Ordering::Relaxed));
    let listener = TcpListener::bind((host, 0)).unwrap();
    listener.local_addr().unwrap().to_string()
}
