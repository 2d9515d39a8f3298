//! Unusual environments of a process: repeated signals, a lax umask, resource limits, odd paths, and no `/proc`.

use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use macula_workload::{Node, telemetry};
use test_needs::needs;

use super::endpoint::Endpoint;
use super::namespaces::{self, in_namespaces};
use super::{Folders, Running, copy_macula, macula, text, this_test};

/// Variable with the folder of a node. A test that finds it acts as a user's program.
const PROGRAM: &str = "MACULA_TEST_PROGRAM";

/// Time that exceeds the interval in which a repeated signal is the same request.
const AFTER_REPEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Returns a command that runs after the shell command `setup`.
fn after(setup: &str, command: &Command) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{setup}; exec \"$0\" \"$@\"")]);
    shell.arg(command.get_program()).args(command.get_args()).env("MACULA_LOG", "info");
    // A limit on file size would cut off the coverage profile.
    shell.env("LLVM_PROFILE_FILE", "/dev/null");
    shell
}

/// Opens a node, calls `work` with its folder, and runs the node after the end of standard input.
fn run_as_program(folder: &str, work: impl FnOnce(&Path)) {
    let _log = telemetry::start_log("info").unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let node = runtime.block_on(Node::open(folder)).unwrap();
    work(Path::new(folder));
    // The harness waits for a line of this form.
    tracing::info!("node started listening=[]");
    std::io::stdin().read_line(&mut String::new()).unwrap();
    runtime.block_on(node.run_until_signal()).unwrap();
}

fn start_program(mut command: Command, folders: &Folders) -> Running {
    command.env(PROGRAM, folders.at("a")).env("MACULA_NODE__DRAIN", "2m").env("MACULA_LOG", "info");
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    Running::run(command, String::new())
}

#[needs(slow_tier)]
#[test]
fn repeated_stop_signal_aborts_only_after_a_pause() {
    if let Ok(folder) = std::env::var(PROGRAM) {
        return run_as_program(&folder, |_folder| {});
    }
    let folders = Folders::new("environment-signals");
    folders.init("a", None);
    let mut program = start_program(this_test(), &folders);
    // The system would merge two signals without any time between them.
    let twice = format!("kill -TERM {0}; sleep 0.02; kill -TERM {0}", program.process.id());
    namespaces::run("sh", &["-c", &twice]);
    std::thread::sleep(AFTER_REPEAT_INTERVAL);
    drop(program.process.stdin.take());
    program.wait_for_log("node stopped");
    assert_eq!(program.process.wait().unwrap().code(), Some(0));

    let mut program = start_program(this_test(), &folders);
    let _input = program.process.stdin.take();
    program.signal("TERM");
    std::thread::sleep(AFTER_REPEAT_INTERVAL);
    program.signal("TERM");
    assert_eq!(program.process.wait().unwrap().code(), Some(1));
}

#[test]
fn second_signal_aborts_drain_and_ends_process() {
    const RETURNED: &str = "run_until_signal has returned its error";
    if let Ok(folder) = std::env::var(PROGRAM) {
        let _log = telemetry::start_log("info").unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        return runtime.block_on(async {
            let node = Node::open(&folder).await.unwrap();
            let _job = node.drain_signal().hold("invoice");
            let error = node.run_until_signal().await.unwrap_err();
            // A failure of this assertion ends the process with code 101.
            assert_eq!(error.to_string(), "a second signal (SIGINT) aborted the shutdown");
            tracing::info!("{RETURNED}");
            std::future::pending::<()>().await;
        });
    }
    let folders = Folders::new("environment-second-signal");
    folders.init("a", None);
    // The process ends 0.3 s after the second signal. On a busy machine the program can miss that time.
    let has_returned = (0..5).any(|_attempt| {
        let mut program = start_program(this_test(), &folders);
        program.signal("TERM");
        program.wait_for_log("shutting down");
        program.signal("INT");
        assert_eq!(program.process.wait().unwrap().code(), Some(1));
        program.log.iter().any(|line| line.contains(RETURNED))
    });
    assert!(has_returned, "run_until_signal has not returned before the end of the process");
}

#[needs(namespaces)]
#[test]
fn stop_signal_ends_command_that_is_first_process_of_container() {
    let folders = Folders::new("environment-init");
    let node = Running::start(&folders, "a", folders.init("a", None));
    let observe = macula(&["election", "observe", "job", "--config", &folders.at("a")]);
    for (signal, code) in [("INT", 130), ("TERM", 143)] {
        // A second process sends the signal after the end of standard input.
        let script = format!("exec 3<&0; (read line <&3; kill -{signal} 1) & exec \"$0\" \"$@\"");
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-root-user", "--pid", "--kill-child", "sh", "-c", &script]);
        unshare.arg(observe.get_program()).args(observe.get_args());
        let mut process = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        assert!(lines.next().is_some(), "the command has not begun");
        drop(process.stdin.take());
        assert_eq!(process.wait().unwrap().code(), Some(code), "{signal}");
    }
    node.stop();
}

/// Returns the files and folders at and below `path` that other users may write.
fn writable_by_others(path: &Path) -> Vec<PathBuf> {
    let is_writable = path.metadata().unwrap().permissions().mode() & 0o022 != 0;
    let entries = std::fs::read_dir(path).into_iter().flatten();
    let below = entries.flat_map(|entry| writable_by_others(&entry.unwrap().path()));
    below.chain(is_writable.then(|| path.to_owned())).collect()
}

#[test]
fn files_of_voter_are_not_writable_by_others_with_umask_0() {
    let folders = Folders::new("environment-umask");
    let folder = folders.at("a");
    let init = macula(&["init", &folder, "--listen", "127.0.0.1:0"]);
    assert!(after("umask 0", &init).output().unwrap().status.success());
    let run = macula(&["run", &folder, "--set", "consensus.ballast_kib=4"]);
    let node = Running::run(after("umask 0", &run), String::new());
    while !folders.path.join("a/consensus/ballast").exists() {
        std::thread::sleep(Duration::from_millis(50));
    }
    node.stop();
    assert_eq!(writable_by_others(Path::new(&folder)), [] as [PathBuf; 0]);
}

#[test]
fn commands_report_write_error_at_file_size_limit() {
    let folders = Folders::new("environment-file-size");
    let folder = folders.at("a");
    let refused = after("ulimit -f 0", &macula(&["init", &folder])).output().unwrap();
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    assert!(text(&refused.stderr).contains("File too large"), "{refused:?}");

    let a = folders.init("a", None);
    let node = Running::run(after("ulimit -f 8192", &macula(&["run", &folder])), a);
    let warning = node.wait_for_log("no ballast file");
    assert!(warning.contains("File too large"), "{warning}");
    node.stop();
}

#[test]
fn program_gets_write_error_at_file_size_limit() {
    if let Ok(folder) = std::env::var(PROGRAM) {
        return run_as_program(&folder, |folder| {
            let error = std::fs::write(folder.join("large"), vec![0; 9 << 20]).unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::FileTooLarge);
        });
    }
    let folders = Folders::new("environment-program-file-size");
    folders.init("a", None);
    let mut program = start_program(after("ulimit -f 8192", &this_test()), &folders);
    drop(program.process.stdin.take());
    program.stop();
}

/// The limit counts all threads of a user, and does not apply to root.
#[needs(slow_tier, root, prlimit)]
#[test]
fn run_reports_thread_limit_without_panic() {
    const IDLE_USER: u32 = 65_531;
    let _watchdog = Folders::new("environment-threads");
    // The other user needs access to the program and to the node.
    let folder = std::env::temp_dir().join(format!("macula-threads-{}", std::process::id()));
    let program = folder.join("macula");
    std::fs::create_dir(&folder).unwrap();
    copy_macula(&program);
    chown(&folder, Some(IDLE_USER), None).unwrap();
    let outputs = (1..=14).map(|limit| {
        let mut command = Command::new("prlimit");
        command.arg(format!("--nproc={limit}")).arg(&program).arg("run");
        command.env("MACULA_HOME", folder.join("a")).env("TOKIO_WORKER_THREADS", "2");
        command.uid(IDLE_USER).current_dir(&folder).output().unwrap()
    });
    let unclear = outputs.enumerate().find(|(_, output)| {
        let error = text(&output.stderr);
        error.contains("panicked") || !error.contains("cannot start") || !error.contains("thread")
    });
    std::fs::remove_dir_all(&folder).unwrap();
    assert_eq!(unclear, None);
}

#[test]
fn init_and_run_refuse_path_that_is_not_utf8() {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;

    let folders = Folders::new("environment-utf8");
    let folder = folders.path.join(OsStr::from_bytes(b"caf\xe9"));
    let assert_refused = |arguments: &[&str]| {
        let output = macula(arguments).arg(&folder).output().unwrap();
        assert!(!output.status.success(), "{output:?}");
        assert!(text(&output.stderr).contains("not valid UTF-8"), "{output:?}");
    };
    assert_refused(&["init"]);
    assert_refused(&["init", "--json"]);
    assert_refused(&["init", &folders.at("a"), "--authority"]);
    assert_eq!(std::fs::read_dir(&folders.path).unwrap().count(), 0);

    folders.init("a", None);
    std::fs::rename(folders.at("a"), &folder).unwrap();
    assert_refused(&["run"]);
}

#[test]
fn json_output_does_not_panic_at_path_that_is_not_utf8() {
    let folders = Folders::new("environment-utf8-json");
    let node = folders.init("a", None);
    let folder = folders
        .path
        .join(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(b"caf\xe9"));
    for (arguments, code) in [
        (
            &["identity", "move-authority", "--json", "--dir", &folders.at("a"), "--authority"][..],
            0,
        ),
        (&["identity", "revoke", "--json", "--node", &node, "--dir"], 0),
        (&["config", "check", "--json"], 2),
    ] {
        let output = macula(arguments).arg(&folder).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(text(&output.stdout).contains("caf\u{fffd}"), "{output:?}");
    }
}

#[test]
fn rotate_hint_quotes_path() {
    let folders = Folders::new("environment-rotate");
    folders.init("my node", None);
    let mut rotate = macula(&["identity", "rotate", "--new-key", "--dir", "my node"]);
    let output = rotate.current_dir(&folders.path).output().unwrap();
    assert!(text(&output.stderr).contains("revoke --dir 'my node' --node"), "{output:?}");
    assert!(text(&output.stderr).contains("a voter belong to its old key"), "{output:?}");
}

#[needs(namespaces)]
#[test]
fn long_socket_path_doctor_and_metrics_work_without_proc() {
    in_namespaces(|| {
        let folders = Folders::new("environment-proc");
        let name = format!("{}/a", "d".repeat(100));
        let a = folders.init(&name, None);
        namespaces::run("mount", &["-t", "tmpfs", "none", "/proc"]);
        let node = Running::start(&folders, &name, a);
        let peers = macula(&["peers", "--config", &folders.at(&name)]).output().unwrap();
        assert!(peers.status.success(), "{peers:?}");
        let doctor = macula(&["doctor", "--config", &folders.at(&name)]).output().unwrap();
        assert!(text(&doctor.stdout).contains("/proc is not mounted"), "{doctor:?}");
        let metrics = Endpoint::of(&folders, &name).get("/metrics").body;
        assert!(metrics.contains("\nprocess_max_fds "), "{metrics}");
        assert!(!metrics.contains("\nprocess_open_fds "), "{metrics}");
        node.stop();
        namespaces::run("umount", &["/proc"]);
    });
}

#[test]
fn init_hint_quotes_path_and_names_loopback_listen_address() {
    let folders = Folders::new("environment-hint");
    let hint = |arguments: &[&str]| {
        let output = macula(&["init"]).args(arguments).current_dir(&folders.path).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        text(&output.stderr)
    };
    assert_eq!(hint(&["ada's node"]), "start the node with: macula run 'ada'\\''s node'\n");
    let first = hint(&["mesh/a", "--listen", "192.0.2.7:7400"]);
    assert_eq!(first, "start the node with: macula run mesh/a\n");
    let local = hint(&["mesh/b", "--join", "mesh/a"]);
    assert!(local.contains("set transport.listen in mesh/b/macula.toml"), "{local}");
    let public = hint(&["mesh/c", "--join", "mesh/a", "--listen", "192.0.2.8:7400"]);
    assert!(!public.contains("transport.listen"), "{public}");
}

#[needs(namespaces, ipv6)]
#[test]
fn init_selects_ipv6_loopback_on_machine_without_ipv4() {
    in_namespaces(|| {
        namespaces::run("ip", &["address", "del", "127.0.0.1/8", "dev", "lo"]);
        let folders = Folders::new("environment-ipv6");
        assert!(macula(&["init", &folders.at("a")]).output().unwrap().status.success());
        let configuration = std::fs::read_to_string(folders.configuration("a")).unwrap();
        assert!(configuration.contains("listen = [\"[::1]:"), "{configuration}");
    });
}
