//! Loads of workers, their series, and the message in a crash report.

use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};

use super::{start, yield_until};
use crate::load::LABELS_MAX;
use crate::path::Path;
use crate::test_log::TestLog;
use crate::{
    Backoff, Handle, Mailbox, ObserverInternals as _, Restart, Supervisor, SupervisorHandle,
    TreeEventKind, WhileRestarting, Worker,
};

const SECOND: Duration = Duration::from_secs(1);

struct Clerk;

enum Order {
    Work(Duration),
    Fail(#[expect(dead_code, reason = "content that no report may show")] &'static str),
}

impl Actor for Clerk {
    type Msg = Order;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Order>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Order>,
        order: Order,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        let Order::Work(time) = order else { return Err("asked to".into()) };
        tokio::time::sleep(time).await;
        Ok(())
    }
}

fn clerk(id: &str) -> Worker<Clerk> {
    Worker::new(id, || (Clerk, ())).unwrap()
}

/// Starts a worker with one message in its handler and two in its mailbox.
async fn start_busy(supervisor: &SupervisorHandle, id: &str) -> Handle<Order> {
    let (spec, handle) = clerk(id).restart(Restart::Temporary).split();
    supervisor.start_child(spec).await.unwrap();
    for _ in 0..3 {
        handle.cast(Order::Work(3_600 * SECOND)).unwrap();
    }
    yield_until(|| handle.stats().waiting == 2).await;
    handle
}

#[tokio::test(start_paused = true)]
async fn load_has_mailbox_rate_and_handler_of_own_tree() {
    let (spec, handle) = clerk("clerk").split();
    let tree = start(spec).await;
    let other = start(clerk("clerk")).await;
    for _ in 0..10 {
        handle.cast(Order::Work(3 * SECOND)).unwrap();
    }
    yield_until(|| handle.stats().waiting == 9).await;

    let path = Path::parse("clerk").unwrap();
    let load = tree.actor_loads(8 * SECOND).await[&path];
    assert_eq!((load.mailbox_len, load.messages, load.messages_per_s), (7, 3, 0.25));
    assert!(load.busy_ms.is_some_and(|busy_ms| busy_ms <= 2_000), "{load:?}");
    let idle = other.actor_loads(Duration::ZERO).await[&path];
    assert_eq!((idle.mailbox_len, idle.messages_per_s, idle.busy_ms), (0, 0.0, None));
}

#[tokio::test(start_paused = true)]
async fn load_has_stash_of_restarting_worker() {
    let mailbox = Mailbox { absence: WhileRestarting::Stash(8), ..Mailbox::default() };
    let backoff = Backoff::exponential(60 * SECOND, 60 * SECOND);
    let (spec, handle) = clerk("clerk").mailbox(mailbox).backoff(backoff).split();
    let tree = start(spec).await;
    handle.cast(Order::Fail("")).unwrap();
    handle.wait_exit(1).await;
    handle.cast(Order::Work(SECOND)).unwrap();
    let loads = tree.actor_loads(Duration::ZERO).await;
    assert_eq!(loads[&Path::parse("clerk").unwrap()].mailbox_len, 1);
}

#[tokio::test(start_paused = true)]
async fn series_of_dynamic_supervisor_sums_children_and_its_count_never_falls() {
    let (spec, rooms) = Supervisor::dynamic("rooms", 8).unwrap().split();
    let tree = start(spec).await;
    let sample = async || {
        let all = tree.observer().load_series().await;
        assert!(all.keys().all(|label| label == "rooms"), "{all:?}");
        all.get("rooms").map(|series| (series.mailbox_len, series.messages))
    };
    start_busy(&rooms, "a").await;
    start_busy(&rooms, "b").await;
    assert_eq!(sample().await, Some((4, 2)));
    rooms.terminate_child("a").await.unwrap();
    assert_eq!(sample().await, Some((2, 2)));
    start_busy(&rooms, "a").await;
    assert_eq!(sample().await, Some((4, 3)));
    rooms.terminate_child("a").await.unwrap();
    rooms.terminate_child("b").await.unwrap();
    assert_eq!(sample().await, None);
}

#[tokio::test(start_paused = true)]
async fn series_are_limited_and_end_with_their_workers() {
    let tree = start(Supervisor::new("empty").unwrap()).await;
    for number in 0..LABELS_MAX + 10 {
        start_busy(tree.handle(), &format!("clerk-{number}")).await;
    }
    let all = tree.observer().load_series().await;
    assert_eq!((all.len(), all["other"].mailbox_len), (LABELS_MAX + 1, 20));
    assert_eq!(all["clerk-0"].mailbox_len, 2);
    tree.handle().terminate_child("clerk-0").await.unwrap();
    assert!(!tree.observer().load_series().await.contains_key("clerk-0"));
}

#[cfg(feature = "metrics")]
#[tokio::test(start_paused = true)]
async fn recorder_of_program_gets_loads_and_zeros_after_the_stop() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let tree = start(Supervisor::new("empty").unwrap()).await;
    start_busy(tree.handle(), "clerk").await;
    let recording = tokio::spawn(tree.record_metrics());
    let assert_has = |line: &str| {
        let text = recorder.handle().render();
        assert!(text.contains(line), "no {line} in:\n{text}");
    };

    tokio::time::sleep(25 * SECOND).await;
    assert_has("macula_supervision_mailbox_messages{actor=\"clerk\"} 2\n");
    assert_has("macula_supervision_messages_total{actor=\"clerk\"} 1\n");
    tree.stop().await;
    recording.await.unwrap();
    assert_has("macula_supervision_mailbox_messages{actor=\"clerk\"} 0\n");
    assert_has("macula_supervision_busy_seconds{actor=\"clerk\"} 0\n");
}

#[tokio::test(start_paused = true)]
async fn crash_report_names_variant_of_message_without_content() {
    let log = TestLog::install();

    for restart in [Restart::Permanent, Restart::Temporary] {
        let (spec, handle) = clerk("clerk").restart(restart).split();
        let tree = start(spec).await;
        let mut events = tree.events();
        handle.cast(Order::Fail("password")).unwrap();
        let variant = loop {
            let event = events.recv().await.unwrap();
            let variant = tree.observer().message_variant(&event);
            if matches!(event.what, TreeEventKind::Report(_)) {
                break variant.unwrap();
            }
            assert_eq!(variant, None);
        };
        assert_eq!(variant, "Order (variant 1)");
        let text = log.take();
        assert!(text.contains(&variant) && !text.contains("password"), "{text}");
    }
}
