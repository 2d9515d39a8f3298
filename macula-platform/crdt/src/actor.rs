//! Supervised actor that sends the frames of replicas and fires their timers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use macula_core::identity::NodeId;
use macula_core::network::{RequestClient, RequestClientError};
use macula_core::path::InvalidId;
use macula_core::supervision::{TaskWorker, Worker, background};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::bucket_store::{BucketFrame, BucketStore};
use super::metrics;
use super::replication::Replica;
use super::service::{NOT_HELD, request};

/// Capacity of the actor's frame queue.
const FRAMES_MAX: usize = 8_192;

/// Capacity of the frame queue of one node, and maximum number of frames in flight to it.
const QUEUE_MAX: usize = 2_048;
const IN_FLIGHT_MAX: usize = 16;

/// Timeout for a node to accept a frame.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Update interval of the metrics.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between two writes of the file of members.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);

/// Connections of the actor to the mesh.
#[derive(Debug, Clone)]
pub struct ReplicationTransport {
    /// RPC client that delivers frames to other nodes.
    pub call: Arc<dyn RequestClient>,
    /// Reachable nodes, with or without this one.
    pub near: watch::Receiver<BTreeSet<NodeId>>,
    /// True once the node has discovered its mesh. Writes and reads that need a majority or all
    /// members wait for it.
    pub knows_mesh: watch::Receiver<bool>,
}

/// Returns the worker with the id `crdt`. Frames that the actor holds when it ends are lost, as on
/// the network. The data of the replicas is in the bucket store.
pub(super) fn worker(
    store: BucketStore,
    transport: ReplicationTransport,
) -> Result<Worker<TaskWorker>, InvalidId> {
    background::worker("crdt", "the task that sends replication frames has ended", move || {
        run(store.clone(), transport.clone())
    })
}

/// Sends frames and fires timers. Ends when one of its tasks panics.
async fn run(store: BucketStore, transport: ReplicationTransport) {
    let ReplicationTransport { call, near: mut reachable, mut knows_mesh } = transport;
    let (sender, mut frames) = mpsc::channel(FRAMES_MAX);
    store.outputs().connect(sender);

    // `knows_mesh` means that the reachable nodes are complete. So it is read before them, and set
    // after them.
    let knows = *knows_mesh.borrow_and_update();
    store.set_reachable(&reachable.borrow_and_update().clone());
    store.set_knows_mesh(knows);

    let mut tasks = JoinSet::new();
    tasks.spawn(open_initial(store.clone()));
    tasks.spawn(report_metrics(store.clone()));
    tasks.spawn(save_members(store.clone()));

    let mut queues: BTreeMap<NodeId, mpsc::Sender<BucketFrame>> = BTreeMap::new();
    let mut is_reachable_open = true;
    let mut is_mesh_open = true;
    loop {
        let timer = store.outputs().next_timer();
        let timer = timer.map(|at| tokio::time::sleep_until(at.into()));
        tokio::select! {
            Some(()) = OptionFuture::from(timer) => while store.wake() {},
            () = store.outputs().timer_changed() => {}
            Some(frame) = frames.recv() => {
                let queue = queues.entry(frame.to).or_insert_with(|| {
                    let (queue, waiting) = mpsc::channel(QUEUE_MAX);
                    tasks.spawn(send_frames(store.clone(), Arc::clone(&call), waiting));
                    queue
                });
                if queue.try_send(frame).is_err() {
                    store.outputs().count_lost();
                }
            }
            changed = reachable.changed(), if is_reachable_open => {
                is_reachable_open = changed.is_ok();
                let nodes = reachable.borrow_and_update().clone();
                queues.retain(|node, _| nodes.contains(node));
                store.set_reachable(&nodes);
            }
            changed = knows_mesh.changed(), if is_mesh_open => {
                is_mesh_open = changed.is_ok();
                let knows = *knows_mesh.borrow_and_update();
                // Update the reachable nodes first, since `knows_mesh` means that they are
                // complete.
                store.set_reachable(&reachable.borrow_and_update().clone());
                store.set_knows_mesh(knows);
            }
            Some(ended) = tasks.join_next() => if ended.is_err() { return },
        }
    }
}

/// Opens the buckets that the node holds from its start.
async fn open_initial(store: BucketStore) {
    for bucket in store.initial() {
        if let Err(error) = store.hold(&bucket, None).await {
            tracing::error!(%error, bucket = &*bucket, "failed to open the bucket");
            store.forget_remembered(&bucket);
        }
    }
}

/// Stores the members of all buckets whenever they change, until the future is dropped.
async fn save_members(store: BucketStore) {
    loop {
        store.outputs().members_changed().await;
        store.save_members(None).await;
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}

/// Updates the metrics of a node's buckets periodically, until the future is dropped.
async fn report_metrics(store: BucketStore) {
    loop {
        let buckets = store.buckets();
        metrics::report_node(buckets.len(), store.outputs().lost());
        for bucket in buckets {
            // A bucket that is not served has no statistics. A provisional one has no metrics: these are
            // never removed, and another node chooses its name.
            let stats = |replica: &Replica| (!replica.is_provisional()).then(|| replica.stats());
            if let Some(Ok(Some(stats))) = store.get(&bucket).map(|open| open.with_replica(stats)) {
                metrics::report(&bucket, &stats);
            }
        }
        tokio::time::sleep(METRICS_INTERVAL).await;
    }
}

/// Sends the frames of one node, some at a time.
async fn send_frames(
    store: BucketStore,
    call: Arc<dyn RequestClient>,
    mut waiting: mpsc::Receiver<BucketFrame>,
) {
    let mut in_flight = JoinSet::new();
    loop {
        tokio::select! {
            frame = waiting.recv(), if in_flight.len() < IN_FLIGHT_MAX => match frame {
                Some(frame) => {
                    in_flight.spawn(send_frame(store.clone(), Arc::clone(&call), frame));
                }
                None => return,
            },
            Some(_) = in_flight.join_next() => {}
        }
    }
}

async fn send_frame(store: BucketStore, call: Arc<dyn RequestClient>, frame: BucketFrame) {
    let BucketFrame { to, bucket, frame } = frame;
    // The rules may have changed since the last frame of that node was checked. The result equals a refusal by that node.
    if !store.own_rights().may_send(to, &bucket) {
        store.on_declined(to, &bucket);
        return;
    }

    match call.call(to, request(&bucket, &frame), TIMEOUT).await {
        Ok(response) if response.first() == Some(&NOT_HELD) => {
            store.receive(to, &bucket, Replica::not_member_frame());
        }
        Ok(_) => {}
        // Equivalent to a message lost on the network.
        Err(error) => {
            store.outputs().count_lost();
            if matches!(error, RequestClientError::Refused(_) | RequestClientError::Forbidden(_)) {
                store.on_declined(to, &bucket);
            }
        }
    }
}
