//! Life cycle of a node: from its folder until a signal, as `macula run` does it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::BoxFuture;
use macula_core::supervision::ExitReason;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;

use super::{Builder, Error, Node, RunError, RunningNode, StopError};
use crate::config::{self, Config};
use crate::telemetry;

/// Time limit for open calls after Ctrl-C: a person waits at the terminal.
const DRAIN_AT_A_TERMINAL: Duration = Duration::from_secs(1);

/// Name of the signal that Ctrl-C sends.
const INTERRUPT: &str = "SIGINT";

impl Builder {
    /// Sets the configuration of a folder, as [`Config::open`] reads it. [`Node::reload`] reads the
    /// access rules again from there.
    ///
    /// ```no_run
    /// # async fn example() -> macula_workload::Result<()> {
    /// use macula_workload::prelude::*;
    ///
    /// let sync = Worker::task("sync", || async { Ok::<_, std::io::Error>(()) })?;
    /// let node = Node::builder().folder("mesh/a")?.workload(sync).start().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`config::Error`] with all that is wrong.
    pub fn folder(self, folder: impl Into<PathBuf>) -> Result<Self, config::Error> {
        let folder = folder.into();
        let config = Config::open(&folder)?;
        telemetry::name_log(&config.node.name);
        for warning in config.warnings() {
            tracing::warn!("{warning}");
        }
        Ok(Self { folder: Some(folder), ..self.config(config) })
    }

    pub(super) fn boxed_start(self) -> BoxFuture<'static, Result<Node, Error>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(self.started())
    }
}

impl Node {
    /// Starts the node of a folder, which `macula init` has made. Variables of the environment
    /// override the configuration, as they do for `macula run`.
    ///
    /// ```no_run
    /// use macula_workload::{Node, Result};
    ///
    /// #[tokio::main]
    /// async fn main() -> Result<()> {
    ///     let node = Node::open("mesh/a").await?;
    ///     println!("node {} runs", node.id());
    ///     Ok(node.run_until_signal().await?)
    /// }
    /// ```
    ///
    /// The node writes its log with `tracing`. To see the log, call `telemetry::start_log` first. Metrics
    /// are [recorded](telemetry::install), unless the program has a recorder.
    ///
    /// # Errors
    ///
    /// As [`Builder::start`].
    pub async fn open(folder: impl AsRef<Path>) -> Result<Self, Error> {
        if let Err(error) = telemetry::install() {
            tracing::debug!(%error, "metrics go to the recorder of the program");
        }
        Self::builder().folder(folder.as_ref())?.start().await
    }

    /// Stops the node in order: the workload first, then the platform, then the infrastructure. The
    /// node stops for all clones of this handle.
    ///
    /// # Errors
    ///
    /// [`StopError::TooSlow`] if it takes longer than the bound of its configuration; what is left
    /// is then killed.
    pub async fn stop(self) -> Result<ExitReason, StopError> {
        self.shutdown().await
    }

    /// Stops the node as [`stop`](Self::stop) does, without a handle of one's own. If another task
    /// already stops it, waits for the end.
    ///
    /// # Errors
    ///
    /// As [`stop`](Self::stop).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node may have stopped in part. Call the method again.
    pub async fn shutdown(&self) -> Result<ExitReason, StopError> {
        self.boxed_stop().await
    }

    fn boxed_stop(&self) -> BoxFuture<'_, Result<ExitReason, StopError>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(self.stopped())
    }

    async fn stopped(&self) -> Result<ExitReason, StopError> {
        let RunningNode { root, infrastructure, config, files, .. } = &*self.0;
        let mut files = files.lock().await;
        let Some(open) = files.as_mut() else { return Ok(root.wait().await) };
        drop(open.table.take());
        infrastructure.mesh.membership().leave().await;
        let bound = config.node.shutdown;
        let ended = match tokio::time::timeout(bound, root.stop()).await {
            Ok(reason) => Ok(reason),
            Err(_elapsed) => {
                root.kill();
                Err(StopError::TooSlow { bound })
            }
        };
        // The ports are free for the node's next start.
        infrastructure.mesh.close_sockets().await;
        drop(files.take());
        ended
    }

    /// Reads the identity of the node and its trust in peers again from their files. The node of a
    /// [folder](Builder::folder) also reads its access rules again.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] or [`Error::Identity`]; nothing changed.
    pub fn reload(&self) -> Result<(), Error> {
        let running = &*self.0;
        match &running.folder {
            Some(folder) => self.reload_from(Config::open(folder)?),
            None if running.has_own_credentials => Ok(()),
            None => Ok(running.config.tls.reload(self.mesh().credentials())?),
        }
    }

    /// Applies the sections `tls` and `access` of a configuration that was read again. Other changes are
    /// logged, because they need a restart.
    ///
    /// # Errors
    ///
    /// [`Error::Identity`]; nothing changed.
    pub fn reload_from(&self, mut read: Config) -> Result<(), Error> {
        let running = &*self.0;
        if !running.has_own_credentials {
            read.tls.reload(self.mesh().credentials())?;
        }
        self.mesh().access().replace(std::mem::take(&mut read.access));
        read.tls.clone_from(&running.config.tls);
        read.access.clone_from(&running.config.access);
        if !read.same_values(&running.config) {
            tracing::warn!(
                "ignored configuration changes outside of [tls] and [access]: restart the node to apply them"
            );
        }
        Ok(())
    }

    /// Runs the node until SIGINT or SIGTERM, and then stops it without errors for callers: the node
    /// [drains](Self::drain) for at most `node.drain`, or a second after SIGINT. SIGHUP
    /// [reloads](Self::reload) identity and access rules. Meanwhile the node logs the members that join and
    /// leave.
    ///
    /// The future also completes when another task stops the node.
    ///
    /// # Errors
    ///
    /// [`RunError`]. After a second signal the node may still be running in part, and the program
    /// should exit.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before a signal, the node goes on running.
    pub async fn run_until_signal(&self) -> Result<(), RunError> {
        self.boxed_run().await
    }

    fn boxed_run(&self) -> BoxFuture<'_, Result<(), RunError>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(self.run_and_stop())
    }

    async fn run_and_stop(&self) -> Result<(), RunError> {
        let (mut stop, mut hangup) = (StopSignals::new()?, signal(SignalKind::hangup())?);
        tracing::info!(node = %self.id(), listening = ?self.mesh().listening(), "node started");
        // The task ends when the set is dropped.
        let mut tasks = JoinSet::new();
        tasks.spawn(telemetry::log_members(self.mesh().membership().clone()));
        let signal = loop {
            tokio::select! {
                signal = stop.next() => break signal,
                _ = hangup.recv() => self.reload_or_log(),
                reason = self.wait() => {
                    if reason != ExitReason::Shutdown {
                        return Err(RunError::Ended(reason));
                    }
                    self.shutdown().await?;
                    return Ok(());
                }
            }
        };
        tracing::info!(signal, "shutting down");
        let drain = self.0.config.node.drain;
        let within = if signal == INTERRUPT { drain.min(DRAIN_AT_A_TERMINAL) } else { drain };
        tokio::select! {
            ended = self.drain_and_stop(within) => ended,
            signal = stop.next() => Err(RunError::Aborted { signal }),
        }
    }

    fn reload_or_log(&self) {
        match self.reload() {
            Ok(()) => tracing::info!("reloaded identity and access rules"),
            Err(error) => tracing::error!(
                %error,
                "failed to reload identity and access rules; the previous ones stay in use"
            ),
        }
    }

    async fn drain_and_stop(&self, within: Duration) -> Result<(), RunError> {
        let left = self.drain(within).await;
        if !left.is_complete() {
            tracing::warn!(
                calls = left.calls,
                messages = left.messages,
                "calls or messages did not finish before the stop"
            );
        }
        let reason = self.shutdown().await?;
        tracing::info!(%reason, "node stopped");
        Ok(())
    }
}

/// Signals that stop a node.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn new() -> std::io::Result<Self> {
        let (terminate, interrupt) = (SignalKind::terminate(), SignalKind::interrupt());
        Ok(Self { terminate: signal(terminate)?, interrupt: signal(interrupt)? })
    }

    /// Waits for a signal, and returns its name.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => INTERRUPT,
        }
    }
}
