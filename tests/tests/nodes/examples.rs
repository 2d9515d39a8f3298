//! Runs every example as a user would.

use std::process::{Command, Stdio};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_tests::examples::example;
use test_needs::needs;

/// Time after which an example is killed, so that one that hangs fails its test.
const HANG_TIMEOUT: Duration = Duration::from_mins(3);

/// Runs an example and returns its output.
fn run(name: &str) -> String {
    let mut example = Command::new(example(name));
    // Without backtraces, the output of an example fits into its pipes.
    example.env("RUST_BACKTRACE", "0");
    let mut child = example.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let end = TokioClock.now() + HANG_TIMEOUT;
    while child.try_wait().unwrap().is_none() && TokioClock.now() < end {
        std::thread::sleep(Duration::from_millis(10));
    }
    child.kill().unwrap();
    let output = child.wait_with_output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{name} failed: {}\n{stdout}\n{stderr}", output.status);
    stdout
}

#[test]
fn hello() {
    assert!(run("hello").ends_with("hello eve, you are number 1\n"));
}

#[test]
fn supervise() {
    let stdout = run("supervise");
    assert!(stdout.contains("workload/pipeline/parser"), "{stdout}");
    assert!(stdout.contains("panic: out of paper at "), "{stdout}");
    assert!(stdout.contains("hung: unresponsive for 200ms"), "{stdout}");
}

#[test]
fn policy() {
    let stdout = run("policy");
    assert!(stdout.contains("as incarnation 4"), "{stdout}");
    assert!(stdout.contains("policy:2:1") && stdout.contains("intensity"), "{stdout}");
}

#[test]
fn registers() {
    assert!(run("registers").ends_with("the registers were killed, and forgot nothing\n"));
}

#[test]
fn remote_call() {
    let stdout = run("remote_call");
    assert!(stdout.contains("ada has 7 points"), "{stdout}");
    assert!(stdout.contains("no response within 100ms"), "{stdout}");
    assert!(stdout.contains("incarnation 1 of scoreboard is down"), "{stdout}");
    assert!(stdout.ends_with("after a restart: ada has 5 points\n"), "{stdout}");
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
    let stdout = run("tenants");
    assert!(stdout.contains("each tenant is answered by its own server"), "{stdout}");
    assert!(stdout.contains("blue here: NoSubscribers"), "{stdout}");
    assert!(stdout.contains("refused to call: the node belongs to another realm"), "{stdout}");
    assert!(stdout.contains("refused to call: denied by rule 2"), "{stdout}");
}

#[test]
fn chat() {
    let stdout = run("chat");
    assert!(stdout.contains("the moderator hears chat.garden: it rains"), "{stdout}");
    assert!(stdout.contains("a late guest hears chat.garden: it rains"), "{stdout}");
    assert!(stdout.ends_with("copies were delivered, none was lost\n"), "{stdout}");
}

#[test]
fn pinning() {
    let stdout = run("pinning");
    assert!(stdout.contains("a friend is answered: 42"), "{stdout}");
    assert!(stdout.contains("a stranger is not: "), "{stdout}");
}

#[needs(slow_tier)]
#[test]
fn coordinator() {
    let stdout = run("coordinator");
    assert!(stdout.starts_with("20 tasks, "), "{stdout}");
    let coordinators: u32 = stdout
        .trim_end()
        .trim_start_matches("20 tasks, ")
        .split(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    assert!(coordinators >= 2, "{stdout}");
}

#[test]
fn lock() {
    let stdout = run("lock");
    assert!(stdout.starts_with("18 changes by turns; then: token "), "{stdout}");
    assert!(stdout.contains(" is stale: "), "{stdout}");
}

#[test]
fn configuration() {
    assert!(run("configuration").starts_with("20 changes heard by all, none lost\n"));
}

#[needs(slow_tier)]
#[test]
fn scoreboard() {
    let stdout = run("scoreboard");
    assert!(stdout.starts_with("2 of 3 have it while one is cut off\n"), "{stdout}");
    assert!(stdout.ends_with("on all nodes, and no point is lost\n"), "{stdout}");
}

#[test]
fn cart() {
    let stdout = run("cart");
    assert_eq!(stdout, "the cart has 3 jam, 1 milk, 1 tea\nit was paid for, and has 5 tea again\n");
}

#[test]
fn presence() {
    let stdout = run("presence");
    assert_eq!(stdout, "in the lobby: ada ben dan eve\nwithout that node: ben dan\n");
}

#[test]
fn shop() {
    let stdout = run("shop");
    assert_eq!(stdout.matches("the bank charges 350 cents").count(), 1, "{stdout}");
    assert!(stdout.ends_with("Shipped { label: \"tea for order 1\" }\n"), "{stdout}");
}
