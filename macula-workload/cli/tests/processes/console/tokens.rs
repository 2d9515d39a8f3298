//! A token reaches the console at an unusual moment, as it does over a slow link.

use serde_json::json;
use test_needs::needs;

use super::program::ConsoleProgram;
use super::tab::ConsoleTab;
use crate::Folders;

#[needs(slow_tier, chromedriver)]
#[test]
fn console_keeps_token_of_its_address_at_a_click_before_its_scripts_have_loaded() {
    let folders = Folders::new("console-early-click");
    let program = ConsoleProgram::start(&folders);
    let tab = ConsoleTab::blank(&folders);
    let fragment = format!("#token={}", program.token("admin.token"));

    tab.block(&["*/app.js"]);
    tab.visit(&program, &fragment);
    tab.click_with_mouse("#pages a[href='#/entities']");
    assert_eq!(tab.run("return location.hash"), fragment);

    // The link works as soon as the scripts have taken the token.
    tab.block(&[]);
    tab.run("location.reload()");
    tab.shows("h1", "Overview");
    tab.click_with_mouse("#pages a[href='#/entities']");
    tab.shows("h1", "Entities");
    program.stop();
}

#[needs(slow_tier, chromedriver)]
#[test]
fn console_takes_token_from_a_new_address_while_it_asks_for_one() {
    let folders = Folders::new("console-pasted");
    let program = ConsoleProgram::start(&folders);
    let tab = ConsoleTab::without_token(&folders, &program, "");
    tab.shows("#token-dialog", "needs a token");

    // The address differs only in its fragment, so the browser does not load the page again.
    tab.visit(&program, &format!("#token={}", program.token("admin.token")));
    tab.shows("h1", "Overview");
    let state = tab.run("return [location.hash, document.querySelector('#token-dialog').open]");
    assert_eq!(state, json!(["#/", false]));
    program.stop();
}

#[needs(slow_tier, chromedriver)]
#[test]
fn console_repeats_read_with_new_token_after_late_denial_of_the_replaced_one() {
    let folders = Folders::new("console-late-denial");
    let program = ConsoleProgram::start(&folders);
    let tab = ConsoleTab::start(&folders, &program, "#/");

    let [reader, admin] = ["reader.token", "admin.token"].map(|file| json!(program.token(file)));
    let script = format!(
        "const api = await import('./console/api.js');
         api.setToken({reader});
         const inFlight = api.tryRead(['gateway-clients']);
         api.setToken({admin});
         const reads = [await inFlight, await api.tryRead(['gateway-clients'])];
         return reads.map((read) => read.failure?.status ?? 200)"
    );
    let statuses = tab.run(&format!("return (async () => {{ {script} }})()"));
    assert_eq!(statuses, json!([200, 200]));
    program.stop();
}
