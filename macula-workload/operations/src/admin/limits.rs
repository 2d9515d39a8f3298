//! Limits of the admin interfaces.
//!
//! Clients must not take the files that the node needs for its data, so the limits also follow from the number of files
//! that the process may open. Each limit has a reserve for the requests with which operators inspect and repair a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use macula_core::error_code::ErrorCode;

use super::failure::RequestFailure;
use crate::os;
use crate::telemetry::admin as metrics;

/// Minimum of the limit of HTTP connections.
pub const CONNECTIONS_MIN: usize = 32;

/// Maximum number of concurrent HTTP requests below `/api`, without the reserve.
const REQUESTS_MAX: usize = 64;

/// Maximum size of a reserve.
const RESERVE_MAX: usize = 8;

/// Limits of a node's admin interfaces, with their current use. Clones share the use.
#[derive(Debug, Clone)]
pub struct AdminLimits {
    connections_max: usize,
    streams_max: usize,
    /// Returns the number of files that the process may open, which can change while it runs.
    files_max: fn() -> usize,
    http_requests: Arc<AtomicUsize>,
    http_streams: Arc<AtomicUsize>,
    socket_streams: Arc<AtomicUsize>,
    refusals: Arc<AtomicU64>,
}

/// Share of a limit, which is released on drop.
#[derive(Debug)]
pub(super) struct LimitPermit(Arc<AtomicUsize>);

impl Drop for LimitPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Permission for one open stream.
pub(super) struct StreamPermit {
    _permit: LimitPermit,
    /// Guard that keeps the HTTP connection of the stream from being closed as idle.
    _connection: Option<Arc<()>>,
}

impl AdminLimits {
    /// Creates the limits from `admin.connections_max` and `admin.streams_max`.
    pub fn new(connections_max: usize, streams_max: usize) -> Self {
        let files_max = || {
            let limit = os::process::open_files_max();
            limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
        };
        Self {
            connections_max,
            streams_max,
            files_max,
            http_requests: Arc::default(),
            http_streams: Arc::default(),
            socket_streams: Arc::default(),
            refusals: Arc::default(),
        }
    }

    /// Returns the counter of the refused requests and streams.
    pub fn refusals(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.refusals)
    }

    /// Returns the maximum number of HTTP connections. Streams and requests together never take all of them.
    pub(super) fn connections_max(&self) -> usize {
        self.connections_max.min((self.files_max)() / 2).max(CONNECTIONS_MIN)
    }

    /// Returns a permit for an HTTP request.
    pub(super) fn http_request(&self, has_reserve: bool) -> Result<LimitPermit, RequestFailure> {
        let max = REQUESTS_MAX.min(self.connections_max() / 8);
        self.acquire(&self.http_requests, max, has_reserve, "requests")
            .ok_or_else(|| too_many_requests(max))
    }

    /// Returns a permit for a stream over HTTP, which holds the guard of its connection.
    pub(super) fn http_stream(
        &self,
        has_reserve: bool,
        connection: Arc<()>,
    ) -> Result<StreamPermit, RequestFailure> {
        let share = self.connections_max() * 5 / 8;
        let raise = "admin.connections_max and the limit of open files";
        let permit = self.stream(&self.http_streams, share, has_reserve, raise)?;
        Ok(StreamPermit { _permit: permit, _connection: Some(connection) })
    }

    /// Returns a permit for a stream over the admin socket. HTTP clients cannot use these up.
    pub(super) fn socket_stream(&self, has_reserve: bool) -> Result<StreamPermit, RequestFailure> {
        let share = (self.files_max)() / 4;
        let permit =
            self.stream(&self.socket_streams, share, has_reserve, "the limit of open files")?;
        Ok(StreamPermit { _permit: permit, _connection: None })
    }

    /// Counts a refusal at the limit with this name.
    pub(super) fn count_refusal(&self, limit: &'static str) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
        metrics::count_refusal(limit);
    }

    /// Records the number of open streams.
    pub(super) fn record(&self) {
        metrics::record_streams("http", self.http_streams.load(Ordering::Relaxed));
        metrics::record_streams("socket", self.socket_streams.load(Ordering::Relaxed));
    }

    /// Returns a permit for a stream. `share` is a second limit, which follows from the settings in `raise`.
    fn stream(
        &self,
        used: &Arc<AtomicUsize>,
        share: usize,
        has_reserve: bool,
        raise: &str,
    ) -> Result<LimitPermit, RequestFailure> {
        let max = self.streams_max.min(share);
        let raise = if max == self.streams_max { "admin.streams_max" } else { raise };
        self.acquire(used, max, has_reserve, "streams").ok_or_else(|| {
            RequestFailure::new(ErrorCode::Overloaded, format!(
                "too many open streams (at most {max}): close another one first, or raise {raise}"
            ))
        })
    }

    fn acquire(
        &self,
        used: &Arc<AtomicUsize>,
        max: usize,
        has_reserve: bool,
        limit: &'static str,
    ) -> Option<LimitPermit> {
        let reserve = RESERVE_MAX.min(self.connections_max() / CONNECTIONS_MIN);
        let max = if has_reserve { max + reserve } else { max };

        // The count rises in any case. After a refusal, the drop of the permit lowers it again.
        let permit = LimitPermit(Arc::clone(used));
        if used.fetch_add(1, Ordering::Relaxed) < max {
            return Some(permit);
        }
        self.count_refusal(limit);
        None
    }
}

/// Returns the refusal of a request while `max` others are open.
pub(super) fn too_many_requests(max: usize) -> RequestFailure {
    let reason = format!("too many concurrent requests (at most {max}): try again later");
    RequestFailure::new(ErrorCode::Overloaded, reason)
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;
    use std::sync::Arc;

    use super::{AdminLimits, CONNECTIONS_MIN};
    use crate::admin::operation::OperationEntry;

    fn has_reserve(command: &str) -> bool {
        OperationEntry::find(command).unwrap().has_reserve
    }

    #[test]
    fn streams_and_requests_leave_connections_for_probes_at_every_limit_of_files() {
        let files: [fn() -> usize; 5] = [|| 16, || 64, || 256, || 1_024, || usize::MAX];
        for files_max in files {
            let limits = AdminLimits { files_max, ..AdminLimits::new(1_024, 65_536) };
            let streams: Vec<_> =
                from_fn(|| limits.http_stream(has_reserve("events"), Arc::default()).ok())
                    .collect();
            let requests: Vec<_> =
                from_fn(|| limits.http_request(has_reserve("status")).ok()).collect();
            let connections = limits.connections_max();
            assert!(streams.len() + requests.len() + connections / 8 <= connections);
            assert!(connections <= (files_max() / 2).max(CONNECTIONS_MIN));
        }
    }

    #[test]
    fn operators_have_a_reserve_and_ended_streams_free_their_permits() {
        let limits = AdminLimits { files_max: || 1_024, ..AdminLimits::new(1_024, 3) };
        let mut watches: Vec<_> =
            from_fn(|| limits.socket_stream(has_reserve("kv_watch")).ok()).collect();
        assert_eq!(watches.len(), 3);
        assert!(limits.socket_stream(has_reserve("events")).is_ok());
        assert!(limits.http_stream(has_reserve("kv_watch"), Arc::default()).is_ok());
        watches.pop();
        assert!(limits.socket_stream(has_reserve("kv_watch")).is_ok());
        let _hanging: Vec<_> =
            from_fn(|| limits.http_request(has_reserve("kv_put")).ok()).collect();
        assert!(limits.http_request(has_reserve("status")).is_ok());
    }
}
