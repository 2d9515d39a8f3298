//! The project of `macula new --web`: its program, its test and its page run here, and cargo reads the generated project.

#![expect(unreachable_pub, reason = "these modules are crates in a project")]

#[path = "../../templates/web/lib.rs"]
pub(super) mod library;
#[path = "../../templates/web/main.rs"]
#[expect(dead_code, clippy::print_stdout, reason = "it is the main function of a project")]
mod main;
#[path = "../../templates/web/mesh.rs"]
mod mesh;

use std::path::Path;
use std::process::Command;

use macula_workload::Node;
use serde_json::{Value, json};
use test_needs::needs;

use super::browser::Browser;
use super::{Folders, http, macula, run_json, text};

/// A build would compile Macula once more, so cargo only resolves the project.
#[test]
fn web_project_has_its_files_and_resolves_the_gateway() {
    let (folders, package) = (Folders::new("new-web"), Path::new(env!("CARGO_MANIFEST_DIR")));
    let project = folders.path.join("my-wall");
    let created = run_json(&["new", "--web", &folders.at("my-wall"), "--json"]);
    assert_eq!(created["files"].as_array().unwrap().len(), 8, "{created}");
    let read = |file| std::fs::read_to_string(project.join(file)).unwrap();
    assert!(read("src/main.rs").contains("my_wall::gateway().schema()"));
    assert!(read("src/page.html").contains("<title>my-wall</title>"));
    assert!(project.join("src/guests.rs").exists() && project.join("node/macula.toml").exists());

    // The folder lies inside of this workspace, where cargo refuses a project that is no workspace of its own.
    std::fs::copy(package.join("../../Cargo.lock"), project.join("Cargo.lock")).unwrap();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--depth=1", "--prefix=none", "--edges=normal"]);
    let output = cargo.arg("--format={lib} {f}").current_dir(&project).output().unwrap();
    let tree = text(&output.stdout);
    for part in
        ["macula_gateway jwt", "macula_workload log,mimalloc\n", "schemars", "getrandom", ",json,"]
    {
        assert!(tree.contains(part), "no {part}: {tree}{}", text(&output.stderr));
    }
}

#[test]
fn web_project_takes_gateway_from_source_of_library_and_refuses_its_names() {
    let folders = Folders::new("new-web-git");
    run_json(&["new", "--web", &folders.at("wall"), "--git", "file:///srv/macula", "--json"]);
    let manifest = std::fs::read_to_string(folders.at("wall/Cargo.toml")).unwrap();
    assert!(manifest.contains("macula-gateway = { git = \"file:///srv/macula\","), "{manifest}");
    let refused = macula(&["new", "--web", &folders.at("axum")]).output().unwrap();
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused.stderr));
    run_json(&["new", &folders.at("axum"), "--json"]);
}

#[test]
fn web_project_has_schema_of_its_call_and_view() {
    let schema: Value = serde_json::from_str(&library::gateway().schema()).unwrap();
    for route in ["/entities/wall/Post/body", "/views/wall/Notes/value"] {
        assert!(schema.pointer(&route.replace('/', "/properties/")).is_some(), "{route}: {schema}");
    }
}

#[needs(slow_tier, chromedriver)]
#[test]
fn web_project_shows_notes_of_other_guests_live() {
    let (folders, runtime) = (Folders::new("new-page"), tokio::runtime::Runtime::new().unwrap());
    let node = runtime.block_on(Node::start()).unwrap();
    runtime.block_on(library::host(node.clone())).unwrap();
    let address = runtime.block_on(library::serve(&node, "127.0.0.1:0")).unwrap().to_string();
    let browser = Browser::start(&folders.path);
    browser.command("url", &json!({ "url": format!("http://{address}/") }));
    browser.until("window.form?.onsubmit");
    browser.run("text.value = '<b>one'; form.requestSubmit()");
    browser.until("notes.innerText === '<b>one'");

    let token = http::ask(&address, "POST", "/guests", &[], "").json();
    let bearer = format!("Bearer {}", token.as_str().unwrap());
    for (wall, status) in [("other", 403), ("main", 200)] {
        let (path, body) = (format!("/entities/wall/Post/{wall}"), r#"{"text": "two"}"#);
        let response = http::ask(&address, "POST", &path, &[("authorization", &bearer)], body);
        assert_eq!(response.status, status, "{}", response.body);
    }
    browser.until("notes.innerText === 'two\\n<b>one'");
    browser.picture("new-web");
    assert_eq!(browser.errors(), Vec::<String>::new());
    drop(browser);
    runtime.block_on(node.shutdown()).unwrap();
}
