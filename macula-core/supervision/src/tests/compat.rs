//! Deprecated methods of release 0.1.0 behave as their replacements.

#![expect(deprecated, reason = "programs of release 0.1.0 call these methods")]

use std::time::Duration;

use futures_util::FutureExt as _;

use crate::{ActorCallError, AdminError, Mailbox, Restart, Supervisor, WhileRestarting, Worker};

use super::{Counter, Msg, counter, start};

#[tokio::test(start_paused = true)]
async fn deprecated_builders_make_temporary_worker_and_durable_supervisor() {
    let (spec, worker) = Worker::once(Counter, 7).split();
    assert_eq!(spec.policy().restart, Restart::Temporary);
    let dynamic = || Supervisor::dynamic("inner", 2).unwrap().child(counter());
    assert_eq!(dynamic().check(), Err(AdminError::Dynamic));
    let (durable, inner) = dynamic().durable().split();
    let root = start(durable).await;
    inner.start_child(spec).await.unwrap();
    assert_eq!(worker.call(Msg::Get).await, Ok(7));
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn deprecated_handle_methods_wait_for_reply_capacity_exit_and_restart() {
    let mailbox = Mailbox { absence: WhileRestarting::Stash(1), ..Mailbox::default() };
    let (spec, worker) = counter().mailbox(mailbox).split();
    let limit = Duration::from_millis(30);
    assert_eq!(worker.call_within(limit, Msg::Get).await, Err(ActorCallError::Timeout(limit)));
    assert_eq!(worker.room().now_or_never(), None);
    let root = start(spec).await;
    worker.room().await;
    worker.cast(Msg::Panic).unwrap();
    assert_eq!(worker.ended(1).await.unwrap().kind(), "panic");
    assert_eq!(worker.next_life(1).await, Some(2));
    root.stop().await;
}
