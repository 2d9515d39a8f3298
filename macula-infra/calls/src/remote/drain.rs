//! Part of calls in the drain of a node.
//!
//! A connection that closes takes the requests and responses under way with it, and their callers cannot know whether
//! they were handled. So a draining node sends its peers a notice, after which they send no requests for names. When
//! its calls have ended, the node sends the notice again. The confirmation shows that the peer has all responses.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula_core::clock::{Clock as _, TokioClock};
use macula_infra_peers::link::PeerConnection;
use tokio::runtime::Handle;

use super::node::CallContext;
use super::pending::ExpectedResponse;
use super::session::Calls;
use super::wire::FIRST_KIND;

/// Name of the hold by which a drain waits for calls.
const HOLD: &str = "responses to calls";

/// Maximum time that a drain waits for the confirmation of a notice.
const CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(1);

/// Interval at which open calls are counted.
const COUNT_INTERVAL: Duration = Duration::from_millis(5);

/// Returns true if the peer has announced that it takes no new calls.
pub(crate) fn is_peer_draining(link: &PeerConnection) -> bool {
    link.session::<Calls>(FIRST_KIND).is_some_and(Calls::is_peer_draining)
}

impl CallContext {
    /// Begins a drain, and holds it until the callers of all accepted calls have their responses.
    pub fn drain(&self) {
        let hold = self.served.drain_signal().hold(HOLD);
        self.served.set_draining(true);

        // Without a runtime, the node is stopping.
        let Ok(runtime) = Handle::try_current() else { return };
        let context = self.clone();
        drop(runtime.spawn(async move {
            tokio::select! {
                biased;
                () = context.served.drain_signal().cancelled() => {}
                () = context.finish_calls() => {}
            }
            drop(hold);
        }));
    }

    /// Takes calls again, and publishes the names again.
    pub fn cancel_drain(&self) {
        self.served.set_draining(false);
        for link in self.pool.links() {
            if let Some(calls) = link.session::<Calls>(FIRST_KIND) {
                calls.send_drain_notice(&link, calls.next_id());
            }
        }
    }

    async fn finish_calls(&self) {
        let mut handlers = self.served.handlers();
        if handlers.is_empty() && self.served.open_calls() == 0 {
            return;
        }

        // After this notice, peers send no further requests for names.
        self.notify_peers().await;
        while self.served.open_calls() > 0 {
            tokio::time::sleep(COUNT_INTERVAL).await;
        }

        // A mailbox that was empty once has no cast of another node any more.
        loop {
            handlers.retain(|handler| handler.has_queued_casts());
            if handlers.is_empty() {
                break;
            }
            tokio::time::sleep(COUNT_INTERVAL).await;
        }

        // This notice follows all responses, so its confirmation shows that the peer has them.
        self.notify_peers().await;
    }

    async fn notify_peers(&self) {
        join_all(self.pool.links().iter().map(notify_peer)).await;
    }
}

/// Sends a drain notice, and waits for its confirmation. Earlier releases confirm it as an unsupported frame.
async fn notify_peer(link: &Arc<PeerConnection>) {
    let Some(calls) = link.session::<Calls>(FIRST_KIND) else { return };
    let deadline = TokioClock.now() + CONFIRMATION_WAIT_MAX;
    let (expected, confirmed) = ExpectedResponse::reply(CONFIRMATION_WAIT_MAX, deadline);

    if let Ok(id) = calls.expect(link, expected) {
        calls.send_drain_notice(link, id);
        drop(confirmed.await);
    }
}
