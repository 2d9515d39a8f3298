//! Tasks that run at the path of a child, and have no actor.
//!
//! An actor takes about 10 KB, which is too much for many thousands of idle ones. A task with a *claim* keeps the rules of a
//! child that need no decision of its supervisor: no other task has its path, logs name that path, and the supervisor has ended
//! only when the claim is dropped. The supervisor does not list such a task. So a task that needs a restart starts a child.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::SetOnce;

use crate::blocking::at_path;
use crate::error::AdminError;
use crate::exit::ExitReason;
use crate::guard::ExitGuard;
use crate::path::{ChildId, Path};
use crate::worker::watched;

/// Claim of a task on the path of a child, below one incarnation of a supervisor.
pub struct ChildClaim {
    path: Path,
    claims: Arc<ChildClaims>,
    /// Keeps the supervisor from ending.
    _supervisor: Arc<ExitGuard>,
}

/// Claims below one incarnation of a supervisor.
pub(super) struct ChildClaims {
    supervisor: Weak<ExitGuard>,
    paths: Mutex<BTreeSet<Path>>,
    /// Set once the supervisor stops its children, or was killed.
    revoked: SetOnce<()>,
}

impl ChildClaim {
    /// Runs code until it ends, or until the claim is revoked. The caller has to drop the code before the claim.
    ///
    /// # Errors
    ///
    /// [`ExitReason::Panic`], or [`ExitReason::Shutdown`] if the claim is revoked.
    pub async fn run<F: Future + Unpin>(&self, code: F) -> Result<F::Output, ExitReason> {
        tokio::select! {
            biased;
            () = self.claims.revoked.wait() => Err(ExitReason::Shutdown),
            result = watched(at_path(&self.path, code)) => result,
        }
    }

    /// Returns true once the supervisor has begun to end, and so waits for the drop of the claim.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.claims.revoked.initialized()
    }
}

impl std::fmt::Debug for ChildClaim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ChildClaim").field(&self.path).finish()
    }
}

impl Drop for ChildClaim {
    fn drop(&mut self) {
        self.claims.paths.lock().remove(&self.path);
    }
}

impl ChildClaims {
    pub(super) fn new(supervisor: &Arc<ExitGuard>) -> Self {
        Self {
            supervisor: Arc::downgrade(supervisor),
            paths: Mutex::default(),
            revoked: SetOnce::new(),
        }
    }

    pub(super) fn claim(self: &Arc<Self>, id: ChildId) -> Result<ChildClaim, AdminError> {
        if self.revoked.initialized() {
            return Err(AdminError::ShuttingDown);
        }
        let supervisor = self.supervisor.upgrade().ok_or(AdminError::Unavailable)?;

        let path = supervisor.end.path().join(&id);
        if !self.paths.lock().insert(path.clone()) {
            return Err(AdminError::AlreadyStarted(id));
        }
        Ok(ChildClaim { path, claims: Arc::clone(self), _supervisor: supervisor })
    }

    /// Ends the code of all claims, and refuses further ones.
    pub(super) fn revoke(&self) {
        // An orderly stop has revoked them before the supervisor is dropped.
        self.revoked.set(()).ok();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;
    use std::time::Duration;

    use tokio::time::timeout;

    use crate::path::ChildId;
    use crate::{AdminError, ExitReason, Supervisor, TreeOptions, current_path};

    #[tokio::test(start_paused = true)]
    async fn claim_gives_one_task_the_path_of_a_child_and_delays_the_end_of_its_supervisor() {
        for is_killed in [false, true] {
            let (spec, rooms) = Supervisor::dynamic("rooms", 1).unwrap().split();
            let root = Supervisor::new("root").unwrap().child(spec);
            let tree = root.start(TreeOptions::default()).await.unwrap();
            let id = ChildId::new("blue").unwrap();

            drop(rooms.claim_child(id.clone()).unwrap());
            let claim = rooms.claim_child(id.clone()).unwrap();
            let refusal = rooms.claim_child(id.clone()).unwrap_err();
            assert_eq!(refusal, AdminError::AlreadyStarted(id.clone()));

            let path = claim.run(pin!(async { current_path() })).await;
            assert_eq!(path.unwrap().unwrap().as_str(), "rooms/blue");
            let panic = claim.run(pin!(async { panic!("asked to") })).await;
            assert!(matches!(panic, Err(ExitReason::Panic { .. })), "{panic:?}");
            assert_eq!(current_path(), None);

            if is_killed {
                tree.handle().kill_child("rooms").await.unwrap();
            } else {
                rooms.stop();
            }
            assert_eq!(claim.run(pending::<()>()).await, Err(ExitReason::Shutdown));
            assert!(rooms.claim_child(ChildId::new("red").unwrap()).is_err());

            let mut ended = pin!(rooms.ended());
            let early = timeout(Duration::from_secs(1), &mut ended).await;
            assert!(early.is_err(), "the supervisor has ended before the claim");
            drop(claim);
            ended.await;
            tree.stop().await;
        }
    }
}
