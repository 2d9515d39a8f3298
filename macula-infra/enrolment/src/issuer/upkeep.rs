//! Background work of an issuer: its revocation list, the records of renewals, and the removal of ended records.

use std::sync::Arc;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::settings::{DAY, HOUR, MINUTE, secs};
use tokio::sync::watch;

use super::{IssuerAuthority, records};
use crate::error::Error;
use crate::local::LocalState;
use crate::registry::InvitationRecord;

/// Interval at which ended records are removed.
const REMOVAL_INTERVAL: Duration = HOUR;

/// Time for which an expired invitation stays, so that its token is told apart from a wrong one, and a node whose response was
/// lost can ask again.
const INVITATION_RETENTION: Duration = DAY;

/// Delays between two rounds of recording. The shortest one bounds the writes of a node that renews without pause.
const RECORD_DELAY_MIN: Duration = secs(1);
const RECORD_DELAY_MAX: Duration = MINUTE;

/// Does the upkeep whenever this node is an issuer, until the future is dropped.
pub(crate) async fn run(
    local: &LocalState,
    mut issuers: watch::Receiver<Option<Arc<IssuerAuthority>>>,
) {
    loop {
        let issuer = issuers.borrow_and_update().clone();
        let upkeep = async {
            let Some(issuer) = &issuer else { return std::future::pending().await };
            tokio::join!(
                keep_list(local, issuer),
                keep_records(local, issuer),
                remove_ended(local, issuer)
            );
        };
        tokio::select! {
            biased;
            _replaced = issuers.changed() => {}
            () = upkeep => {}
        }
    }
}

/// Signs the issuer's first list, by which the mesh learns of the issuer, and later ones with the entries of other issuers.
async fn keep_list(local: &LocalState, issuer: &IssuerAuthority) {
    let credentials = local.credentials();
    let mut changes = credentials.changes();
    loop {
        let _degraded = issuer.sign_list(credentials, &[], 0).err().map(|error| {
            let reason = match error {
                Error::NoIssuer => "the realm has revoked this node as an issuer".to_owned(),
                error => error.to_string(),
            };
            let remedy = "remove issuer.pem, or create a new one with `macula identity delegate`";
            tracing::warn!("{reason}: {remedy}");
            credentials.conditions().degrade("identity", reason, remedy)
        });
        // The credentials own the sender.
        drop(changes.changed().await);
    }
}

async fn keep_records(local: &LocalState, issuer: &IssuerAuthority) {
    let mut failures = 0_u32;
    loop {
        if failures == 0 {
            issuer.unrecorded.added().await;
        }
        failures = match issuer.unrecorded.record(local).await {
            Ok(()) => 0,
            Err(error) => {
                tracing::debug!(%error, "failed to record renewed certificates");
                failures.saturating_add(1)
            }
        };
        tokio::time::sleep(exponential_delay(RECORD_DELAY_MIN, RECORD_DELAY_MAX, failures.max(1)))
            .await;
    }
}

async fn remove_ended(local: &LocalState, issuer: &IssuerAuthority) {
    loop {
        tokio::time::sleep(REMOVAL_INTERVAL).await;
        if let Err(error) = remove_ended_records(local, issuer).await {
            tracing::debug!(%error, "failed to remove ended invitations and certificates");
        }
    }
}

/// Removes expired invitations, and the certificates that can no longer be renewed. A record that has changed meanwhile stays.
pub(crate) async fn remove_ended_records(
    local: &LocalState,
    issuer: &IssuerAuthority,
) -> Result<(), Error> {
    let now = local.credentials().now();
    // A clock that is years ahead would end all records.
    issuer.check_validity(now)?;
    let registry = local.registry()?;

    for read in registry.invitations().await? {
        let signed = read.value.as_ref().and_then(InvitationRecord::unverified);
        if signed.is_some_and(|signed| {
            secs(signed.expires_at).saturating_add(INVITATION_RETENTION) < now
        }) {
            registry.commit(vec![read.deleted()]).await?;
        }
    }

    let grace_period = local.parts.config.grace_period;
    for read in registry.certificates().await? {
        let recorded = read.value.as_ref().and_then(|record| records::subject_of(&record.chain));
        if recorded
            .is_some_and(|(_subject, valid)| valid.not_after.saturating_add(grace_period) < now)
        {
            registry.commit(vec![read.deleted()]).await?;
        }
    }
    Ok(())
}
