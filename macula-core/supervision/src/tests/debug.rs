//! Debug output of specs and handles, which omits functions and messages.

use std::future::ready;

use crate::{
    Availability, ChildPolicy, Mailbox, PartitionSupervisor, SendError, Supervisor,
    SupervisorFlags, TaskSupervisor, WorkerPool,
};

use super::{Msg, counter, start};

#[test]
fn debug_of_specs_shows_ids_and_policies() {
    let (policy, mailbox) = (ChildPolicy::worker(), Mailbox::default());
    let fields = format!(r#"id: Some("counter"), policy: {policy:?}"#);
    assert_eq!(
        format!("{:?}", counter()),
        format!("Worker {{ {fields}, mailbox: {mailbox:?}, .. }}")
    );
    let (flags, list) = (SupervisorFlags::default(), format!("[ChildSpec {{ {fields}, .. }}]"));
    assert_eq!(
        format!("{:?}", Supervisor::new("top").unwrap().child(counter())),
        format!(r#"Supervisor {{ id: "top", flags: {flags:?}, dynamic: None, list: {list}, .. }}"#)
    );
    assert_eq!(format!("{:?}", counter().split().0.launcher), "Launcher");
}

#[tokio::test(start_paused = true)]
async fn debug_of_handles_shows_position_in_tree() {
    let (spec, worker) = counter().split();
    let (spec, inner) = Supervisor::new("inner").unwrap().child(spec).split();
    assert_eq!(inner.path(), None);
    let root = start(spec).await;
    assert_eq!(format!("{inner:?}"), r#"SupervisorHandle(Some("inner"))"#);
    assert_eq!(
        format!("{worker:?}"),
        r#"Handle { path: Some("inner/counter"), presence: Up, incarnation: 1, .. }"#
    );
    let text = format!("{root:?}");
    assert!(text.contains(r#"handle: SupervisorHandle(Some("")), tree: Tree,"#), "{text}");
    root.stop().await;
}

#[test]
fn debug_of_partitions_pools_and_task_streams_shows_sizes() {
    let partitions = PartitionSupervisor::new("carts", 3, |_| counter()).unwrap();
    let supervisor = Supervisor::new("carts").unwrap();
    assert_eq!(
        format!("{partitions:?}"),
        format!("PartitionSupervisor {{ supervisor: {supervisor:?}, count: 3, .. }}")
    );
    assert_eq!(
        format!("{:?}", partitions.split().1),
        "Partitions { supervisor: SupervisorHandle(None), len: 3 }"
    );

    let pool = WorkerPool::new("pool", 2, ready::<()>).unwrap().queue_len_max(7);
    let text = format!("{pool:?}");
    assert!(text.starts_with(r#"WorkerPool { supervisor: Supervisor { id: "pool","#), "{text}");
    assert!(text.ends_with("workers: 2, queue_len_max: 7, .. }"), "{text}");
    assert_eq!(
        format!("{:?}", pool.split().1),
        "PoolHandle { supervisor: SupervisorHandle(None), waiting: 0, .. }"
    );

    let (_spec, tasks) = TaskSupervisor::new("tasks", 9).unwrap().split();
    assert_eq!(format!("{:?}", tasks.stream(0..9, 4, ready)), "TaskStream { tasks_max: 4, .. }");
}

#[test]
fn debug_of_send_error_omits_message() {
    let full = SendError::Full { message: Msg::Add(1), capacity: 8 };
    assert_eq!(format!("{full:?}"), "Full { capacity: 8, .. }");
    let gone = SendError::Unavailable { message: Msg::Add(1), presence: Availability::Gone };
    assert_eq!(format!("{gone:?}"), "Unavailable { presence: Gone, .. }");
}
