//! Tests that need a process of their own, because they measure its memory, read its log or send it signals.

use std::io::Write as _;
use std::process::Command;

/// Environment variable that is set in the process of such a test.
const ALONE: &str = "MACULA_TEST_ALONE";

/// Returns the full name of the running test, which the test harness gives to its thread.
#[must_use]
pub fn test_name() -> String {
    std::thread::current().name().unwrap_or_default().to_owned()
}

/// Runs the current test in a new process, and returns true. In that process, returns false at once.
///
/// # Panics
///
/// If the test fails there.
#[must_use]
pub fn ran_alone() -> bool {
    if std::env::var_os(ALONE).is_some() {
        return false;
    }
    let mut again = Command::new(std::env::current_exe().expect("the test has no path"));
    again.args(["--exact", &test_name(), "--include-ignored", "--nocapture"]);
    let output = again.env(ALONE, "1").output();
    let output = output.expect("the test did not start");
    let text = [&output.stdout, &output.stderr]
        .map(|bytes| String::from_utf8_lossy(bytes).into_owned())
        .concat();
    assert!(output.status.success() && text.contains(" 1 passed;"), "{text}");
    // Figures, and notices of checks that were left out.
    drop(std::io::stderr().write_all(&output.stderr));
    true
}
