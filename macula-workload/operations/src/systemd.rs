//! Notifications to systemd by the protocol of `sd_notify`: readiness, status, watchdog and stop.

use std::io;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::escape;
use tokio::time::{sleep, timeout};

use crate::health::{Health, HealthCheck, only_waits_for_peers};
use crate::os::process::NotifySocket;

/// Time for which the start waits for other nodes. Their units may be waiting for this one.
const PEERS_TIMEOUT: Duration = Duration::from_secs(30);

/// Bounds of the interval at which a starting node checks its health.
const START_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(50);
const START_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Notification that keeps the start from timing out for a minute.
const EXTEND_START: &str = "EXTEND_TIMEOUT_USEC=60000000";

/// Service manager that has started this process.
#[derive(Debug)]
pub struct ServiceManager {
    socket: NotifySocket,
}

impl ServiceManager {
    /// Returns the manager that `NOTIFY_SOCKET` names. A node works without one.
    pub fn from_environment() -> Option<Self> {
        let name = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())?;
        let warn = |error: &io::Error| {
            tracing::warn!(socket = %name.display(), %error, "cannot notify systemd: check NOTIFY_SOCKET");
        };
        Some(Self { socket: NotifySocket::at(&name).inspect_err(warn).ok()? })
    }

    /// Sends a notification, and returns false if it is lost.
    fn notify(&self, lines: &str) -> bool {
        let sent = self.socket.send(format!("{lines}\n").as_bytes());
        sent.inspect_err(|error| tracing::debug!(%error, "failed to notify systemd")).is_ok()
    }

    /// Reports that the stop of the node has begun.
    pub fn stopping(&self) {
        self.notify("STOPPING=1\nSTATUS=stopping");
    }

    /// Reports the health of a node and feeds the watchdog, until the future is dropped.
    pub async fn report(&self, check: &HealthCheck) {
        tokio::join!(self.report_health(check), self.feed_watchdog(check));
    }

    async fn report_health(&self, check: &HealthCheck) {
        let began = TokioClock.now();
        let mut reported = loop {
            let health = check.now().await;
            let waited = TokioClock.now().saturating_duration_since(began);
            let is_started = is_started(&health, waited);
            let status = status(&health);
            let state = if is_started { "READY=1" } else { EXTEND_START };
            if self.notify(&format!("{state}\n{status}")) && is_started {
                break status;
            }
            sleep((waited / 10).clamp(START_CHECK_INTERVAL_MIN, START_CHECK_INTERVAL_MAX)).await;
        };

        let report_change = |health: &Health| {
            let status = status(health);
            if status != reported && self.notify(&status) {
                reported = status;
            }
        };
        check.periodically(report_change).await;
    }

    /// Notifies the watchdog while the node's supervisors respond. Readiness has no effect: a restart mends neither a
    /// full disk nor a lost quorum.
    async fn feed_watchdog(&self, check: &HealthCheck) {
        let Some(limit) = watchdog_limit() else { return };
        let interval = (limit / 3).max(Duration::from_millis(1));
        loop {
            if timeout(interval, check.snapshot()).await.is_ok() {
                self.notify("WATCHDOG=1");
            }
            sleep(interval).await;
        }
    }
}

/// Returns the time limit of the watchdog, if this process has one.
fn watchdog_limit() -> Option<Duration> {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let is_own = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    if !is_own {
        return None;
    }
    number("WATCHDOG_USEC").filter(|micros| *micros > 0).map(Duration::from_micros)
}

/// Returns true if the start of the unit is complete.
fn is_started(health: &Health, waited: Duration) -> bool {
    health.is_ready() || (waited >= PEERS_TIMEOUT && only_waits_for_peers(health))
}

/// Returns the notification with the line that `systemctl status` shows.
fn status(health: &Health) -> String {
    let text = match health.findings().first() {
        None => "ready".to_owned(),
        Some(warning) if health.is_ready() => format!("ready, but {}", warning.reason),
        Some(problem) => format!("not ready: {}", problem.reason),
    };
    format!("STATUS={}", escape::line(&text))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{PEERS_TIMEOUT, is_started, status, watchdog_limit};
    use crate::health::{FindingKind as Kind, Health, NodeFinding};
    use crate::tests::in_own_process;

    fn health(kinds: &[Kind]) -> Health {
        Health::new(kinds.iter().map(|kind| NodeFinding::new(*kind, "a\nREADY=1")).collect())
    }

    #[test]
    fn start_waits_for_readiness_but_not_for_ever_for_other_nodes() {
        let started = |kinds: &[Kind]| {
            [Duration::ZERO, PEERS_TIMEOUT].map(|waited| is_started(&health(kinds), waited))
        };
        assert_eq!(started(&[Kind::StoreWithoutQuorum]), [true, true]);
        assert_eq!(started(&[Kind::MeshNotFound, Kind::VoterWithoutCluster]), [false, true]);
        assert_eq!(started(&[Kind::VoterWithoutLeader]), [false, true]);
        assert_eq!(started(&[Kind::VoterBehind]), [false, false]);
        assert_eq!(started(&[Kind::VoterWithoutLeader, Kind::DiskFull]), [false, false]);
    }

    #[test]
    fn status_is_one_line_whatever_the_reason() {
        let status = status(&health(&[Kind::SubsystemDown]));
        assert!(status.starts_with("STATUS=not ready: a") && !status.contains('\n'), "{status}");
    }

    #[test]
    fn watchdog_of_another_process_is_ignored() {
        in_own_process(&[("WATCHDOG_USEC", "1000000"), ("WATCHDOG_PID", "0")], async || {
            assert_eq!(watchdog_limit(), None);
        });
    }

    #[cfg(unix)]
    #[test]
    fn watchdog_gets_no_notification_without_a_time_limit() {
        in_own_process(&[("WATCHDOG_USEC", "0")], async || {
            let folder = crate::tests::TestFolder::new();
            let path = folder.0.join("notify");
            let systemd = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
            systemd.set_nonblocking(true).unwrap();
            let socket = super::NotifySocket::at(path.as_os_str()).unwrap();
            let manager = super::ServiceManager { socket };

            let node = macula_workload::Node::start().await.unwrap();
            manager.feed_watchdog(&crate::tests::context_of(&node).health).await;
            let error = systemd.recv(&mut [0; 64]).unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
        });
    }
}
