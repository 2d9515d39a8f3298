//! Configuration in the manual: `docs/configuration.md` follows from the settings, and each `toml` block is
//! valid.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{Config, load};

/// Text before the keys.
const BEGIN: &str = include_str!("configuration.md");

/// Text between the keys and the defaults of the supervision tree.
const TREE: &str = "
## Default policies

These are the policies of a node's own supervisors, and of the supervisor of the program's actors.

```toml
";

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")
}

/// Returns the description of a key for one cell of a table. A sentence that ends with a colon introduces
/// lines that have no place there.
fn cell(description: &Value) -> String {
    let text = description.as_str().unwrap().lines().next().unwrap_or_default();
    let text = match text.rsplit_once(". ") {
        Some((begin, end)) if end.ends_with(':') => format!("{begin}."),
        _ => text.to_owned(),
    };
    text.replace('|', "\\|")
}

/// Returns the schema of a table, by its path.
fn table<'a>(schema: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(schema, |table, name| &table["properties"][name])
}

/// Returns a table of keys without defaults.
fn keys(title: &str, schema: &Value) -> String {
    let mut text = format!("\n## {title}\n\n| key | description |\n|---|---|\n");
    for (key, schema) in schema["properties"].as_object().unwrap() {
        text += &format!("| `{key}` | {} |\n", cell(&schema["description"]));
    }
    text
}

/// Returns the reference of all keys as Markdown: a table for each table of the configuration.
fn page() -> String {
    let (schema, reference) = (Config::schema(), Config::reference());
    let (sections, policies) = reference.split_once("\n[supervision]\n").unwrap();
    let (mut text, mut section, mut is_empty) = (BEGIN.to_owned(), &Value::Null, true);
    for line in sections.lines().filter(|line| !line.starts_with('#')) {
        if let Some(path) = line.strip_prefix('[') {
            let path = path.trim_end_matches(']');
            (section, is_empty) = (table(&schema, path), true);
            text += &format!("\n## `[{path}]`\n\n{}\n", cell(&section["description"]));
        } else if let Some((key, default)) = line.split_once(" = ") {
            text +=
                if is_empty { "\n| key | default | description |\n|---|---|---|\n" } else { "" };
            is_empty = false;
            let description = cell(&section["properties"][key]["description"]);
            text += &format!("| `{key}` | `{default}` | {description} |\n");
        }
        if line.starts_with("tokens = ") {
            text += &keys("`[[admin.tokens]]`", &section["properties"]["tokens"]["items"]);
        }
        if line.starts_with("rules = ") {
            text += &keys("`[[access.rules]]`", &section["properties"]["rules"]["items"]);
        }
    }
    let policy = &schema["properties"]["supervision"]["additionalProperties"];
    text += &keys("`[supervision.\"PATH\"]`", policy);
    let tree = policies.split("\n# The section below is for an actor").next().unwrap();
    format!("{text}{TREE}{}\n```\n", tree.trim())
}

#[test]
fn configuration_page_is_reference() {
    let (file, page) = (docs().join("configuration.md"), page());
    if std::env::var_os("MACULA_WRITE_REFERENCE").is_some() {
        std::fs::write(file, page).unwrap();
        return;
    }
    let written = std::fs::read_to_string(file).unwrap();
    let different = written.lines().zip(page.lines()).find(|(old, new)| old != new);
    assert!(
        written == page,
        "docs/configuration.md is outdated: run this test with MACULA_WRITE_REFERENCE=1 to write it.\n{different:#?}"
    );
}

#[test]
fn manual_has_valid_configuration() {
    let mut checked = 0;
    for entry in std::fs::read_dir(docs()).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|of| of != "md") {
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        for block in text.split("\n```toml\n").skip(1) {
            let block = block.split("\n```").next().unwrap();
            // Some blocks are parts of a manifest of cargo.
            if !block.contains("[dependencies]") && !block.starts_with("[profile.") {
                load(block, &[], &[])
                    .unwrap_or_else(|error| panic!("{}: {error}\n{block}", path.display()));
                checked += 1;
            }
        }
    }
    assert!(checked > 5, "{checked} blocks");
}
