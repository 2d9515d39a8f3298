//! The console in a real browser: it shows failures, acts, and outlives a restart of its node.

use std::net::TcpListener;
use std::path::Path;

use macula_workload::prelude::*;
use macula_workload::{Config, path::ChildId};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde_json::json;
use test_needs::needs;

use super::browser::Browser;
use super::{Folders, HANG_TIMEOUT, Polling, http};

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
        reason: String,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        Err(reason.into())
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

#[needs(chromedriver)]
#[test]
fn console_shows_crash_restarts_actor_and_reconnects_to_restarted_node() {
    let folders = Folders::new("console");
    folders.init("a", None);
    let browser = Browser::start(&folders.path);
    drop(macula_workload::telemetry::install());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let listen = format!(
        "127.0.0.1:{}",
        TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
    );
    let (node, fragile) = runtime.block_on(start(&folders, &listen));
    Polling::new(HANG_TIMEOUT).until("the node is ready", || {
        let response = http::ask(&listen, "GET", "/readyz", &[], "");
        if response.status == 200 { Ok(()) } else { Err(response.body) }
    });
    let token = std::fs::read_to_string(folders.path.join("a/admin.token")).unwrap();
    browser.command("url", &json!({ "url": format!("http://{listen}/console") }));
    // The browser does not wait for the page, so its elements may not exist yet.
    browser.until("document.querySelector('#token-dialog')?.open");
    browser.run(&format!(
        "document.querySelector('#token-input').value = '{}'; document.querySelector('#token-dialog .primary').click()",
        token.trim()
    ));
    browser.until("document.querySelector('#ready')?.textContent === 'ready'");
    // The refusal of the first request is an error in the log of the browser.
    assert_eq!(browser.errors().len(), 1);
    // The address of `macula console` has the token.
    browser.run("sessionStorage.clear(); window.isOld = true");
    browser.command(
        "url",
        &json!({ "url": format!("http://{listen}/console?again#token={}", token.trim()) }),
    );
    browser.until("!window.isOld && document.querySelector('#token')?.hidden");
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
    assert_eq!(browser.errors(), Vec::<String>::new());

    // A subsystem that is down is named.
    let parent = Path::new("platform/replicator").to_str().unwrap();
    let replicator = node.supervisor(macula_workload::path::Path::parse(parent).unwrap()).unwrap();
    runtime.block_on(replicator.terminate_child(ChildId::new("crdt").unwrap())).unwrap();
    browser.until(
        "document.querySelector('#notice').innerText.includes('platform/replicator/crdt is down')",
    );
    browser.picture("failing");

    runtime.block_on(node.shutdown()).unwrap();
    browser.until("document.querySelector('#ready').textContent === 'disconnected'");
    let (node, _fragile) = runtime.block_on(start(&folders, &listen));
    browser.until("document.querySelector('#ready').textContent === 'ready'");
    runtime.block_on(node.shutdown()).unwrap();
}
