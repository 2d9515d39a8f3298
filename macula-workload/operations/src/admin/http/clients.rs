//! Connections of the endpoint. At their limit, an idle one is closed for each new one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use macula_core::clock::{Clock as _, TokioClock};
use parking_lot::Mutex;
use tokio::task::{AbortHandle, Id, JoinSet};

use crate::telemetry::admin as metrics;

/// Use of one connection.
#[derive(Debug)]
pub(super) struct ClientActivity {
    connected_at: Instant,
    /// Time of the latest request or response.
    used_at: Mutex<Option<Instant>>,
    /// Each request or stream with a permit holds a clone.
    busy: Arc<()>,
}

impl ClientActivity {
    pub(super) fn record_use(&self) {
        *self.used_at.lock() = Some(TokioClock.now());
    }

    /// Returns a guard that keeps the connection from being closed as idle.
    pub(super) fn busy(&self) -> Arc<()> {
        Arc::clone(&self.busy)
    }

    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.busy) == 1
    }
}

/// Tasks of the open connections, which end with the table.
#[derive(Debug, Default)]
pub(super) struct ClientTable {
    tasks: JoinSet<()>,
    clients: HashMap<Id, ClientTask>,
}

#[derive(Debug)]
struct ClientTask {
    task: AbortHandle,
    activity: Arc<ClientActivity>,
}

impl ClientTable {
    /// Starts the task of a connection.
    pub(super) fn spawn<F>(&mut self, serve: impl FnOnce(Arc<ClientActivity>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let activity = Arc::new(ClientActivity {
            connected_at: TokioClock.now(),
            used_at: Mutex::default(),
            busy: Arc::default(),
        });
        let task = self.tasks.spawn(serve(Arc::clone(&activity)).boxed());
        self.clients.insert(task.id(), ClientTask { task, activity });
        metrics::record_connections(self.clients.len());
    }

    /// Waits until a connection has ended. Returns `None` if there is none.
    pub(super) async fn remove_ended(&mut self) -> Option<()> {
        let ended = self.tasks.join_next_with_id().await?;
        self.clients.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
        metrics::record_connections(self.clients.len());
        Some(())
    }

    /// Closes idle connections until fewer than `max` are open. Returns false if too many are busy.
    pub(super) async fn make_capacity(&mut self, max: usize) -> bool {
        while self.clients.len() >= max {
            let Some(idle) = self.eviction_candidate(max) else { return false };
            idle.abort();
            metrics::count_eviction();
            self.remove_ended().await;
        }
        true
    }

    /// Returns the idle connection that was unused for the longest time. Those without any request come first, unless
    /// they are few: a probe that has just connected is one of them.
    fn eviction_candidate(&self, max: usize) -> Option<&AbortHandle> {
        let idle = || self.clients.values().filter(|client| client.activity.is_idle());
        let silent = idle().filter(|client| client.activity.used_at.lock().is_none()).count();
        let has_many_silent = silent > max / 8;

        let oldest = idle().min_by_key(|client| {
            let used_at = *client.activity.used_at.lock();
            let comes_last = has_many_silent && used_at.is_some();
            (comes_last, used_at.unwrap_or(client.activity.connected_at))
        });
        oldest.map(|client| &client.task)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::{Arc, Weak};
    use std::time::Duration;

    use super::{ClientActivity, ClientTable};

    const MAX: usize = 32;

    async fn connect(table: &mut ClientTable) -> Weak<ClientActivity> {
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(table.make_capacity(MAX).await);
        let mut client = Weak::new();
        table.spawn(|activity| {
            client = Arc::downgrade(&activity);
            pending()
        });
        client
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connections_displace_neither_streams_nor_clients_with_requests() {
        let mut table = ClientTable::default();
        let (stream, client) = (connect(&mut table).await, connect(&mut table).await);
        let _busy = stream.upgrade().unwrap().busy();
        client.upgrade().unwrap().record_use();
        for _ in 0..4 * MAX {
            connect(&mut table).await;
        }
        assert_eq!((table.clients.len(), table.tasks.len()), (MAX, MAX));
        assert!(stream.upgrade().is_some() && client.upgrade().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn new_probe_outlasts_old_idle_clients() {
        let mut table = ClientTable::default();
        for _ in 0..MAX {
            connect(&mut table).await.upgrade().unwrap().record_use();
        }
        let probe = connect(&mut table).await;
        for _ in 0..MAX / 2 {
            connect(&mut table).await.upgrade().unwrap().record_use();
        }
        assert!(probe.upgrade().is_some());
    }
}
