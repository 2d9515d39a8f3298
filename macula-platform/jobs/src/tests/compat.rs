//! Workers before release 0.4.0.

use macula_platform_entity::{EntityClient, EntityMessage, Error};
use serde::Serialize;

use super::cluster::{JobCluster, queue};
use super::program::task;
use crate::JobsInternals as _;
use crate::client::address;
use crate::record::QueueOptions;
use crate::rows::encode;
use crate::wire::{QueueDeclaration, Request, TIMEOUT};

/// Request as release 0.3.0 sends it.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum EarlierQueueRequest {
    Pull {
        worker: u64,
        serial: u64,
        lease_s: u64,
        held: Vec<u64>,
        results: Vec<u64>,
        slots: usize,
        takes_suspect: bool,
        saves_space: bool,
    },
    Declare(QueueDeclaration),
    Wait,
}

#[tokio::test(start_paused = true)]
async fn earlier_worker_is_refused_and_changes_nothing() {
    let (mut cluster, node) = JobCluster::of(queue()).await;
    cluster.stop_worker(node).await;
    cluster.jobs.enqueue(&task(0, &[])).await.unwrap();
    let before = cluster.queue.status().await.unwrap();

    let pull = EarlierQueueRequest::Pull {
        worker: 1,
        serial: 1,
        lease_s: 5,
        held: Vec::new(),
        results: Vec::new(),
        slots: 1,
        takes_suspect: true,
        saves_space: false,
    };
    let options = Some(QueueOptions { attempts_max: 3, ..QueueOptions::default() });
    let declaration = QueueDeclaration { is_start: true, options, ..QueueDeclaration::default() };

    let client = EntityClient::new(&cluster.nodes.caller);
    for request in [pull, EarlierQueueRequest::Declare(declaration), EarlierQueueRequest::Wait] {
        let message = EntityMessage { body: encode(&request), ..Request::Empty.message() };
        let reply = client.call_idempotent(address(None, "tasks").unwrap(), message, TIMEOUT).await;
        let names_release = |text: &String| text.contains("to 0.4.0 first");
        assert!(
            matches!(&reply, Err(Error::Unsupported(text)) if names_release(text)),
            "{reply:?}"
        );
    }

    assert_eq!(cluster.queue.status().await.unwrap(), before);
    cluster.work(node, queue()).await;
    cluster.ends_with(1, 0).await;
    assert_eq!(cluster.runs(|run| run.attempt), [1]);
}
