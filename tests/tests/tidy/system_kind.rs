//! The crate of entities knows queues and jobs only as the keepers and items of its trait `SystemKind`.

use macula_tests::sources::{Source, none, sources};

const CRATE: &str = "macula-platform/entity/src";

/// Names that stored formats, the wire and the public API have, and a released text.
const FIXED_NAMES: [&str; 10] = [
    "macula-jobs",
    "\"macula.erase-jobs\"",
    "rename = \"job_output\"",
    "rename = \"queues\"",
    "{kind}/queue/",
    "kind, \"queue\",",
    "compat::{EntityJob, JobActions, JobOutcome}",
    "pub queues:",
    "progress.queues",
    "{count_max} messages and jobs",
];

/// Words for a first-in-first-out queue that each module may use.
const FIFO_WORDS: [&str; 3] = ["InputQueue", "TimerQueue", "queued"];

/// Modules with first-in-first-out queues of their own.
const FIFO_MODULES: [&str; 3] = ["proto", "runtime/batch", "client/batches"];

/// Files whose doc comments speak of jobs: those of the seam, and those that users read.
const DOCUMENTING_FILES: [&str; 5] = [
    "system_kind.rs",
    "operator/deletion.rs",
    "operator/deletion/run.rs",
    "store.rs",
    "wire/repair.rs",
];

fn is_in_any(source: &Source, modules: &[&str]) -> bool {
    modules.iter().any(|module| source.is_in(&format!("{CRATE}/{module}")))
}

/// Returns a line in lower case, without the names that it may have.
fn without_allowed_names(line: &str) -> String {
    let allowed = FIXED_NAMES.iter().chain(&FIFO_WORDS);
    allowed.fold(line.to_owned(), |line, name| line.replace(name, "")).to_lowercase()
}

/// Returns the numbers of the lines that name jobs or their queues.
fn naming_lines(source: &Source) -> Vec<usize> {
    let queue_word = if is_in_any(source, &FIFO_MODULES) { "queues" } else { "queue" };
    let mut numbers = Vec::new();
    for (number, line) in source.code() {
        let line = without_allowed_names(line);
        if line.contains("job") || line.contains(queue_word) {
            numbers.push(number);
        }
    }

    let may_document = is_in_any(source, &DOCUMENTING_FILES);
    for (number, line) in (1..).zip(source.text.lines().map(str::trim_start)) {
        let is_documentation = line.starts_with("///") || line.starts_with("//!");
        let is_checked = line.starts_with("//") && !(is_documentation && may_document);
        if is_checked && without_allowed_names(line).contains("job") {
            numbers.push(number);
        }
    }
    numbers
}

#[test]
fn entities_do_not_name_jobs_or_their_queues() {
    let mut sources = sources();
    sources.retain(|source| source.is_in(CRATE) && !source.is_test());
    sources.retain(|source| !is_in_any(source, &["compat"]));
    assert!(sources.len() > 100, "{} files", sources.len());

    let mut violations = Vec::new();
    for source in &sources {
        for number in naming_lines(source) {
            let advice = "say item or keeper, or move the code behind `SystemKind`";
            violations.push(format!("{}:{number}: names jobs or queues: {advice}", source.path));
        }
    }
    none(&violations);
}

#[test]
fn rule_for_entities_tells_queues_of_jobs_from_others() {
    for (file, line, is_refused) in [
        ("actor.rs", "if receiver.is_queue() {", true),
        ("actor.rs", "let inbox = InputQueue::new(8);", false),
        ("actor.rs", "/// Notes the job.", true),
        ("store.rs", "/// Makes jobs faster.", false),
        ("store.rs", "fn has_job() {}", true),
        ("proto/host.rs", "commits: CommitQueue,", false),
        ("proto/host.rs", "record.used_queues()", true),
        ("rows/record.rs", "#[serde(rename = \"queues\")]", false),
    ] {
        let source = Source { path: format!("{CRATE}/{file}"), text: line.to_owned() };
        assert_eq!(!naming_lines(&source).is_empty(), is_refused, "{file}: {line}");
    }
}
