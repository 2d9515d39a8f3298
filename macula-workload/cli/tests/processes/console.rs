//! The console in a real browser: it shows failures, acts, and outlives a restart of its node.
//!
//! The test needs the programs `chromium` and `chromedriver`. Without them it passes, unless `MACULA_TOOLS` is
//! `required`, as in `.ci/run`. With `MACULA_PICTURES=DIR` it leaves pictures there.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::prelude::*;
use macula_workload::{Config, path::ChildId};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde_json::{Value, json};

use super::{Folders, SILENT, http};

/// Actor that fails on request.
struct Fragile;

impl Actor for Fragile {
    type Msg = String;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<String>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<String>,
        why: String,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        Err(why.into())
    }
}

/// Chromium, driven by chromedriver.
struct Browser {
    driver: Child,
    address: String,
    session: String,
}

impl Drop for Browser {
    fn drop(&mut self) {
        drop(http::ask(&self.address, "DELETE", &self.session, &[], ""));
        drop(self.driver.kill());
        drop(self.driver.wait());
    }
}

impl Browser {
    /// Starts the browser, if it is installed.
    fn start(folder: &Path) -> Option<Self> {
        // Another process could take the free port before the driver does.
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let mut command = Command::new("chromedriver");
        let driver = command
            .arg(format!("--port={port}"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let are_required = std::env::var("MACULA_TOOLS").is_ok_and(|said| said == "required");
        assert!(driver.is_ok() || !are_required, "chromedriver is not installed");
        let mut browser = Self {
            driver: driver.ok()?,
            address: format!("127.0.0.1:{port}"),
            session: String::new(),
        };
        let profile = format!("--user-data-dir={}", folder.join("chromium").display());
        let mut arguments = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--window-size=1440,1100",
            &profile,
        ];
        if rustix::process::geteuid().is_root() {
            arguments.push("--no-sandbox");
        }
        // The page never stops loading: it follows events.
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            "pageLoadStrategy": "none",
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "ALL" },
        } } });
        let until = TokioClock.now() + SILENT;
        loop {
            let answer =
                http::ask(&browser.address, "POST", "/session", &[], &capabilities.to_string());
            if answer.status == 200 {
                browser.session =
                    format!("/session/{}", answer.json()["value"]["sessionId"].as_str().unwrap());
                return Some(browser);
            }
            assert!(TokioClock.now() < until, "the browser does not start: {}", answer.body);
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn command(&self, name: &str, body: &Value) -> Value {
        let answer = http::ask(
            &self.address,
            "POST",
            &format!("{}/{name}", self.session),
            &[],
            &body.to_string(),
        );
        assert_eq!(answer.status, 200, "{name}: {}", answer.body);
        answer.json()["value"].clone()
    }

    fn run(&self, script: &str) -> Value {
        self.command("execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Waits until an expression is true in the page.
    fn until(&self, expression: &str) {
        let until = TokioClock.now() + SILENT;
        while self.run(&format!("return Boolean({expression})")) != json!(true) {
            let page = self.run("return document.body?.innerText");
            assert!(
                TokioClock.now() < until,
                "never: {expression}\n{}",
                page.as_str().unwrap_or_default()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns the errors that the page has logged since the last call.
    fn complaints(&self) -> Vec<String> {
        let log = self.command("se/log", &json!({ "type": "browser" }));
        let entries = log.as_array().unwrap().iter().filter(|entry| entry["level"] == "SEVERE");
        entries.map(|entry| entry["message"].to_string()).collect()
    }

    /// Leaves a picture of the page, if pictures are wanted.
    fn picture(&self, name: &str) {
        let Some(folder) = std::env::var_os("MACULA_PICTURES").map(PathBuf::from) else { return };
        let answer =
            http::ask(&self.address, "GET", &format!("{}/screenshot", self.session), &[], "");
        let picture = data_encoding::BASE64
            .decode(answer.json()["value"].as_str().unwrap().as_bytes())
            .unwrap();
        std::fs::write(folder.join(format!("{name}.png")), picture).unwrap();
    }
}

/// Starts a node with an actor that can fail, and an endpoint at this address.
async fn start(folders: &Folders, listen: &str) -> (Node, Handle<String>) {
    let sets = [format!("admin.listen={listen}"), "transport.listen=127.0.0.1:0".to_owned()];
    let config = Config::load(Some(Path::new(&folders.configuration("a"))), [], &sets).unwrap();
    let node = Node::builder().config(config).start().await.unwrap();
    let fragile = Worker::new("fragile", || (Fragile, ())).unwrap();
    let handle = node.spawn(fragile).await.unwrap();
    (node, handle)
}

#[test]
fn console_shows_crash_restarts_actor_and_reconnects_to_restarted_node() {
    let folders = Folders::new("console");
    folders.init("a", None);
    let Some(browser) = Browser::start(&folders.path) else { return };
    drop(macula_workload::telemetry::install());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let listen = format!(
        "127.0.0.1:{}",
        TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
    );
    let (node, fragile) = runtime.block_on(start(&folders, &listen));
    while http::ask(&listen, "GET", "/readyz", &[], "").status != 200 {
        std::thread::sleep(Duration::from_millis(20));
    }
    let token = std::fs::read_to_string(folders.path.join("a/admin.token")).unwrap();
    browser.command(
        "url",
        &json!({ "url": format!("http://{listen}/console#token={}", token.trim()) }),
    );
    // The browser does not wait for the page, so its elements may not exist yet.
    browser.until("document.querySelector('#ready')?.textContent === 'ready'");
    browser.until("document.querySelector('#tree').innerText.includes('fragile')");
    browser.picture("healthy");

    // Characters that would change the order of the text are shown as escapes.
    fragile.cast("the disk is\u{202e} on fire".to_owned()).unwrap();
    browser.until(
        "document.querySelector('#events').innerText.includes('the disk is\\\\u{202e} on fire')",
    );
    browser.until("[...document.querySelectorAll('.row')].some((row) => row.dataset.path === 'workload/fragile' && row.innerText.includes('↻ 1'))");

    // A click on the actor, and one on the button that restarts it.
    let before = fragile.incarnation();
    // The supervisors of Macula itself are closed.
    browser.until("[...document.querySelectorAll('.row')].every((row) => !/^(infrastructure|platform)[/]/.test(row.dataset.path))");
    browser.run("document.querySelector('.row[data-path=\"workload/fragile\"]').click()");
    browser.until("document.querySelector('#actor h3')?.textContent === 'workload/fragile'");
    browser.run("document.querySelector('#actor button.primary').click()");
    assert_eq!(runtime.block_on(fragile.wait_restarted(before)), Some(before + 1));
    browser.until(&format!(
        "document.querySelector('#actor').innerText.includes('Incarnation\\n{}')",
        before + 1
    ));
    assert_eq!(browser.complaints(), Vec::<String>::new());

    // A subsystem that is down is named.
    let parent = Path::new("platform/replicator").to_str().unwrap();
    let replicator = node.supervisor(macula_workload::path::Path::parse(parent).unwrap()).unwrap();
    runtime.block_on(replicator.terminate_child(ChildId::new("crdt").unwrap())).unwrap();
    browser.until(
        "document.querySelector('#notice').innerText.includes('platform/replicator/crdt is down')",
    );
    browser.picture("failing");

    runtime.block_on(node.stop()).unwrap();
    browser.until("document.querySelector('#ready').textContent === 'disconnected'");
    let (node, _fragile) = runtime.block_on(start(&folders, &listen));
    browser.until("document.querySelector('#ready').textContent === 'ready'");
    runtime.block_on(node.stop()).unwrap();
}
