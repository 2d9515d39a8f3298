//! Output of the compiler for the programs in `macula-core/macros/tests/programs/`.
//!
//! A line with `//~ TEXT` has an error with that text, and no other line has an error or a warning. The programs are checked
//! outside of the workspace, with the library that cargo has built for these tests as their only dependency.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;

use macula_tests::builds;
use serde_json::Value;
use test_needs::needs;

/// The latest build of this library that the compiler accepts. The folder also has those of other features and compilers.
static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| {
    let library = |build: PathBuf| {
        let file = format!("out/libmacula_workload-{}.rlib", build.file_name()?.display());
        Some(build.join(file)).filter(|file| file.exists())
    };
    let mut builds: Vec<_> = builds::all().into_iter().filter_map(library).collect();
    builds.sort_by_key(|path| path.metadata().unwrap().modified().unwrap());
    let is_accepted =
        |build: &PathBuf| compile("rustc", build, "pub use macula_workload;").status.success();
    builds.into_iter().rfind(is_accepted).expect("no build of the library is beside the test")
});

fn compile(compiler: &str, library: &Path, program: &str) -> Output {
    let mut command = Command::new(compiler);
    command
        .args([
            "-",
            "--edition=2024",
            "--crate-type=lib",
            "--emit=metadata=-",
            "--error-format=json",
        ])
        .arg(format!("--extern=macula_workload={}", library.display()))
        .args(builds::search_options())
        .current_dir(std::env::temp_dir());
    let mut process =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    process.stdin.take().unwrap().write_all(program.as_bytes()).unwrap();
    process.wait_with_output().unwrap()
}

fn check(compiler: &str, name: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../macula-core/macros/tests/programs");
    let program = std::fs::read_to_string(folder.join(name)).unwrap();
    let output = compile(compiler, &LIBRARY, &program);
    let errors = String::from_utf8(output.stderr).unwrap();
    let mut messages = BTreeMap::<u64, String>::new();
    for diagnostic in errors.lines().map(|line| serde_json::from_str::<Value>(line).expect(line)) {
        let spans = diagnostic["spans"].as_array().unwrap();
        if let Some(span) = spans.iter().find(|span| span["is_primary"] == true) {
            let line = span["line_start"].as_u64().unwrap();
            *messages.entry(line).or_default() += &format!("{} ", diagnostic["message"]);
        }
    }
    let mut faults = Vec::new();
    for (number, line) in (1..).zip(program.lines()) {
        if let Some((_, expected)) = line.split_once("//~ ") {
            let found = messages.remove(&number).unwrap_or_default();
            if !found.contains(expected) {
                faults.push(format!("{name}:{number}: no {expected:?} in: {found}"));
            }
        }
    }
    faults.extend(messages.iter().map(|(number, found)| format!("{name}:{number}: {found}")));
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert_eq!(output.status.success(), !program.contains("//~ "), "{errors}");
}

#[needs(rustc)]
#[test]
fn attribute_reports_each_mistake_at_its_line() {
    check("rustc", "refused.rs");
    check("rustc", "refused_actors.rs");
}

#[needs(rustc)]
#[test]
fn attribute_accepts_rare_forms_of_signatures_and_options() {
    check("rustc", "rare_forms.rs");
}

#[needs(rustc)]
#[test]
fn compiler_reports_each_wrong_type_at_its_line() {
    check("rustc", "mistyped.rs");
    check("rustc", "mistyped_actors.rs");
}

#[needs(rustc)]
#[test]
fn error_about_a_private_worker_points_at_the_start() {
    let program = "mod door {
        pub struct Door;
        #[macula_workload::actor]
        impl Door {
            #[start]
            fn new() -> Self { Self }
            async fn open(&self) {}
        }
    }
    pub fn start() { drop(door::Door::worker(\"door\")); }";

    let errors = String::from_utf8(compile("rustc", &LIBRARY, program).stderr).unwrap();
    let error: Value = serde_json::from_str(errors.lines().next().unwrap()).unwrap();
    let spans = error["spans"].as_array().unwrap();
    let definition = spans.iter().find(|span| span["is_primary"] == false).unwrap();
    assert_eq!(definition["line_start"], 6, "{}", error["rendered"]);
}

#[needs(rustc, clippy-driver)]
#[test]
fn generated_code_passes_strict_lints() {
    check("clippy-driver", "strict.rs");
    check("clippy-driver", "strict_actors.rs");
}
