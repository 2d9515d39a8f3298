//! Drain of a node by the command: the program takes part, and the drain can be undone.

use std::time::Duration;

use macula_workload::election::{Event, Options};
use macula_workload::{Config, Node};
use serde_json::json;

use super::{Folders, macula, run_json, text};

#[test]
fn drain_waits_for_holds_and_its_cancellation_restores_calls_presence_and_elections() {
    let folders = Folders::new("drain");
    folders.init("a", None);
    let path = folders.configuration("a");
    let config = Config::load(Some(path.as_ref()), [], &["admin.listen=none".to_owned()]).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let (node, mut present, mut candidacy) = runtime.block_on(async {
        let node = Node::builder().config(config).start().await.unwrap();
        node.rpc().serve("echo", async |number: u8| Ok::<_, String>(number)).await.unwrap();
        node.spawn_presence("workers").await.unwrap();
        let mut present = node.presence("workers").await.unwrap();
        present.wait_for(|nodes| nodes.len() == 1).await.unwrap();
        let mut candidacy = node.elections().campaign("lead", Options::default()).unwrap();
        assert!(matches!(candidacy.next().await, Some(Event::Elected(_))));
        (node, present, candidacy)
    });
    let hold = node.drain_signal().hold("http server");
    let held = macula(&["drain", "--within", "2s", "--config", &path]).output().unwrap();
    assert_eq!(held.status.code(), Some(1), "{held:?}");
    assert!(text(&held.stdout).contains("1 of http server"), "{held:?}");
    runtime.block_on(async {
        node.drain_signal().begun().await;
        present.wait_for(|nodes| nodes.is_empty()).await.unwrap();
        assert!(matches!(candidacy.next().await, Some(Event::Deposed { .. })));
        assert!(!node.health().await.is_ready());
    });
    drop(hold);
    assert_eq!(run_json(&["drain", "--json", "--config", &path])["complete"], true);

    for was_drained in [true, false] {
        let cancelled = run_json(&["drain", "--cancel", "--json", "--config", &path]);
        assert_eq!(cancelled, json!({ "cancelled": was_drained }));
    }
    runtime.block_on(async {
        present.wait_for(|nodes| nodes.len() == 1).await.unwrap();
        assert!(matches!(candidacy.next().await, Some(Event::Elected(_))));
        assert_eq!(node.rpc().request::<_, u8>("echo", &7).await.unwrap(), 7);
        assert!(node.health().await.is_ready());
        assert!(node.drain(Duration::MAX).await.is_complete());
        node.shutdown().await.unwrap();
        assert!(node.cancel_drain().await.is_err(), "the drain of a stopped node was cancelled");
    });
}
