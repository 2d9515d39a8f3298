//! Purge of deleted data on request, and its outcome at each member.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all};
use macula_core::identity::NodeId;
use macula_platform_raft::timer;

use super::Kv;
use super::discovery::KvRequestTarget;
use super::error::{Error, expected};
use crate::kv::server::purge::PURGE_GRACE;
use crate::kv::wire::report::report_of;
use crate::kv::wire::{KvRequest, KvResponse};

/// Time for which a purge waits for the files of the members, unless the client's timeout is longer.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(30);

/// Time without a response after which a member counts as silent.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Timeout of a member's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which a member is asked for its progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Result of [`Kv::purge`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PurgeReport {
    /// Outcome at each voter and learner.
    pub members: BTreeMap<NodeId, PurgeOutcome>,
}

/// Outcome of a purge at one voter or learner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PurgeOutcome {
    /// The deleted data has left the member's files.
    Purged,
    /// The member has not finished in time, and continues by itself.
    Pending,
    /// The member does not respond, and purges its files when it returns.
    Silent,
    /// The member runs a release up to 0.3.0. Upgrade the node, and purge again.
    Unsupported,
}

impl PurgeReport {
    /// Returns true if the deleted data has left the files of all voters and learners.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        !self.members.is_empty()
            && self.members.values().all(|outcome| *outcome == PurgeOutcome::Purged)
    }
}

impl PurgeOutcome {
    /// Returns the name of the outcome, as the command shows it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Purged => "purged",
            Self::Pending => "pending",
            Self::Silent => "silent",
            Self::Unsupported => "unsupported",
        }
    }
}

impl Kv {
    /// Removes all that was deleted or overwritten so far from the history and the files of all voters and learners.
    ///
    /// Check [`PurgeReport::is_complete`], because a member may be down. The call leaves three seconds to watches, and
    /// those that are further behind report a gap. The members then have 30 seconds, or the client's
    /// [timeout](Self::timeout) if that is longer.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Error::Forbidden`] unless this node may change the voters, and [`Error::Unsupported`] if the leader
    /// runs a release up to 0.3.0. The call can be repeated.
    pub async fn purge(&self) -> Result<PurgeReport, Error> {
        self.purge_boxed().await
    }

    fn purge_boxed(&self) -> BoxFuture<'_, Result<PurgeReport, Error>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(async move {
            let position = self.request_purge().await?;
            let status = self.operator().status(None).await;
            let members =
                status.map_err(|error| error.after_changes("the purge has begun"))?.members;

            let until = self.until().max(timer::now() + SCRUB_TIMEOUT);
            let nodes: Vec<NodeId> = members
                .voters
                .union(&members.learners)
                .filter_map(|member| member.node().ok())
                .collect();
            let waits: Vec<_> =
                nodes.iter().map(|node| self.wait_for_scrub(*node, position, until)).collect();
            let outcomes = join_all(waits).await;
            Ok(PurgeReport { members: nodes.into_iter().zip(outcomes).collect() })
        })
    }

    /// Asks the leader for a purge, and returns its position.
    async fn request_purge(&self) -> Result<u64, Error> {
        let router = &self.inner.router;
        let status = self.operator().status(None).await.map_err(Error::of_read)?;
        if let Some(leader) = status.leader.and_then(|leader| leader.node().ok()) {
            let report = report_of(&*router.voters.parts.call, leader, REPORT_TIMEOUT).await;
            if report.is_ok_and(|report| report.scrubbed.is_none()) {
                return Err(Error::Unsupported("purge deleted data".to_owned()));
            }
        }

        let extra_timeout = PURGE_GRACE * 2;
        let until = self.until() + extra_timeout;
        let mut request = KvRequest::Purge;
        let answered =
            router.send(&mut request, KvRequestTarget::Leader, until, extra_timeout, None).await?;
        expected!(answered.reply, KvResponse::Purged(position) => position)
    }

    /// Waits until the files of a node have completed the purge at a position.
    async fn wait_for_scrub(&self, node: NodeId, position: u64, until: Instant) -> PurgeOutcome {
        let call = &*self.inner.router.voters.parts.call;
        let mut responded_at = timer::now();
        while timer::now() < until {
            let report = report_of(call, node, REPORT_TIMEOUT).await;
            match report.map(|report| report.scrubbed) {
                Ok(Some(scrubbed)) if scrubbed >= position => return PurgeOutcome::Purged,
                Ok(Some(_)) => responded_at = timer::now(),
                Ok(None) => return PurgeOutcome::Unsupported,
                Err(_) if timer::now() >= responded_at + SILENCE_MAX => {
                    return PurgeOutcome::Silent;
                }
                Err(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        PurgeOutcome::Pending
    }
}
