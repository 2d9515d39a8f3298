//! Runs every example as a user would.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

mod job_queue;

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};

/// Time after which an example is killed, so that one that hangs fails its test.
const HANGS_AFTER: Duration = Duration::from_mins(3);

/// The folder of the built examples, beside the `macula` command. They are built as part of the workspace, as
/// `cargo test --workspace` has done: alone they would have other features, and all dependencies were built again.
static EXAMPLES: LazyLock<PathBuf> = LazyLock::new(|| {
    let test = std::env::current_exe().unwrap();
    let profile = test.ancestors().nth(2).unwrap();
    let status = Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--locked", "--workspace", "--examples", "--bins"])
        .arg("--target-dir")
        .arg(profile.parent().unwrap())
        .args(["--profile", if profile.ends_with("release") { "release" } else { "test" }])
        .status();
    assert!(status.unwrap().success(), "the examples were not built");
    profile.join("examples")
});

/// Runs an example and returns its output.
fn run(name: &str) -> String {
    let mut example = Command::new(EXAMPLES.join(name));
    // Without backtraces, the output of an example fits into its pipes.
    example.env("RUST_BACKTRACE", "0");
    let mut child = example.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let end = TokioClock.now() + HANGS_AFTER;
    while child.try_wait().unwrap().is_none() && TokioClock.now() < end {
        std::thread::sleep(Duration::from_millis(10));
    }
    child.kill().unwrap();
    let output = child.wait_with_output().unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{name} failed: {}\n{said}\n{complaint}", output.status);
    said
}

#[test]
fn hello() {
    assert!(run("hello").ends_with("hello eve, you are number 1\n"));
}

#[test]
fn supervise() {
    let said = run("supervise");
    assert!(said.contains("workload/pipeline/parser"), "{said}");
    assert!(said.contains("panic: out of paper at "), "{said}");
    assert!(said.contains("hung: unresponsive for 200ms"), "{said}");
}

#[test]
fn policy() {
    let said = run("policy");
    assert!(said.contains("as incarnation 4"), "{said}");
    assert!(said.contains("policy:2:1") && said.contains("intensity"), "{said}");
}

#[test]
fn registers() {
    assert!(run("registers").ends_with("the registers were killed, and forgot nothing\n"));
}

#[test]
fn remote_call() {
    let said = run("remote_call");
    assert!(said.contains("ada has 7 points"), "{said}");
    assert!(said.contains("no response within 100ms"), "{said}");
    assert!(said.contains("incarnation 1 of scoreboard is down"), "{said}");
    assert!(said.ends_with("after a restart: ada has 5 points\n"), "{said}");
}

#[test]
fn two_nodes() {
    assert!(run("two_nodes").ends_with("hello from the other node\n"));
}

#[test]
fn names() {
    assert_eq!(run("names"), "found on two\nfound on one\n");
}

#[test]
fn matchmaking() {
    assert_eq!(run("matchmaking"), "40 players, 20 rooms\n");
}

#[test]
fn tenants() {
    let said = run("tenants");
    assert!(said.contains("each tenant is answered by its own server"), "{said}");
    assert!(said.contains("blue here: NoSubscribers"), "{said}");
    assert!(said.contains("refused to call: the node belongs to another realm"), "{said}");
    assert!(said.contains("refused to call: denied by rule 2"), "{said}");
}

#[test]
fn chat() {
    let said = run("chat");
    assert!(said.contains("the moderator hears chat.garden: it rains"), "{said}");
    assert!(said.contains("a late guest hears chat.garden: it rains"), "{said}");
    assert!(said.ends_with("copies were delivered, none was lost\n"), "{said}");
}

#[test]
fn pinning() {
    let said = run("pinning");
    assert!(said.contains("a friend is answered: 42"), "{said}");
    assert!(said.contains("a stranger is not: "), "{said}");
}

#[test]
fn coordinator() {
    let said = run("coordinator");
    assert!(said.starts_with("20 jobs, "), "{said}");
    let coordinators: u32 =
        said.trim_end().trim_start_matches("20 jobs, ").split(' ').next().unwrap().parse().unwrap();
    assert!(coordinators >= 2, "{said}");
}

#[test]
fn lock() {
    let said = run("lock");
    assert!(said.starts_with("18 changes by turns; then: token "), "{said}");
    assert!(said.contains(" is stale: "), "{said}");
}

#[test]
fn configuration() {
    assert!(run("configuration").starts_with("20 changes heard by all, none lost\n"));
}

#[test]
fn scoreboard() {
    let said = run("scoreboard");
    assert!(said.starts_with("2 of 3 have it while one is cut off\n"), "{said}");
    assert!(said.ends_with("on all nodes, and no point is lost\n"), "{said}");
}

#[test]
fn cart() {
    let said = run("cart");
    assert_eq!(said, "the cart has 3 jam, 1 milk, 1 tea\nit was paid for, and has 5 tea again\n");
}

#[test]
fn presence() {
    let said = run("presence");
    assert_eq!(said, "in the lobby: ada ben dan eve\nwithout that node: ben dan\n");
}
