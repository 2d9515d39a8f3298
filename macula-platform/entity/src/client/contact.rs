//! Contact with an owner of followed entities: one periodic request for each pair of nodes, however many entities are followed.
//!
//! A follower that waits for a notice can miss a change in three ways, and the request finds each of them.
//!
//! | cause | sign | remedy |
//! |---|---|---|
//! | the notice was lost | the response names the entity | its followers read again |
//! | this node has not seen a move | no response, or another digest of shards | a refresh of the placement |
//! | the owner is out of reach | no response for [`SILENCE_MAX`] | all its followers read again, and report the outage |

use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::wire;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::runtime::EntityRuntime;
use crate::runtime::followed::OwnerContact;
use crate::service;
use crate::wire::{MissedNotice, REPLY_LIMITS, Request, Response};

/// Time between two requests to an owner that responds.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Time limit of a request.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Time until the next request after one that has failed, or has found a missed notice.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Time without a response after which the contact is lost.
const SILENCE_MAX: Duration = Duration::from_secs(12);

/// Returns the contact with an owner, which lasts while a follower holds it.
pub(super) fn contact_with(runtime: &EntityRuntime, owner: NodeId) -> Arc<OwnerContact> {
    runtime.0.followed.contact_with(owner, || {
        let lost = watch::Sender::new(());
        let task = runtime.0.directory.spawn(keep_contact(runtime.clone(), owner, lost.clone()));
        OwnerContact { owner, lost, _task: task }
    })
}

async fn keep_contact(runtime: EntityRuntime, owner: NodeId, lost: watch::Sender<()>) {
    let directory = &runtime.0.directory;
    let mut silent_since = TokioClock.now();
    let mut confirmed = 0;
    let mut delay = CHECK_INTERVAL;
    loop {
        sleep(delay).await;
        let notice = Box::pin(fetch_missed(&runtime, owner, confirmed)).await;

        // This also holds after a response, because the owner may have dropped notices while this process did not run.
        let now = TokioClock.now();
        if now >= silent_since + SILENCE_MAX {
            silent_since = now;
            lost.send_replace(());
        }

        let Some(notice) = notice else {
            directory.refresh();
            delay = RETRY_DELAY;
            continue;
        };
        if notice.assignments_digest != directory.assignments_digest(owner) {
            directory.refresh();
        }

        runtime.0.followed.read_again(&notice.changed);
        silent_since = now;
        confirmed = notice.number;
        delay = if notice.changed.is_empty() { CHECK_INTERVAL } else { RETRY_DELAY };
    }
}

async fn fetch_missed(
    runtime: &EntityRuntime,
    owner: NodeId,
    confirmed: u64,
) -> Option<MissedNotice> {
    match service::request(runtime, owner, Request::Missed(confirmed), CHECK_TIMEOUT).await {
        Response::Done(Ok(reply)) => wire::from_body(&reply, &REPLY_LIMITS).ok(),
        _ => None,
    }
}
