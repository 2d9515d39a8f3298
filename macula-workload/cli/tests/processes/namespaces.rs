//! Tests with a network and mounts of their own.

use std::process::Command;

use super::this_test;

/// Variable that is set inside the namespaces.
const INSIDE: &str = "MACULA_TEST_NAMESPACES";

/// Runs the current test once more, in namespaces of its own.
pub(super) fn in_namespaces(test: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        run("ip", &["link", "set", "lo", "up"]);
        return test();
    }
    let (mut unshare, again) = (Command::new("unshare"), this_test());
    unshare
        .args(["--map-root-user", "--net", "--mount"])
        .arg(again.get_program())
        .args(again.get_args());
    let output = unshare.env(INSIDE, "1").output().expect("unshare is not installed");
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    assert!(output.status.success() && printed.contains(" 1 passed;"), "{printed}");
}

/// Runs a program that has to succeed.
pub(super) fn run(program: &str, arguments: &[&str]) {
    assert!(Command::new(program).args(arguments).status().unwrap().success(), "{program}");
}
