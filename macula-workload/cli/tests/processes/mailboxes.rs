//! Loads of actors and the message of a crash, as the command and the metrics show them.

use std::sync::Arc;

use macula_workload::supervision::Worker;
use macula_workload::{Config, Node};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde_json::Value;
use tokio::sync::Notify;

use super::{Folders, Polling, run_json, until_done};

struct Cashier(Arc<Notify>);

#[derive(Debug)]
enum Sale {
    Wait,
    Charge(#[expect(dead_code, reason = "content that no report may show")] &'static str),
}

impl Actor for Cashier {
    type Msg = Sale;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Sale>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Sale>,
        sale: Sale,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        let Sale::Wait = sale else { return Err("declined".into()) };
        self.0.notified().await;
        Ok(())
    }
}

#[test]
fn command_shows_load_of_actor_and_variant_of_failed_message() {
    drop(macula_workload::telemetry::install());
    let folders = Folders::new("mailboxes");
    folders.init("a", None);
    let file = folders.configuration("a");
    let config = Config::load(Some(file.as_ref()), [], &["admin.listen=none".to_owned()]).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let proceed = Arc::new(Notify::new());
    let node = runtime.block_on(async {
        let node = Node::builder().config(config).start().await.unwrap();
        let proceed = Arc::clone(&proceed);
        let worker = Worker::new("cashier", move || (Cashier(Arc::clone(&proceed)), ())).unwrap();
        let cashier = node.spawn(worker.name_variants()).await.unwrap();
        cashier.cast(Sale::Wait).unwrap();
        cashier.cast(Sale::Charge("card number")).unwrap();
        node
    });
    let shows = |words: &[&str], expected: &str| {
        Polling::COMMAND.until(expected, || {
            let shown = until_done(&folders, "a", words);
            if shown.contains(expected) { Ok(shown) } else { Err(shown) }
        })
    };
    let bundle = |name: &str| {
        until_done(&folders, "a", &["bundle", &folders.at(name)]);
        serde_json::from_slice::<Value>(&std::fs::read(folders.at(name)).unwrap()).unwrap()
    };

    let tree = shows(&["tree", "workload"], ", 0 msg/s, busy ");
    assert!(tree.contains("cashier running, mailbox 1/"), "{tree}");
    let json = run_json(&["tree", "workload/cashier", "--json", "--config", &file]);
    assert_eq!(json["load"]["messages"], 1, "{json}");
    let busy = bundle("busy");
    let metrics = busy["metrics"]["text"].as_str().unwrap();
    let line = "macula_supervision_mailbox_messages{actor=\"workload/cashier\"} 1\n";
    assert!(metrics.contains(line), "{metrics}");

    proceed.notify_one();
    shows(&["events", "--failures"], "workload/cashier was handling Sale::Charge");
    runtime.block_on(node.workload().terminate_child("cashier")).unwrap();
    let removed = bundle("removed");
    let metrics = removed["metrics"]["text"].as_str().unwrap();
    assert!(!metrics.contains("actor=\"workload/cashier\""), "{metrics}");
    assert!(!removed.to_string().contains("card number"), "{removed}");
    runtime.block_on(async { node.shutdown().await.unwrap() });
}
