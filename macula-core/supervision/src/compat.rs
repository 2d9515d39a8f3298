//! Methods of earlier releases that others have replaced.

use std::time::Duration;

use ractor::{Actor, RpcReplyPort};

use crate::path::Path;
use crate::{ActorCallError, ExitReason, Handle, Supervisor, Worker, WorkerPool};

/// Defines hidden, deprecated methods that call their successors: `fn old(&self, key: u8) = new;`.
#[doc(hidden)]
#[macro_export]
macro_rules! renamed {
    () => {};
    (async fn $old:ident(&self $(, $name:ident: $type:ty)*) $(-> $output:ty)? = $new:ident; $($rest:tt)*) => {
        #[doc(hidden)]
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub async fn $old(&self $(, $name: $type)*) $(-> $output)? { self.$new($($name),*).await }
        $crate::renamed!($($rest)*);
    };
    ($($old:ident)+(&self $(, $name:ident: $type:ty)*) $(-> $output:ty)? = $new:ident; $($rest:tt)*) => {
        #[doc(hidden)]
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub $($old)+(&self $(, $name: $type)*) $(-> $output)? { self.$new($($name),*) }
        $crate::renamed!($($rest)*);
    };
    ($($old:ident)+(self $(, $name:ident: $type:ty)*) -> $output:ty = $new:ident; $($rest:tt)*) => {
        #[doc(hidden)]
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub $($old)+(self $(, $name: $type)*) -> $output { self.$new($($name),*) }
        $crate::renamed!($($rest)*);
    };
}

impl<Q: Clone + Send + 'static, R: Send + 'static> WorkerPool<Q, R> {
    #[doc(hidden)]
    #[deprecated(note = "use `attempts_max`, which also counts the first attempt")]
    #[must_use]
    pub fn retries(self, max: u32) -> Self {
        self.attempts_max(max.saturating_add(1))
    }
}

impl Path {
    renamed! { fn holds(&self, other: &Self) -> bool = contains; }
}

impl Supervisor {
    renamed! { fn durable(self) -> Self = restart_dynamic_children; }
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
impl<M: ractor::Message> Handle<M> {
    renamed! {
        async fn room(&self) = wait_capacity;
        async fn next_life(&self, incarnation: u64) -> Option<u64> = wait_restarted;
        async fn ended(&self, incarnation: u64) -> Option<ExitReason> = wait_exit;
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
