//! Methods of release 0.1.0 that others have replaced.

use std::time::Duration;

use ractor::{Actor, RpcReplyPort};

use crate::path::Path;
use crate::{ActorCallError, ExitReason, Handle, Supervisor, Worker};

impl Path {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `contains`")]
    pub fn holds(&self, other: &Self) -> bool {
        self.contains(other)
    }
}

impl Supervisor {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `restart_dynamic_children`")]
    pub fn durable(self) -> Self {
        self.restart_dynamic_children()
    }
}

impl<A: Actor> Worker<A> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `temporary`")]
    pub fn once(actor: A, arguments: A::Arguments) -> Self
    where
        A: Sync,
        A::Arguments: Send,
    {
        Self::temporary(actor, arguments)
    }
}

#[doc(hidden)]
impl<M: Send + 'static> Handle<M> {
    #[deprecated(note = "renamed to `wait_capacity`")]
    pub async fn room(&self) {
        self.wait_capacity().await;
    }

    #[deprecated(note = "renamed to `wait_restarted`")]
    pub async fn next_life(&self, incarnation: u64) -> Option<u64> {
        self.wait_restarted(incarnation).await
    }

    #[deprecated(note = "renamed to `wait_exit`")]
    pub async fn ended(&self, incarnation: u64) -> Option<ExitReason> {
        self.wait_exit(incarnation).await
    }

    #[deprecated(note = "use `timeout(..).call(..)`")]
    pub async fn call_within<R: Send + 'static>(
        &self,
        timeout: Duration,
        request: impl FnOnce(RpcReplyPort<R>) -> M,
    ) -> Result<R, ActorCallError> {
        self.timeout(timeout).call(request).await
    }
}

#[cfg(test)]
#[expect(deprecated, reason = "programs of release 0.1.0 call these methods")]
mod tests {
    use super::Path;

    #[test]
    fn deprecated_holds_accepts_child_and_refuses_parent() {
        let [parent, child] = ["a", "a/b"].map(|text| Path::parse(text).unwrap());
        assert!(parent.holds(&child) && !child.holds(&parent));
    }
}
