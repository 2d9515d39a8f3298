//! The supervised actor beside a node's [`StoreServer`]: it runs the background tasks of the voter, and
//! withdraws its announcement when it stops.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::backoff::exponential_delay;
use macula_core::features::{Feature, Rollout};
use macula_core::metrics::real;
use macula_core::network::{AnnouncedProvider, NameStore};
use macula_core::path::InvalidId;
use macula_core::supervision::background::{self, stopped};
use macula_core::supervision::{TaskWorker, Worker};
use macula_platform_raft::ConsensusNode;

use super::{KvMember, StoreServer, quorum};
use crate::kv::metrics;
use crate::kv::state::State;
use crate::kv::validate::size;
use crate::kv::voters::{NAME, VOTERS_MAX, announced_cluster, announcement};
use crate::kv::wire::ForeignVoter;

/// Delay before a failed announcement is retried for the first time.
const ANNOUNCE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum delay before a failed announcement is retried.
const ANNOUNCE_RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Maximum time for which a voter that stops waits until the directory has its withdrawal.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which the directory is searched for other clusters.
const SEARCH_INTERVAL: Duration = Duration::from_secs(15);

/// Interval that these searches reach while no member joins or departs.
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(6 * 3_600);

/// Interval at which gauges are updated.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the worker that counts the leases of this node's member and announces it, with the id
/// `kv`. The worker restarts with the member, so it comes after the member in their supervisor's
/// list.
///
/// # Errors
///
/// Never: the id is valid.
pub fn worker(
    service: StoreServer,
    directory: Arc<dyn NameStore>,
) -> Result<Worker<TaskWorker>, InvalidId> {
    let reason = "the member or one of its tasks has ended";
    background::stoppable("kv", reason, WITHDRAW_TIMEOUT, move |mut stop| {
        let service = service.clone();
        let directory = Arc::clone(&directory);
        Ok(async move {
            tokio::select! {
                () = run(service, Arc::clone(&directory)) => {}
                () = stopped(&mut stop) => withdraw(&*directory).await,
            }
        })
    })
}

/// Withdraws the announcement of this node, so that no client tries a voter that does not run.
async fn withdraw(directory: &dyn NameStore) {
    if let Err(error) = directory.withdraw(NAME).await {
        // A node that was no voter has announced nothing. Any other announcement expires.
        tracing::debug!(%error, "the announcement of the voter was not withdrawn");
    }
}

/// Runs all tasks until one ends.
async fn run(service: StoreServer, directory: Arc<dyn NameStore>) {
    // A member with damaged files does not run until its actor restarts.
    let Some(member) = service.0.slot.member() else {
        withdraw(&*directory).await;
        return std::future::pending().await;
    };
    tokio::select! {
        () = service.clone().expire_leases(Arc::clone(&member)) => {}
        () = service.clone().limit_history(Arc::clone(&member)) => {}
        () = service.clone().run_purges(Arc::clone(&member)) => {}
        () = announce(Arc::clone(&member), Arc::clone(&directory)) => {}
        () = find_other_clusters(service.clone(), Arc::clone(&member), directory) => {}
        () = service.follow_volumes(&member) => {}
        () = rename_legacy_files(&service, &member) => {}
        () = quorum::watch(&service, &member) => {}
        () = report_metrics(&service, &member) => {}
    }
}

/// Renames the files of an earlier release once the cluster gives up the way back to it. Never ends.
async fn rename_legacy_files(service: &StoreServer, member: &KvMember) {
    loop {
        let is_due = member.is_in_group()
            && service.rollout(member, Feature::KvSharedEntries) == Rollout::Active;
        // The check of the disk reports the cause of a failure.
        if is_due && member.rename_legacy_files().await.is_ok() {
            return std::future::pending().await;
        }
        tokio::time::sleep(METRICS_INTERVAL).await;
    }
}

/// Announces a member with its cluster while it votes. Ends with the member.
pub(in crate::kv) async fn announce(member: KvMember, directory: Arc<dyn NameStore>) {
    let votes = || member.members().voters.contains(&member.id());
    keep_announced(&member, &*directory, NAME, || votes().then(|| announcement(member.group())))
        .await;
}

/// Announces a name while there is metadata for it, which follows from the member's cluster. Ends with the member.
pub(crate) async fn keep_announced(
    member: &ConsensusNode<State>,
    directory: &dyn NameStore,
    name: &str,
    metadata: impl Fn() -> Option<Bytes>,
) {
    let mut changes = member.changes();
    let mut announced = None;
    let mut attempt = 1;
    loop {
        drop(changes.borrow_and_update());
        let wanted = metadata();
        if wanted != announced {
            let done = match &wanted {
                Some(metadata) => directory.announce(name, metadata.clone()).await,
                None => directory.withdraw(name).await,
            };
            match done {
                Ok(()) => {
                    announced = wanted.clone();
                    attempt = 1;
                }
                Err(error) => tracing::debug!(%error, "failed to announce the voter, retrying"),
            }
        }

        let delay = exponential_delay(ANNOUNCE_RETRY_DELAY, ANNOUNCE_RETRY_DELAY_MAX, attempt);
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(delay), if wanted != announced => attempt += 1,
        }
    }
}

/// Searches for voters of another cluster in the realm. Only one cluster should exist.
///
/// A node without seeds founds a cluster, and so do two nodes that do not know each other. When
/// they discover each other, both clusters continue: members ignore those of the other cluster, and
/// clients stay with the one that they have used. Operators have to know, because neither cluster
/// has the other's data.
pub(in crate::kv) async fn find_other_clusters(
    service: StoreServer,
    member: KvMember,
    directory: Arc<dyn NameStore>,
) {
    let mut mesh = service.0.mesh_members.get().cloned();
    let mut idle_searches = 0;
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        // Each search dials up to k nodes, and another cluster comes with a change of the members.
        if let Some(mesh) = &mut mesh
            && !service.knows_other_cluster()
        {
            let pause = exponential_delay(SEARCH_INTERVAL, SEARCH_INTERVAL_MAX, idle_searches + 1);
            let changed =
                tokio::time::timeout(pause.saturating_sub(SEARCH_INTERVAL), mesh.changed());
            idle_searches = if changed.await.is_ok() { 0 } else { idle_searches + 1 };
        }

        let Some(own) = member.group() else { continue };
        // A failed search is repeated later.
        let Ok(voters) = directory.find(NAME, VOTERS_MAX).await else { continue };
        let foreign = |voter: &AnnouncedProvider| {
            let group = announced_cluster(voter).filter(|group| *group != own)?;
            (voter.node != service.0.node).then(|| ForeignVoter::new(voter.node, group))
        };
        let foreign: Vec<ForeignVoter> = voters.iter().filter_map(foreign).collect();

        let before = std::mem::replace(&mut *service.0.foreign_voters.lock(), foreign.clone());
        if !foreign.is_empty() && foreign != before {
            tracing::error!(
                group = %own, strangers = ?foreign,
                "found another cluster in this realm, and the two share no data: move the nodes of one to the other, or to a realm of their own"
            );
        }
    }
}

/// Updates the gauges of a voter, for as long as it is polled.
async fn report_metrics(service: &StoreServer, member: &ConsensusNode<State>) {
    loop {
        let (len, revision) = {
            let state = member.state();
            (state.len(), state.revision())
        };
        ::metrics::gauge!(metrics::LEN).set(real(len));
        ::metrics::gauge!(metrics::REVISION).set(real(revision));
        ::metrics::gauge!(metrics::WATCHES).set(real(service.watches()));
        ::metrics::gauge!(metrics::LEASES).set(real(size(service.0.leases.len())));
        ::metrics::gauge!(metrics::FOREIGN_VOTERS)
            .set(real(size(service.0.foreign_voters.lock().len())));
        tokio::time::sleep(METRICS_INTERVAL).await;
    }
}
