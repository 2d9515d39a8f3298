//! Rules for the public API: errors, sequences, re-exports and features.

use std::collections::BTreeSet;

use macula_tests::sources::{Source, none, sources, top};

/// Types that implement `Error`, and report no failure.
const EXEMPT: [&str; 1] = ["Ignore"];

/// Returns the identifiers in the code of some files.
fn identifiers(texts: impl Iterator<Item = String>) -> BTreeSet<String> {
    let words = |text: String| {
        text.split(|c: char| !c.is_alphanumeric()).map(str::to_owned).collect::<Vec<_>>()
    };
    texts.flat_map(words).collect()
}

fn code(source: &Source) -> String {
    source.code().map(|(_, line)| line).collect::<Vec<_>>().join("\n")
}

/// Returns the names of the public types in a file that derive `Error`.
fn errors(source: &Source) -> Vec<String> {
    let name = |after_derive: &str| {
        let item = after_derive
            .lines()
            .skip(1)
            .find(|line| line.contains("enum ") || line.contains("struct "))?;
        let name = item.strip_prefix("pub enum ").or_else(|| item.strip_prefix("pub struct "))?;
        Some(name.chars().take_while(char::is_ascii_alphanumeric).collect())
    };
    code(source).split("thiserror::Error)").skip(1).filter_map(name).collect()
}

#[test]
fn documented_errors_have_codes_and_convert_into_program_error() {
    let all = sources();
    let of = |is_wanted: fn(&Source) -> bool| {
        all.iter().filter(move |source| is_wanted(source)).map(code)
    };
    let exports = of(|source| source.is_in("macula-workload/src/api")).map(|code| {
        let inline = code.split("inline)]").skip(1);
        inline.filter_map(|export| export.split(';').next()).collect::<Vec<_>>().join(" ")
    });
    let documented = identifiers(exports);
    let with_code = identifiers(of(|source| source.text.contains("error_codes! {")));
    let converted = identifiers(of(|source| source.is_in("macula-workload/src/error")));
    let errors: BTreeSet<_> =
        all.iter().flat_map(errors).filter(|name| documented.contains(name)).collect();
    assert!(errors.len() > 35, "only {errors:?} were found");
    let mut violations = Vec::new();
    for name in errors.iter().filter(|name| !EXEMPT.contains(&name.as_str())) {
        violations.extend((!with_code.contains(name)).then(|| format!("{name} has no code")));
        violations.extend((!converted.contains(name)).then(|| format!("{name} does not convert")));
    }
    none(&violations);
}

#[test]
fn sequences_outside_of_the_transport_convert_into_streams() {
    let mut sequences = sources();
    sequences.retain(|source| {
        ["next(", "changed("].iter().any(|it| code(source).contains(&format!("pub async fn {it}")))
            && !source.is_in("macula-infra/transport/src")
    });
    assert!(sequences.len() >= 11);
    let lacking = sequences.iter().filter(|source| !code(source).contains("pub fn into_stream("));
    none(&lacking.map(|source| format!("{}: no `into_stream`", source.path)).collect::<Vec<_>>());
}

#[test]
fn re_exports_name_their_items() {
    let is_glob = |line: &str| line.trim().starts_with("pub use ") && line.ends_with("*;");
    let all = sources();
    let with_globs = all.iter().filter(|source| code(source).lines().any(is_glob));
    none(&with_globs.map(|source| format!("{}: glob", source.path)).collect::<Vec<_>>());
}

#[test]
fn front_pages_list_the_features_of_their_manifests() {
    for package in ["macula-workload", "macula-core/supervision", "macula-workload/gateway"] {
        let read = |file| std::fs::read_to_string(top().join(package).join(file)).unwrap();
        let (manifest, page) = (read("Cargo.toml"), read("src/lib.rs"));
        let table = manifest.lines().skip_while(|line| *line != "[features]").skip(1);
        let declared: BTreeSet<_> = table
            .take_while(|line| !line.starts_with('['))
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| Some(line.split_once(" = ")?.0))
            .collect();
        let section = page.lines().skip_while(|line| *line != "//! # Features").skip(1);
        let listed: BTreeSet<_> = section
            .take_while(|line| !line.starts_with("//! # "))
            .filter_map(|line| line.strip_prefix("//! | `")?.split('`').next())
            .collect();
        assert!(!declared.is_empty(), "{package}: found no features");
        assert_eq!(listed, declared, "{package}: the front page and the manifest differ");
    }
}
