//! Handlers, acknowledgements and orderly stops, with real connections.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use macula_core::supervision::{ExitReason, Supervisor, TreeOptions, Worker};
use macula_infra_pubsub::{
    DropReason, HandlerSubscription, Priority, PubSubInternals as _, PublishOptions, Qos,
    SubscribeOptions, Subscription,
};
use parking_lot::Mutex;
use ractor::RpcReplyPort;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use super::super::{Ask, Counter};
use super::{Node, POLL_INTERVAL, WITHIN, all_ended, has_subscribers, mesh, of, stop, topic};
use crate::mesh::MeshInternals as _;

/// Numbers of the jobs that were handled.
type Handled = Arc<Mutex<BTreeSet<u32>>>;

async fn until(what: &str, is_reached: impl Fn() -> bool) {
    let waiting = async {
        while !is_reached() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    assert!(tokio::time::timeout(WITHIN, waiting).await.is_ok(), "not reached: {what}");
}

async fn member(node: &Node) -> Subscription {
    of(node).receive("jobs").group("workers").await.unwrap()
}

async fn worker(node: &Node, handled: &Handled) -> HandlerSubscription {
    let handled = Arc::clone(handled);
    let handle = move |job: u32| {
        handled.lock().insert(job);
        async { Ok::<_, Infallible>(()) }
    };
    of(node).receive("jobs").group("workers").handle(handle).timeout(Duration::MAX).await.unwrap()
}

async fn publish(node: &Node, jobs: std::ops::Range<u32>) {
    has_subscribers(node, &topic("jobs"), 1).await;
    for job in jobs {
        of(node).send("jobs", &job).at_least_once().await.unwrap();
    }
}

async fn next_job(subscription: &mut Subscription) -> u32 {
    tokio::time::timeout(WITHIN, subscription.next_value()).await.expect("no job").unwrap()
}

async fn assert_all_delivered(node: &Node, count: u64) {
    all_ended(node).await;
    let report = of(node).delivery_report_of("jobs").unwrap();
    assert_eq!((report.accepted, report.delivered), (count, count), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_member_gives_back_current_and_queued_jobs() {
    let [one, two] = mesh::<2>().await;
    let mut leaving = member(&two).await;
    publish(&one, 0..50).await;
    assert_eq!((next_job(&mut leaving).await, next_job(&mut leaving).await), (0, 1));
    drop(leaving);
    let handled = Handled::default();
    worker(&one, &handled).await;
    assert_all_delivered(&one, 50).await;
    assert_eq!(*handled.lock(), (1..50).collect());
    stop([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_job_comes_again_and_survives_restart_of_actor() {
    let [one, two] = mesh::<2>().await;
    let mut jobs = member(&two).await;
    publish(&one, 7..8).await;
    assert_eq!(next_job(&mut jobs).await, 7);
    jobs.reject();
    assert_eq!(next_job(&mut jobs).await, 7);
    let incarnation = two.infra.pubsub.incarnation();
    two.infra.pubsub.actor_ref().unwrap().kill();
    two.infra.pubsub.wait_restarted(incarnation).await;
    until("the job is sent again", || !jobs.is_empty()).await;
    assert_eq!(of(&one).delivery_report_of("jobs").unwrap().delivered, 0);
    assert_eq!(jobs.try_next(), None, "the duplicate of a handled job is delivered");
    assert_all_delivered(&one, 1).await;
    stop([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_that_fails_panics_or_hangs_ends_in_dead_letters() {
    for group in [None, Some("workers".to_owned())] {
        let [one, two] = mesh::<2>().await;
        let calls = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&calls);
        let handle = move |job: u32| {
            counted.fetch_add(1, Ordering::Relaxed);
            async move {
                match job {
                    0 => Err("out of paper"),
                    1 => panic!("out of ink"),
                    2 => std::future::pending().await,
                    _ => Ok(()),
                }
            }
        };
        let options = SubscribeOptions { group: group.clone(), ..SubscribeOptions::default() };
        let handler = of(&two).receive("jobs").options(options).handle(handle);
        handler.attempts_max(2).timeout(Duration::from_millis(50)).await.unwrap();
        publish(&one, 0..4).await;
        all_ended(&one).await;
        let report = of(&one).delivery_report_of("jobs").unwrap();
        assert_eq!((report.delivered, report.dropped), (1, [(DropReason::Failed, 3)].into()));
        assert_eq!(calls.load(Ordering::Relaxed), 7);
        let letters = of(&one).dead_letters();
        assert!(letters.iter().all(|letter| letter.group == group), "{letters:?}");
        let jobs: BTreeSet<u32> = letters.iter().map(|of| of.message.decode().unwrap()).collect();
        assert_eq!(jobs, [0, 1, 2].into());
        stop([one, two]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn job_that_member_cannot_decode_goes_to_another_member() {
    let [one, two] = mesh::<2>().await;
    let older = |_: String| async { Ok::<_, Infallible>(()) };
    of(&one).receive("jobs").group("workers").handle(older).await.unwrap();
    publish(&one, 0..20).await;
    let handled = Handled::default();
    let worker = worker(&two, &handled).await;
    assert_all_delivered(&one, 20).await;
    assert_eq!(handled.lock().len(), 20);
    worker.unsubscribe().await;
    assert_eq!(of(&two).subscriptions(), 0);
    stop([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_waits_for_running_handler_and_gives_back_other_jobs() {
    let [one, two] = mesh::<2>().await;
    let (gate, calls) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicU32::new(0)));
    let (waits, counted) = (Arc::clone(&gate), Arc::clone(&calls));
    let handle = move |_: u32| {
        counted.fetch_add(1, Ordering::Relaxed);
        let waits = Arc::clone(&waits);
        async move { waits.acquire().await.map(drop) }
    };
    of(&two).receive("jobs").group("workers").handle(handle).await.unwrap();
    publish(&one, 0..20).await;
    until("the handler runs", || calls.load(Ordering::Relaxed) == 1).await;
    two.infra.mesh.drain();
    let handled = Handled::default();
    let other = worker(&one, &handled).await;
    until("the other jobs are given back", || handled.lock().len() == 19).await;
    let signal = two.infra.mesh.drain_signal();
    assert!(!signal.holds().is_empty());
    gate.add_permits(1);
    until("the drain ends", || signal.holds().is_empty()).await;
    assert_all_delivered(&one, 20).await;
    other.unsubscribe().await;
    two.infra.mesh.cancel_drain();
    publish(&one, 20..21).await;
    assert_all_delivered(&one, 21).await;
    assert_eq!(calls.load(Ordering::Relaxed), 2);
    stop([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_waits_for_no_later_message_outside_of_groups() {
    let [one] = mesh::<1>().await;
    let (gate, calls) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicU32::new(0)));
    let (waits, counted) = (Arc::clone(&gate), Arc::clone(&calls));
    let handle = move |_: u32| {
        counted.fetch_add(1, Ordering::Relaxed);
        let waits = Arc::clone(&waits);
        async move { waits.acquire().await.map(SemaphorePermit::forget) }
    };
    of(&one).receive("jobs").handle(handle).await.unwrap();
    has_subscribers(&one, &topic("jobs"), 1).await;
    one.infra.mesh.drain();
    let signal = one.infra.mesh.drain_signal();
    for number in 1..=2 {
        of(&one).send("jobs", &number).await.unwrap();
        until("the handler runs", || calls.load(Ordering::Relaxed) == number).await;
        assert_eq!(signal.holds().contains_key("message handler"), number == 1);
        gate.add_permits(1);
    }
    stop([one]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn actor_that_has_ended_gives_back_its_jobs() {
    let [one] = mesh::<1>().await;
    let failing = Worker::<Counter>::with("failing", |_| Err(ExitReason::Shutdown)).unwrap();
    let (spec, actor) = failing.split();
    let message = |_event| Ask::Add(1, RpcReplyPort::from(oneshot::channel().0).into());
    of(&one).receive("jobs").group("workers").to_actor(&actor, message).await.unwrap();
    // The jobs wait for the start of the actor.
    publish(&one, 0..20).await;
    Supervisor::new("root").unwrap().child(spec).start(TreeOptions::default()).await.unwrap_err();
    until("the subscription ends", || of(&one).subscriptions() == 0).await;
    let handled = Handled::default();
    worker(&one, &handled).await;
    assert_all_delivered(&one, 20).await;
    assert_eq!(handled.lock().len(), 20);
    stop([one]).await;
}

#[tokio::test(start_paused = true)]
async fn unused_topic_is_closed_after_an_hour_unless_it_has_stored_messages() {
    let [one] = mesh::<1>().await;
    of(&one).send("retained", &1).retain().await.unwrap();
    of(&one).send("stored", &1).keep().await.unwrap();
    of(&one).send("unused", &1).await.unwrap();
    tokio::time::sleep(Duration::from_secs(3_700)).await;
    of(&one).send("new", &1).await.unwrap();
    let open: Vec<_> = of(&one).topics(9).iter().map(|(topic, _)| topic.to_string()).collect();
    assert_eq!(open, ["new", "retained", "stored"]);
    stop([one]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn publisher_that_stops_hands_its_jobs_to_members() {
    let [one, two] = mesh::<2>().await;
    let mut jobs = member(&two).await;
    publish(&one, 0..100).await;
    of(&one).leave().await;
    stop([one]).await;
    for job in 0..100 {
        assert_eq!(next_job(&mut jobs).await, job);
    }
    stop([two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_drains_passes_on_jobs_of_stopped_publisher() {
    let [one, two, three] = mesh::<3>().await;
    let idle = member(&two).await;
    let observer = of(&three).receive("jobs").await.unwrap();
    has_subscribers(&one, &topic("jobs"), 2).await;
    for job in 0..100 {
        of(&one).send("jobs", &job).at_least_once().await.unwrap();
    }
    of(&one).leave().await;
    one.infra.mesh.membership().leave().await;
    stop([one]).await;
    let handled = Handled::default();
    worker(&three, &handled).await;
    two.infra.mesh.drain();
    until("the jobs are passed on", || handled.lock().len() >= 98).await;
    drop(idle);
    until("all jobs are handled", || handled.lock().len() == 100).await;
    assert_eq!(observer.len(), 100, "a job has reached a subscriber outside of its group again");
    stop([two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_counts_when_queued_only_for_subscribe_without_next_message() {
    let [one] = mesh::<1>().await;
    let mut messages = super::subscribe(&one, "jobs", &SubscribeOptions::default());
    publish(&one, 0..1).await;
    assert_all_delivered(&one, 1).await;
    assert_eq!(next_job(&mut messages).await, 0);
    publish(&one, 1..3).await;
    assert_eq!((next_job(&mut messages).await, next_job(&mut messages).await), (1, 2));
    drop(messages);
    all_ended(&one).await;
    assert_eq!(of(&one).delivery_report_of("jobs").unwrap().delivered, 2);
    stop([one]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn options_of_builders_keep_earlier_options_and_take_any_duration() {
    let [one] = mesh::<1>().await;
    let mut short = SubscribeOptions { queue_len: 10, ..SubscribeOptions::default() };
    let join = || of(&one).receive("jobs").group("workers").options(short.clone());
    let members = [join().await.unwrap(), join().await.unwrap()];
    let sending = of(&one).send("jobs", &1).at_least_once().priority(Priority::High);
    let stored = PublishOptions { keep: true, ..PublishOptions::default() };
    sending.expiry(Duration::MAX).retain().options(stored).await.unwrap();
    until("a member has the job", || members.iter().any(|member| !member.is_empty())).await;
    assert_eq!(members.iter().map(Subscription::len).sum::<usize>(), 1);
    short.replay.within = Some(Duration::MAX);
    let mut late = of(&one).receive("jobs").last(1).options(short).await.unwrap();
    let message = tokio::time::timeout(WITHIN, late.next_message()).await.unwrap().unwrap();
    assert_eq!((message.qos, message.priority), (Qos::AtLeastOnce, Priority::High));
    stop([one]).await;
}
