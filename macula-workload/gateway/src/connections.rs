//! Memory of the connections that count for no user: those of HTTP, and sockets before their token is accepted.
//!
//! Strangers can fill any budget for these connections. So a full budget refuses none: a new connection waits in line without
//! buffers, and displaces one that has had its time. A displaced connection takes no further request. If it handles one, it only
//! leaves the budget, because long requests such as streams would otherwise keep all new connections waiting.

use std::sync::Arc;
use std::time::Duration;

use macula_workload::Result;
use macula_workload::transport::process_memory_len;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use crate::error::misconfigured;

/// Length that each connection counts, in bytes. It limits the head of a request, and the uncounted buffers of a socket.
pub(crate) const CONNECTION_LEN: usize = 64 << 10;

/// Part of the memory of the process that the connections may hold by default: an eighth.
const PROCESS_MEMORY_PART: u64 = 8;

/// Time in which a connection is not displaced, so that it can complete a request.
pub(crate) const DISPLACEMENT_GRACE: Duration = Duration::from_secs(2);

/// Interval at which a waiting connection asks another one to end.
const DISPLACEMENT_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct ConnectionBudget {
    permits: Arc<Semaphore>,
    /// Notifies the connection that has been displaceable for the longest time.
    wanted: Notify,
}

/// Memory of one connection, until this is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionBytes {
    budget: Arc<ConnectionBudget>,
    permit: Mutex<Option<OwnedSemaphorePermit>>,
}

impl ConnectionBudget {
    /// Creates a budget of some bytes, or the default one.
    pub(crate) fn new(len_max: Option<usize>) -> Result<Arc<Self>> {
        let default = || usize::try_from(process_memory_len() / PROCESS_MEMORY_PART);
        let len_max = len_max.unwrap_or_else(|| default().unwrap_or(usize::MAX));
        if len_max < CONNECTION_LEN {
            return Err(misconfigured(
                "the server needs a `connection_memory_len_max` of at least 64 KiB".to_owned(),
            ));
        }

        let permits = Arc::new(Semaphore::new(len_max / CONNECTION_LEN));
        Ok(Arc::new(Self { permits, wanted: Notify::new() }))
    }

    /// Waits for the memory of a connection. Connections get it in the order of their arrival.
    pub(crate) async fn take(self: &Arc<Self>) -> std::io::Result<Arc<ConnectionBytes>> {
        let mut acquired = std::pin::pin!(Arc::clone(&self.permits).acquire_owned());
        let permit = loop {
            if self.is_full() {
                self.wanted.notify_one();
            }
            if let Ok(permit) = timeout(DISPLACEMENT_INTERVAL, &mut acquired).await {
                break permit.map_err(std::io::Error::other)?;
            }
        };
        Ok(Arc::new(ConnectionBytes { budget: Arc::clone(self), permit: Some(permit).into() }))
    }

    fn is_full(&self) -> bool {
        self.permits.available_permits() == 0
    }
}

impl ConnectionBytes {
    /// Waits until another connection needs this memory.
    pub(crate) async fn displaced(&self) {
        sleep(DISPLACEMENT_GRACE).await;
        self.budget.wanted.notified().await;

        // A notification can outlast the need.
        while !self.budget.is_full() {
            self.budget.wanted.notified().await;
        }
    }

    pub(crate) fn release(&self) {
        *self.permit.lock() = None;
    }
}
