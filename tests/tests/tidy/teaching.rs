//! Rules for what pages and examples teach.

use std::collections::BTreeSet;

use macula_tests::sources::{none, sources, top};

use crate::documents::documents;

/// Returns each line of the pages, the examples, the template and the doc comments, with its place.
fn taught_lines() -> Vec<(String, String)> {
    let pages = documents().into_iter().filter(|page| !page.ends_with("CHANGELOG.md"));
    let pages = pages
        .map(|page| (page.display().to_string(), std::fs::read_to_string(page).unwrap(), true));
    let code = sources().into_iter().filter(|source| !source.is_test()).map(|source| {
        let is_example =
            ["examples/", "/templates/", "/demo/"].iter().any(|it| source.path.contains(it));
        (source.path, source.text, is_example)
    });
    let mut lines = Vec::new();
    for (path, text, is_whole) in pages.chain(code) {
        let is_taught =
            |line: &str| is_whole || ["///", "//!"].iter().any(|it| line.trim().starts_with(it));
        let taught = (1..).zip(text.lines()).filter(|(_, line)| is_taught(line));
        lines.extend(taught.map(|(number, line)| (format!("{path}:{number}"), line.to_owned())));
    }
    lines
}

/// Returns true if a line passes on the error of a reply. The send of a reply is never awaited.
fn fails_with_reply(line: &str) -> bool {
    line.split_once("reply.send(").is_some_and(|(_, rest)| {
        let mut depth = 1;
        let end = rest.find(|character| {
            depth += i32::from(character == '(') - i32::from(character == ')');
            depth == 0
        });
        end.and_then(|end| rest.get(end..)).is_some_and(|tail| tail.starts_with(")?"))
    })
}

#[test]
fn pages_and_examples_ignore_callers_that_have_gone() {
    assert!(
        fails_with_reply("Ok(reply.send(f(1))?)") && !fails_with_reply("reply.send(f()?).ok();")
    );
    let failing = taught_lines().into_iter().filter(|(_, line)| fails_with_reply(line));
    none(
        &failing
            .map(|(place, _)| format!("{place}: write `reply.send(..).ok()`"))
            .collect::<Vec<_>>(),
    );
}

/// Returns the texts by which a page would name a deprecated item.
fn deprecated_spellings() -> BTreeSet<String> {
    let is_name = |character: char| character.is_alphanumeric() || character == '_';
    let name_in = |text: &str| text.split(|it| !is_name(it)).next().unwrap().to_owned();
    let (mut deprecated, mut current) = (Vec::new(), BTreeSet::new());
    for source in sources().iter().filter(|source| !source.is_test()) {
        let (mut owner, mut is_marked) = (String::new(), false);
        for (_, line) in source.code() {
            if line.starts_with("impl") {
                let header = line.split(" {").next().unwrap();
                owner = name_in(
                    header
                        .split_once("> ")
                        .or_else(|| header.split_once(' '))
                        .map_or("", |it| it.1),
                );
            }
            is_marked |= line.trim().starts_with("#[deprecated");
            let kinds =
                ["fn ", "pub const ", "pub enum ", "pub struct ", "pub trait ", "pub type "];
            let Some((before, name)) = kinds.iter().find_map(|kind| line.split_once(kind)) else {
                continue;
            };
            if line.starts_with("pub") {
                // The module that exports a deprecated item is the parent of the item's file.
                owner = source.path.rsplit('/').nth(1).unwrap().to_owned();
            }
            let is_renamed =
                !before.contains("pub") && name.contains(" = ") && source.path.contains("compat");
            match std::mem::take(&mut is_marked) || is_renamed {
                true => deprecated.push((owner.clone(), name_in(name))),
                false => drop(current.insert(name_in(name))),
            }
        }
    }
    let spellings =
        deprecated.into_iter().filter(|(owner, _)| !owner.is_empty()).flat_map(|(owner, name)| {
            // Short names are those of other libraries too.
            let is_unique = !current.contains(&name) && name.contains('_');
            let of_node = (owner == "Node").then(|| format!("node.{name}"));
            [Some(format!("{owner}::{name}")), of_node, is_unique.then(|| format!(".{name}"))]
        });
    spellings.flatten().collect()
}

/// The compiler checks the code of doc tests and examples. This test checks the text around them too.
#[test]
fn pages_and_examples_name_no_deprecated_item() {
    let spellings = deprecated_spellings();
    assert!(
        ["node.serve", "Kv::typed", ".next_life", "admin::Request"]
            .iter()
            .all(|it| spellings.contains(*it)),
        "{spellings:?}"
    );
    let mut violations = Vec::new();
    for (place, line) in taught_lines().iter().filter(|(place, _)| !place.contains("compat")) {
        let is_named = |spelling: &&String| {
            ["(", "`"].iter().any(|end| line.contains(&format!("{spelling}{end}")))
        };
        violations.extend(
            spellings.iter().filter(is_named).map(|name| format!("{place}: {name} is deprecated")),
        );
    }
    none(&violations);
}

#[test]
fn included_examples_of_lower_crates_are_compiled() {
    let compiled = std::fs::read_to_string(top().join("tests/src/api_examples.rs")).unwrap();
    let mut examples = Vec::new();
    for source in sources() {
        let Some((package, _)) = source.path.split_once("/src/") else { continue };
        for attribute in source.text.split("not(doctest),").skip(1) {
            let path = attribute.split('"').nth(1).unwrap();
            examples.push(format!("{package}/{}", path.trim_start_matches("../")));
        }
    }
    assert!(!examples.is_empty());

    examples.retain(|example| !compiled.contains(example));
    assert!(examples.is_empty(), "tests/src/api_examples.rs lacks {examples:?}");
}
