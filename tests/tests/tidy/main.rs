//! Rules for the style and the architecture of this project that clippy cannot check.
//!
//! Each rule reads all tracked source files and returns a line for each violation.

mod api;
mod documents;
mod names;
mod packaging;
mod platforms;
mod threats;

use macula_tests::sources::{Source, none, sources, top};

/// The most lines of code in a file, without tests, comments and blank lines.
const CODE_LINES_MAX: usize = 500;

/// Modules without IO, clock, `async` and randomness of their own.
const PURE_MODULES: [&str; 43] = [
    "macula-core/src/backoff.rs",
    "macula-core/src/fair_shares.rs",
    "macula-core/src/hlc.rs",
    "macula-core/src/machine.rs",
    "macula-core/src/rate_limit.rs",
    "macula-core/src/supervision/proto",
    "macula-core/src/topic.rs",
    "macula-core/src/wire",
    "macula-infra/src/dht/proto",
    "macula-infra/src/dht/provider.rs",
    "macula-infra/src/dht/record.rs",
    "macula-infra/src/dht/signed.rs",
    "macula-infra/src/dht/validation.rs",
    "macula-infra/src/dht/wire",
    "macula-infra/src/membership/proto",
    "macula-infra/src/memory/budget.rs",
    "macula-infra/src/nat/proto",
    "macula-infra/src/pool/proto",
    "macula-infra/src/pubsub/proto",
    "macula-infra/src/registration/announcer.rs",
    "macula-infra/src/relay/client.rs",
    "macula-infra/src/relay/routes.rs",
    "macula-infra/src/relay/server.rs",
    "macula-infra/src/retry_throttle.rs",
    "macula-infra/src/round_trip.rs",
    "macula-infra/src/names/proto",
    "macula-infra/src/rpc/proto",
    "macula-infra/src/transport/admission/handshakes.rs",
    "macula-infra/src/transport/tls/name.rs",
    "macula-infra/src/transport/tls/verify.rs",
    "macula-platform/src/crdt/codec",
    "macula-platform/src/crdt/model",
    "macula-platform/src/crdt/replication",
    "macula-platform/src/crdt/types",
    "macula-platform/src/election/proto",
    "macula-platform/src/entity/proto",
    "macula-platform/src/entity/record.rs",
    "macula-platform/src/entity/table.rs",
    "macula-platform/src/kv/server/lease_timers.rs",
    "macula-platform/src/kv/state",
    "macula-platform/src/kv/validate.rs",
    "macula-platform/src/raft/election/election_timer.rs",
    "macula-platform/src/raft/election/leader_lease.rs",
];

/// Texts that no pure module contains.
const IMPURE: [&str; 11] = [
    "async ",
    ".await",
    "tokio::",
    "ractor::",
    "UdpSocket",
    "TcpStream",
    "std::fs",
    "Instant::now",
    "SystemTime::now",
    "rand::",
    "std::thread",
];

#[test]
fn source_walk_finds_all_crates() {
    let found = sources();
    for path in
        ["macula-core/src/lib.rs", "macula-workload/cli/src/main.rs", "tests/tests/tidy/main.rs"]
    {
        assert!(found.iter().any(|source| source.path == path), "{path} is not seen");
    }
}

#[test]
fn source_files_stay_below_line_limit() {
    none(
        &sources()
            .iter()
            .filter_map(|source| {
                let lines = source.code().count();
                (lines > CODE_LINES_MAX).then(|| {
                    format!("{}: {lines} lines of code, at most {CODE_LINES_MAX}", source.path)
                })
            })
            .collect::<Vec<_>>(),
    );
}

#[test]
fn modules_begin_with_documentation() {
    none(
        &sources()
            .iter()
            .filter(|source| !source.text.starts_with("//!"))
            .map(|source| format!("{}: does not begin with //!", source.path))
            .collect::<Vec<_>>(),
    );
}

#[test]
fn pure_modules_have_no_side_effects() {
    let sources = sources();
    let mut violations = Vec::new();
    for module in PURE_MODULES {
        let module = module.trim_end_matches(".rs");
        assert!(sources.iter().any(|source| source.is_in(module)), "no module {module}");
        for source in sources.iter().filter(|source| source.is_in(module) && !source.is_test()) {
            for (number, line) in source.code() {
                for word in IMPURE.iter().filter(|word| line.contains(**word)) {
                    violations.push(format!("{}:{number}: {word:?} in a pure module", source.path));
                }
            }
        }
    }
    none(&violations);
}

/// Modules that may name the libraries for QUIC and TLS.
#[test]
fn libraries_are_used_only_in_their_modules() {
    let modules =
        [("s2n_quic", "macula-infra/src/transport"), ("rustls::", "macula-infra/src/transport")];
    let mut violations = Vec::new();
    for source in sources().iter().filter(|source| source.path.contains("/src/")) {
        for (number, line) in source.code() {
            for (library, _) in modules
                .iter()
                .filter(|(library, module)| line.contains(library) && !source.is_in(module))
            {
                violations.push(format!("{}:{number}: names {library}", source.path));
            }
        }
    }
    none(&violations);
}

/// Only these modules of the command write to the terminal, and they escape the text of other nodes.
#[test]
fn command_writes_to_terminal_only_through_escaping_modules() {
    let writers =
        ["macula-workload/terminal/src/output", "macula-workload/cli/src/commands/top/screen"];
    let mut violations = Vec::new();
    let folders =
        ["bench", "cli", "demo", "terminal"].map(|name| format!("macula-workload/{name}/src"));
    for source in
        sources().iter().filter(|source| folders.iter().any(|folder| source.is_in(folder)))
    {
        for (number, line) in source.code() {
            let writes = line.contains("io::stdout()") || line.contains("io::stderr()");
            if writes && !writers.iter().any(|writer| source.is_in(writer)) {
                violations
                    .push(format!("{}:{number}: write with the module `output`", source.path));
            }
        }
    }
    none(&violations);
}

/// Crates that each manifest may name as dependencies.
#[test]
fn crate_dependencies_point_downwards() {
    let rules: [(&str, &[&str]); 4] = [
        ("macula-core", &[]),
        ("macula-platform", &["macula-core"]),
        ("macula-infra", &["macula-core"]),
        // Its own tests enable a feature of it.
        ("macula-workload", &["macula-core", "macula-platform", "macula-infra", "macula-workload"]),
    ];
    let mut violations = Vec::new();
    for (name, allowed) in rules {
        let manifest = std::fs::read_to_string(top().join(name).join("Cargo.toml")).unwrap();
        for line in manifest.lines().filter(|line| line.starts_with("macula-")) {
            let dependency = line.split(['.', ' ', '=']).next().unwrap();
            if !allowed.contains(&dependency) {
                violations.push(format!("{name} depends on {dependency}"));
            }
        }
    }
    none(&violations);
}

#[test]
fn top_level_has_only_fixed_folders() {
    let fixed = [
        "docs",
        "examples",
        "macula-core",
        "macula-infra",
        "macula-platform",
        "macula-workload",
        "target",
        "tests",
    ];
    none(
        &std::fs::read_dir(top())
            .unwrap()
            .map(|entry| entry.unwrap())
            .filter(|entry| entry.path().is_dir())
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .filter(|name| !name.starts_with('.') && !fixed.contains(&name.as_str()))
            .map(|name| format!("{name}: no folder of the top level"))
            .collect::<Vec<_>>(),
    );
}

#[test]
fn sources_have_no_open_tasks_or_ignored_tests() {
    // Written in two parts, so that this file does not find itself.
    let words = ["FIX", "TO"].map(|start| match start {
        "FIX" => format!("{start}ME"),
        _ => format!("{start}DO"),
    });
    let mut violations = Vec::new();
    for source in sources() {
        for (index, line) in source.text.lines().enumerate() {
            let place = format!("{}:{}", source.path, index + 1);
            for word in words.iter().filter(|word| line.contains(word.as_str())) {
                violations.push(format!("{place}: {word}"));
            }
            if line.trim_start().starts_with("#[ignore") {
                violations.push(format!("{place}: a test that does not run"));
            }
        }
    }
    none(&violations);
}

/// Returns the two possible files that declare the module of a file. `None` for the root of a
/// crate, a program or a test.
fn parent_of(path: &str) -> Option<[String; 2]> {
    let (crate_name, inside) = path.split_once("/src/")?;
    if inside == "lib.rs" || inside == "main.rs" {
        return None;
    }
    Some(match inside.rsplit_once('/') {
        Some((folder, _)) => {
            [format!("{crate_name}/src/{folder}.rs"), format!("{crate_name}/src/{folder}/mod.rs")]
        }
        None => [format!("{crate_name}/src/lib.rs"), format!("{crate_name}/src/main.rs")],
    })
}

/// A file that no module declares is not compiled, and its tests do not run.
#[test]
fn source_files_are_all_compiled() {
    let sources = sources();
    let mut violations = Vec::new();
    for source in &sources {
        let Some(parents) = parent_of(&source.path) else { continue };
        let name = source.path.rsplit('/').next().unwrap().trim_end_matches(".rs");
        let declares = |parent: &Source| {
            parent.text.lines().map(str::trim).any(|line| {
                let rest = line.rsplit_once("mod ").map_or("", |(_, rest)| rest);
                !line.starts_with("//") && rest.trim_end_matches([';', ' ', '{']) == name
            })
        };
        let mut parents = sources.iter().filter(|parent| parents.contains(&parent.path));
        if !parents.any(declares) {
            violations.push(format!("{}: no module names it", source.path));
        }
    }
    none(&violations);
}

/// Actors of another version of ractor do not fit.
#[test]
fn manual_names_version_of_ractor() {
    let read = |path: &str| std::fs::read_to_string(top().join(path)).unwrap();
    let manifest = read("Cargo.toml");
    let version = manifest.split_once("\nractor = { version = \"").unwrap().1;
    let version: Vec<&str> = version.split('.').take(2).collect();
    let dependency = format!("ractor = \"{}\"", version.join("."));
    for page in ["docs/getting-started.md", "docs/supervision.md"] {
        assert!(read(page).contains(&dependency), "{page} does not name {dependency}");
    }
}

#[test]
fn modules_avoid_mod_rs() {
    none(
        &sources()
            .iter()
            .filter(|source| source.path.ends_with("/mod.rs"))
            .map(|source| format!("{}: write foo.rs beside foo/", source.path))
            .collect::<Vec<_>>(),
    );
}

#[test]
fn sources_have_no_unbounded_channels() {
    let mut violations = Vec::new();
    for source in sources().iter().filter(|source| !source.is_in("tests/tests/tidy")) {
        for (number, line) in source.code() {
            if line.contains("unbounded_channel") || line.contains("unbounded()") {
                violations.push(format!("{}:{number}: an unbounded queue", source.path));
            }
        }
    }
    none(&violations);
}

/// After this macro, a layer whose own filter has refused the level drops the next event of the thread.
#[test]
fn sources_do_not_ask_tracing_for_enabled_levels() {
    let mut violations = Vec::new();
    for source in sources().iter().filter(|source| source.path.contains("/src/")) {
        for (number, _) in source.code().filter(|(_, line)| line.contains("enabled!(")) {
            violations.push(format!("{}:{number}: use LevelFilter::current()", source.path));
        }
    }
    none(&violations);
}
