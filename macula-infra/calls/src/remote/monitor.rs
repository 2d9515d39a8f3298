//! Monitors of actors on other nodes. Each end is reported exactly once.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use macula_core::identity::NodeId;
use macula_core::wire::HeaderFlags;
use macula_infra_discovery::membership::MembershipInternals as _;
use macula_infra_peers::link::ConnectionGuard;
use macula_infra_transport::EmptyBody;
use macula_infra_transport::lane::Lane;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::error::{CallError, Interruption, Unavailability};
use super::node::Remote;
use super::outbound::send_frame;
use super::pending::ExpectedResponse;
use super::session::{Calls, lost};
use super::wire::{DEMONITOR, FIRST_KIND, MONITOR, MonitorNotification, MonitorRequest};

/// Timeout for moving a monitor to another connection.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Notification that a monitored incarnation has ended or can no longer be monitored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Down {
    /// Node of the actor.
    pub node: NodeId,
    /// Name under which the actor is served.
    pub name: Arc<str>,
    /// Incarnation of the actor that was monitored.
    pub incarnation: u64,
    /// Reason why the actor is down.
    pub reason: DownReason,
}

/// Reason why a monitored incarnation is down.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum DownReason {
    /// The incarnation ended for this reason.
    Ended {
        /// Kind of the reason, as in `ExitReason::kind`.
        kind: String,
        /// The reason in words.
        reason: String,
    },
    /// The incarnation had ended before, and the reason is no longer known. Erlang's `noproc`.
    Over,
    /// The connection to the node was lost, or the membership considers the node gone. Whether the
    /// node still runs is unknown. Erlang's `noconnection`.
    NodeGone(String),
}

/// Monitor of one incarnation of an actor on another node.
///
/// A monitor always ends with exactly one [`Down`]. If its connection is closed in good order, the
/// monitor moves to the next one.
///
/// ```no_run
/// # async fn example(scores: macula_infra_calls::remote::RemoteHandle<String, u32>) -> Result<(), macula_infra_calls::remote::CallError> {
/// let mut monitor = scores.monitor().await?;
/// if let Some(down) = monitor.down().await {
///     println!("the actor ended: {down:?}");
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[doc(alias = "DeathWatch")]
pub struct Monitor {
    incarnation: u64,
    /// `None` after the notification was delivered.
    down: Option<oneshot::Receiver<Down>>,
    task: AbortHandle,
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Monitor {
    /// Returns the monitored incarnation of the actor.
    #[must_use]
    pub const fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Waits until the incarnation has ended. Returns `None` if that was already reported.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the end can be awaited again.
    pub async fn down(&mut self) -> Option<Down> {
        let down = self.down.as_mut()?.await.ok();
        self.down = None;
        down
    }

    pub(super) fn start(
        remote: Remote,
        name: Arc<str>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Self, CallError>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(Self::started(remote, name, timeout))
    }

    async fn started(remote: Remote, name: Arc<str>, timeout: Duration) -> Result<Self, CallError> {
        let first = tokio::time::timeout(timeout, RemoteWatch::start(&remote, &name, None)).await;
        let watch = first.unwrap_or(Err(CallError::TimedOut { within: timeout }))?;
        let incarnation = watch.incarnation;

        let (sender, down) = oneshot::channel();
        let task = tokio::spawn(async move {
            let reason = watch.until_down(&remote, &name).await;
            // The receiver may be gone.
            drop(sender.send(Down { node: remote.node, name, incarnation, reason }));
        });
        Ok(Self { incarnation, down: Some(down), task: task.abort_handle() })
    }
}

/// Incarnations that a monitor keeps when it moves to another connection.
#[derive(Clone, Copy)]
struct WatchedIncarnations {
    actor: u64,
    node: u64,
}

/// Monitor registered on one connection, until this is dropped.
struct RemoteWatch {
    incarnation: u64,
    /// Incarnation of the node. A restarted node numbers the incarnations of its actors from the
    /// beginning.
    node_incarnation: u64,
    ended: oneshot::Receiver<MonitorNotification>,
    /// Connection and id of the request. `None` for an actor of this node.
    request: Option<(ConnectionGuard, u64)>,
}

impl Drop for RemoteWatch {
    fn drop(&mut self) {
        let Some((guard, id)) = self.request.take() else { return };
        let link = guard.link();
        if link.session::<Calls>(FIRST_KIND).is_some_and(|calls| calls.forget(id)) {
            // If this frame is not sent, the peer later reports an end that is ignored.
            drop(link.lane(Lane::Rpc).send((DEMONITOR, HeaderFlags::default(), id), &EmptyBody {}));
        }
    }
}

impl RemoteWatch {
    /// Waits until the incarnation is down, over one connection after the other.
    async fn until_down(mut self, remote: &Remote, name: &Arc<str>) -> DownReason {
        let incarnations =
            WatchedIncarnations { actor: self.incarnation, node: self.node_incarnation };
        let gone = remote.calling.membership.departure(remote.node, self.node_incarnation);
        loop {
            let link = self.request.as_ref().map(|(guard, _)| Arc::clone(guard.link()));
            let draining = async {
                match &link {
                    Some(link) => link.left().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                ended = &mut self.ended => match ended {
                    Ok(MonitorNotification { kind: Some(kind), reason, .. }) => {
                        return DownReason::Ended { kind, reason };
                    }
                    Ok(_) => return DownReason::Over,
                    Err(_lost) => {}
                },
                () = draining => {}
                () = gone.cancelled() => {
                    return DownReason::NodeGone("the node has failed or left the mesh".to_owned());
                }
            }

            if let Some(link) = link
                && link.ended().is_some_and(|closed| !closed.is_orderly())
            {
                return DownReason::NodeGone(lost(&link).to_string());
            }

            // The next connection is made before the last one is released.
            let next = Self::start(remote, name, Some(incarnations));
            self = match tokio::time::timeout(MOVE_TIMEOUT, next).await {
                Ok(Ok(watch)) => watch,
                Ok(Err(CallError::Unavailable(Unavailability::NotServed(_)))) => {
                    return DownReason::Over;
                }
                Ok(Err(error)) => return DownReason::NodeGone(error.to_string()),
                Err(_elapsed) => {
                    return DownReason::NodeGone("the node does not respond".to_owned());
                }
            };
        }
    }

    /// Registers a monitor for the current incarnation, or for the incarnations of the actor and of
    /// its node that were monitored before.
    async fn start(
        remote: &Remote,
        name: &Arc<str>,
        before: Option<WatchedIncarnations>,
    ) -> Result<Self, CallError> {
        let incarnation = before.map(|before| before.actor);
        let context = &remote.calling;
        let (mut last, ended) = oneshot::channel();

        if remote.node == context.node() {
            let (incarnation, end) = context.served.watch(name, incarnation)?;
            drop(tokio::spawn(async move {
                let reason = tokio::select! {
                    biased;
                    reason = end => reason,
                    // The monitor was dropped.
                    () = last.closed() => return,
                };
                drop(last.send(MonitorNotification::new(incarnation, reason.as_ref())));
            }));
            return Ok(Self { incarnation, node_incarnation: 0, ended, request: None });
        }

        let guard = context.link(remote.node).await?;
        let link = Arc::clone(guard.link());
        let node_incarnation = link.peer().incarnation;
        if before.is_some_and(|before| before.node != node_incarnation) {
            let reason = "the node was restarted".to_owned();
            return Err(CallError::Interrupted(Interruption::ConnectionLost(reason)));
        }

        let unsupported = || CallError::Unsupported("monitors".to_owned());
        let calls = link.session::<Calls>(FIRST_KIND).ok_or_else(unsupported)?;
        let (first, confirmed) = oneshot::channel();
        let expected = ExpectedResponse::Monitor { confirmation: Some(first), notification: last };
        let id = calls.expect(&link, expected)?;

        // The watch exists before the request is sent, so that its drop removes the monitor after
        // an error or a cancellation. The confirmation has the incarnation.
        let request = Some((guard, id));
        let mut watch = Self { incarnation: 0, node_incarnation, ended, request };
        let request = MonitorRequest { to: name.to_string(), incarnation };
        send_frame(&link, (MONITOR, HeaderFlags::default(), id), &request).await?;
        watch.incarnation = confirmed.await.unwrap_or_else(|_closed| Err(lost(&link)))?;
        Ok(watch)
    }
}
