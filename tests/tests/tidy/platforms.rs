//! Rule for code that depends on the operating system: each crate has it in its module `os`.

use macula_tests::sources::{Source, none, sources};

/// Interfaces, crates and paths that only some systems have.
const NATIVE: [&str; 19] = [
    "std::os::",
    "::unix",
    "::windows",
    "UnixDatagram",
    "UnixListener",
    "UnixStream",
    "raw_os_error",
    "crossterm::",
    "fs4::",
    "ipconfig::",
    "rpassword::",
    "rustix::",
    "sysinfo::",
    "winapi_util::",
    "windows_permissions::",
    "\"/dev/",
    "\"/etc/",
    "\"/proc/",
    "\"/sys/",
];

/// Conditions of compilation that name a platform.
const CONDITIONS: [&str; 3] = ["unix", "windows", "target_"];

/// Files that only tests compile, although their names do not say so.
const TESTS: [&str; 1] = ["macula-workload/cli/src/commands/hostile.rs"];

fn is_native(line: &str) -> bool {
    let has_any = |words: &[&str]| words.iter().any(|word| line.contains(word));
    has_any(&NATIVE) || (line.contains("cfg") && has_any(&CONDITIONS))
}

fn is_portable(source: &Source) -> bool {
    let Some((package, _file)) = source.path.split_once("/src/") else { return false };
    let is_test = source.is_test() || TESTS.contains(&source.path.as_str());
    package.starts_with("macula-") && !is_test && !source.is_in(&format!("{package}/src/os"))
}

#[test]
fn system_dependent_code_is_only_in_os_modules() {
    let (mut violations, mut found) = (Vec::new(), 0);
    for source in sources() {
        for (number, _) in source.code().filter(|(_, line)| is_native(line)) {
            found += 1;
            if is_portable(&source) {
                violations.push(format!(
                    "{}:{number}: move this into the crate's module `os`",
                    source.path
                ));
            }
        }
    }
    assert!(found > 100, "only {found} lines depend on the system");
    none(&violations);
}
