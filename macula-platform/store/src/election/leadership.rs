//! Leadership of an election: a fencing token, and its deadline.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_platform_raft::timer::Timer;
use macula_platform_raft::types::MemberId;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use crate::kv::command::Revision;

/// Fencing token: the revision at which the cluster agreed on a leader. Each token of an election
/// is greater than all earlier ones.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct FencingToken(pub Revision);

impl Display for FencingToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// Reason why a leadership ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LossReason {
    /// The leader stepped down.
    Resigned,
    /// An operator asked the leader to resign.
    Asked,
    /// The cluster has not confirmed the lease in time.
    Expired,
    /// The cluster reported that the key or its lease is gone.
    Lost,
    /// The driver of the candidacy on this node ended, and restarts.
    Interrupted,
    /// Another cluster has replaced the one that elected the leader.
    ClusterReplaced(Replaced),
}

/// Replacement of one cluster by another. Each is identified by the member that founded it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// Cluster that was used.
    pub used: MemberId,
    /// Cluster that is used now.
    pub found: MemberId,
}

impl Replaced {
    /// Returns the replacement that an error reports, if any.
    pub(super) const fn read(error: &crate::kv::Error) -> Option<Self> {
        match error {
            crate::kv::Error::ClusterReplaced { used, found, .. } => {
                Some(Self { used: *used, found: *found })
            }
            _ => None,
        }
    }
}

impl LossReason {
    /// Returns the name of the reason in metrics and messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Resigned => "resigned",
            Self::Asked => "asked",
            Self::Expired => "expired",
            Self::Lost => "lost",
            Self::Interrupted => "interrupted",
            Self::ClusterReplaced(_) => "cluster_replaced",
        }
    }

    const fn description(self) -> &'static str {
        match self {
            Self::Resigned => "the leader has resigned",
            Self::Asked => "an operator has requested its resignation",
            Self::Expired => "the voters have not confirmed its lease in time",
            Self::Lost => "its lease does not exist any more",
            Self::Interrupted => "the candidacy on this node is restarting",
            Self::ClusterReplaced(_) => "another cluster has replaced the one that elected it",
        }
    }
}

/// Error of a leadership that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the leadership with token {token} has ended: {}", .why.description())]
pub struct LeaderDeposed {
    /// Token of the leadership.
    pub token: FencingToken,
    /// Reason of the loss.
    pub why: LossReason,
}

/// Proof that this node leads an election: the token, and whether it is valid *now*.
///
/// Call [`check`](Self::check) right before each action that only the leader may take, and again
/// after each wait. Once it has failed, it always fails. Send the [token](Self::token) along with
/// each remote action, so that a [`Fence`](super::fence::Fence) there can reject it. No local check
/// knows how long a message is in flight, or that the process is suspended.
///
/// Clones share one leadership. While a clone exists, this node does not revoke its lease, and
/// another node can lead only after the lease has expired. So code that still finishes its work
/// holds a clone, and then drops it.
///
/// ```no_run
/// # async fn play_round() {}
/// # async fn example(kv: macula_platform_store::kv::Kv, leadership: macula_platform_store::election::Leadership) -> Result<(), Box<dyn std::error::Error>> {
/// // Written only if no later leader has been elected.
/// kv.guarded(leadership.name(), leadership.token()).put("matchmaker/round", "7").await?;
///
/// tokio::select! {
///     why = leadership.lost() => println!("this node leads no more: {why:?}"),
///     () = play_round() => {}
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Leadership(Arc<LeaderGuard>);

#[derive(Debug)]
struct LeaderGuard {
    term: Arc<ElectedLeaderState>,
    /// Dropped with the last clone.
    _released: oneshot::Sender<()>,
}

impl Leadership {
    /// Creates a leadership, and a receiver that completes when its last clone is dropped.
    pub(super) fn new(term: Arc<ElectedLeaderState>) -> (Self, oneshot::Receiver<()>) {
        let (sender, released) = oneshot::channel();
        (Self(Arc::new(LeaderGuard { term, _released: sender })), released)
    }

    /// Returns the name of the election.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.term.name
    }

    /// Returns the token, whether it is valid or not.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.0.term.token
    }

    /// Returns the token, if it is valid now.
    ///
    /// # Errors
    ///
    /// [`LeaderDeposed`], and then at each later call.
    pub fn check(&self) -> Result<FencingToken, LeaderDeposed> {
        let token = self.token();
        match self.0.term.loss_reason() {
            None => Ok(token),
            Some(reason) => Err(LeaderDeposed { token, why: reason }),
        }
    }

    /// Returns whether the leadership is valid now.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.check().is_ok()
    }

    /// Returns how long the leadership stays valid without further contact to the cluster. Zero if
    /// it has ended.
    #[must_use]
    pub fn valid_for(&self) -> Duration {
        let term = &self.0.term;
        let until = *term.until.borrow();
        match until.loss {
            Some(_) => Duration::ZERO,
            None => until.at.saturating_duration_since(term.timer.now()),
        }
    }

    /// Waits until the leadership has ended, and returns the reason.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the method can be called again.
    pub async fn lost(&self) -> LossReason {
        self.0.term.ended().await
    }

    /// Waits until the leadership is valid for at most `left`, or has ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the method can be called again.
    pub async fn wait_expiring(&self, left: Duration) {
        self.0.term.wait_expiring(left).await;
    }

    pub(super) fn term(&self) -> &Arc<ElectedLeaderState> {
        &self.0.term
    }
}

/// State of one leadership, which all its users share.
#[derive(Debug)]
pub(super) struct ElectedLeaderState {
    pub(super) name: Arc<str>,
    pub(super) token: FencingToken,
    timer: Arc<dyn Timer>,
    until: watch::Sender<LeadershipDeadline>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LeadershipDeadline {
    at: Instant,
    loss: Option<LossReason>,
}

impl ElectedLeaderState {
    pub(super) fn new(
        name: Arc<str>,
        token: FencingToken,
        at: Instant,
        timer: Arc<dyn Timer>,
    ) -> Self {
        Self {
            name,
            token,
            timer,
            until: watch::Sender::new(LeadershipDeadline { at, loss: None }),
        }
    }

    /// Returns the reason if the leadership has ended. The first caller after the deadline ends it
    /// for all.
    pub(super) fn loss_reason(&self) -> Option<LossReason> {
        self.update(None)
    }

    /// Extends the deadline. Returns false if the leadership has ended already.
    pub(super) fn extend(&self, at: Instant) -> bool {
        self.update(Some(at)).is_none()
    }

    fn update(&self, extended: Option<Instant>) -> Option<LossReason> {
        let mut loss = None;
        // The clock is read under the lock of the channel, so no extension follows an expiry that a caller has seen.
        self.until.send_if_modified(|until| {
            let before = *until;
            if until.loss.is_none() && self.timer.now() >= until.at {
                until.loss = Some(LossReason::Expired);
            }
            loss = until.loss;
            if loss.is_none()
                && let Some(extended) = extended
            {
                until.at = until.at.max(extended);
            }
            *until != before
        });
        loss
    }

    /// Ends the leadership, unless it has ended already.
    pub(super) fn end(&self, reason: LossReason) {
        self.until.send_if_modified(|until| {
            let ends = until.loss.is_none();
            until.loss.get_or_insert(reason);
            ends
        });
    }

    pub(super) async fn ended(&self) -> LossReason {
        loop {
            self.wait_expiring(Duration::ZERO).await;
            if let Some(reason) = self.loss_reason() {
                return reason;
            }
        }
    }

    async fn wait_expiring(&self, left: Duration) {
        let mut changes = self.until.subscribe();
        loop {
            let until = *changes.borrow_and_update();
            let Some(at) = until.at.checked_sub(left) else { return };
            if until.loss.is_some() || self.timer.now() >= at {
                return;
            }

            tokio::select! {
                () = self.timer.until(at) => {}
                // The sender is a field of `self`, so this never fails.
                _ = changes.changed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_platform_raft::timer::{Ticking, now};

    use super::{ElectedLeaderState, FencingToken, Leadership, LossReason};
    use std::sync::Arc;
    use std::time::Duration;

    const SPAN: Duration = Duration::from_secs(2);

    fn term() -> Arc<ElectedLeaderState> {
        Arc::new(ElectedLeaderState::new(
            "x".into(),
            FencingToken(7),
            now() + SPAN,
            Arc::new(Ticking),
        ))
    }

    #[tokio::test(start_paused = true)]
    async fn ended_leadership_never_becomes_valid_again() {
        let term = term();
        let (leadership, _gone) = Leadership::new(Arc::clone(&term));
        assert!(term.extend(now() + SPAN * 2) && leadership.check() == Ok(FencingToken(7)));
        tokio::time::sleep(SPAN * 2).await;
        // The deadline has passed, though no call has noticed it.
        assert!(!term.extend(now() + SPAN));
        assert_eq!(leadership.check().unwrap_err().why, LossReason::Expired);
        term.end(LossReason::Resigned);
        assert_eq!(leadership.lost().await, LossReason::Expired);
        assert_eq!(leadership.valid_for(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn leadership_waits_follow_extension_and_loss() {
        let term = term();
        let (leadership, mut gone) = Leadership::new(Arc::clone(&term));
        let (near, other) = (leadership.clone(), leadership.clone());
        let began = now();
        let near = tokio::spawn(async move {
            near.wait_expiring(SPAN / 2).await;
            now() - began
        });
        tokio::time::sleep(SPAN / 4).await;
        assert!(term.extend(began + SPAN * 2));
        assert!((SPAN * 3 / 2..SPAN * 2).contains(&near.await.unwrap()));
        let loss = tokio::spawn(async move { other.lost().await });
        tokio::task::yield_now().await;
        term.end(LossReason::Lost);
        assert_eq!(loss.await.unwrap(), LossReason::Lost);
        assert!(gone.try_recv().is_err_and(|error| error.to_string().contains("empty")));
        drop(leadership);
        assert!(gone.await.is_err());
    }
}
