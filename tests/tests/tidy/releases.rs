//! Entities and jobs work beside the previous release only, so their code has no mode for an older one.

use macula_tests::sources::{Source, none, sources};

/// Releases before the previous one.
const OUTDATED_RELEASES: [&str; 4] = ["546fc10", "0.1.0", "0.2.0", "0.3.0"];

/// Beginnings of the paths of the code of entities and jobs.
const CHECKED_PATHS: [&str; 9] = [
    "macula-platform/entity",
    "macula-platform/jobs",
    "macula-workload/cli/src/commands/entity",
    "macula-workload/cli/src/commands/job",
    "macula-workload/operations/src/admin/op/entity",
    "macula-workload/operations/src/admin/op/job",
    "macula-workload/postgres",
    "macula-workload/src/entity",
    "macula-workload/src/job",
];

/// Modules that read the data of all releases, beside those with one of the [`ALLOWED_NAMES`].
const ALLOWED_MODULES: [&str; 1] = ["macula-platform/entity/src/rows/record"];

/// Names of the modules that keep old names, or read old data.
const ALLOWED_NAMES: [&str; 2] = ["compat", "legacy"];

/// Tests are allowed too, because they write the data of old releases.
fn may_name_outdated_release(source: &Source) -> bool {
    let mut modules = source.path.trim_end_matches(".rs").split('/');
    source.is_test()
        || modules.any(|module| ALLOWED_NAMES.contains(&module))
        || ALLOWED_MODULES.iter().any(|module| source.is_in(module))
}

/// Returns true for a line with such a release. A part of a longer number or of an address is none.
fn names_outdated_release(line: &str) -> bool {
    let mut words = line.split(|char: char| !char.is_ascii_alphanumeric() && char != '.');
    words.any(|word| OUTDATED_RELEASES.contains(&word.trim_end_matches('.')))
}

#[test]
fn entities_and_jobs_name_no_outdated_release() {
    let mut violations = Vec::new();
    for source in sources() {
        let is_checked = CHECKED_PATHS.iter().any(|path| source.path.starts_with(path));
        if !is_checked || may_name_outdated_release(&source) {
            continue;
        }

        for (line, number) in source.text.lines().zip(1..) {
            if names_outdated_release(line) {
                violations.push(format!("{}:{number}: {}", source.path, line.trim()));
            }
        }
    }
    none(&violations);
}
