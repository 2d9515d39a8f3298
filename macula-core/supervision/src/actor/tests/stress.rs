//! Restarts and stops under load, on several threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::yield_now;

use crate::actor::{ActorHandle, OnDemand, Result};
use crate::random::SeededRng;
use crate::{
    ActorCallError, Mailbox, Overflow, Supervisor, SupervisorHandle, TreeOptions, WhileRestarting,
    actor,
};

const SEED: u64 = 99;
const SENDERS: usize = 3;

/// Number of ends of an incarnation for each kind of mailbox.
const ENDS: u64 = 2_500;

/// Numbers that the handlers have begun, by sender.
type Handled = Arc<[Mutex<Vec<u64>>; SENDERS]>;

struct Sink {
    handled: Handled,
    failures: Arc<AtomicU64>,
}

#[actor(crate = crate)]
impl Sink {
    #[start]
    const fn new(handled: Handled, failures: Arc<AtomicU64>) -> Self {
        Self { handled, failures }
    }

    async fn put(&self, sender: usize, number: u64) {
        self.handled[sender].lock().push(number);
        if number.is_multiple_of(7) {
            yield_now().await;
        }
    }

    async fn fail(&self) -> Result<()> {
        self.failures.fetch_add(1, Ordering::Relaxed);
        // A shutdown is no failure for the log, which would otherwise have thousands of reports.
        Err(crate::ExitReason::Shutdown.into())
    }
}

/// Numbers whose fate a sender knows.
#[derive(Default)]
struct Known {
    handled: Vec<u64>,
    not_handled: Vec<u64>,
}

async fn send(
    sink: ActorHandle<Sink>,
    sender: usize,
    mut rng: SeededRng,
    is_done: Arc<AtomicBool>,
) -> Known {
    let mut known = Known::default();
    for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let request = sink.put(sender, number);
        let outcome = match rng.gen_range(8) {
            0 => request.timeout(Duration::MAX).await.map(|()| known.handled.push(number)),
            1 => request.send().await.map_err(ActorCallError::from),
            _ => request.cast().map_err(ActorCallError::from),
        };
        if outcome.is_err_and(|error| !error.may_have_run()) {
            known.not_handled.push(number);
        }
        if outcome.is_err() || number.is_multiple_of(16) {
            yield_now().await;
        }
    }
    known
}

/// Ends the running incarnation in one of four ways. Returns when the next one runs.
async fn disturb(sink: &ActorHandle<Sink>, supervisor: &SupervisorHandle, rng: &mut SeededRng) {
    let running = async || loop {
        match sink.wait_running().await {
            Some(incarnation) => break incarnation,
            None => yield_now().await,
        }
    };

    let incarnation = running().await;
    match rng.gen_range(4) {
        0 => drop(supervisor.kill_child("sink").await),
        1 => drop(supervisor.restart_running("sink").await),
        2 => drop(sink.fail().cast()),
        _ => {
            // Senders start an actor on demand again, and its supervisor refuses the second request.
            supervisor.terminate_child("sink").await.ok();
            supervisor.restart_child("sink").await.ok();
        }
    }

    // A full mailbox may have refused or dropped the request.
    for _ in 0..100 {
        if running().await > incarnation {
            break;
        }
        yield_now().await;
    }
}

async fn check(mailbox: Mailbox, is_on_demand: bool, rng: &mut SeededRng) {
    let (handled, failures) = (Handled::default(), Arc::<AtomicU64>::default());
    let shared = (Arc::clone(&handled), Arc::clone(&failures));
    let worker = move || {
        let worker = Sink::worker("sink", Arc::clone(&shared.0), Arc::clone(&shared.1)).unwrap();
        worker.mailbox(mailbox).intensity(u32::MAX, Duration::from_millis(1))
    };
    let (spec, supervisor, sink) = if is_on_demand {
        let (spec, sinks) = OnDemand::new("sinks", 1, move |_| worker()).unwrap().split();
        (spec, sinks.supervisor().clone(), sinks.get("sink").unwrap())
    } else {
        let (child, sink) = worker().split();
        let (spec, supervisor) = Supervisor::new("sinks").unwrap().child(child).split();
        (spec, supervisor, sink)
    };
    let tree =
        Supervisor::new("top").unwrap().child(spec).start(TreeOptions::default()).await.unwrap();

    let is_done = Arc::new(AtomicBool::new(false));
    let spawn =
        |sender| tokio::spawn(send(sink.clone(), sender, rng.split(), Arc::clone(&is_done)));
    let senders: Vec<_> = (0..SENDERS).map(spawn).collect();
    while sink.incarnation() <= ENDS {
        disturb(&sink, &supervisor, rng).await;
    }
    tree.stop().await;
    is_done.store(true, Ordering::Relaxed);

    let mut begun = failures.load(Ordering::Relaxed);
    for (sender, handled) in senders.into_iter().zip(handled.iter()) {
        let known = sender.await.unwrap();
        let handled = handled.lock();
        let is_handled = |number| handled.binary_search(number).is_ok();
        assert!(
            handled.is_sorted_by(|earlier, later| earlier < later),
            "{mailbox:?}: a request is doubled or out of order"
        );
        assert!(known.handled.iter().all(is_handled), "{mailbox:?}: a reply has no handler");
        assert!(
            !known.not_handled.iter().any(is_handled),
            "{mailbox:?}: a refused request was handled"
        );
        begun += handled.len() as u64;
    }

    // The last start on demand may still be failing in a task of its own.
    while sink.mailbox_stats().waiting > 0 {
        yield_now().await;
    }
    let stats = sink.mailbox_stats();
    assert!(begun > ENDS, "{mailbox:?}: only {begun} requests were handled");
    assert_eq!(stats.accepted, begun + stats.dead_letters, "{mailbox:?}: {stats:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn each_accepted_request_is_handled_once_and_in_order_or_is_counted() {
    let small = Mailbox::default().capacity(16);
    let waiting = small
        .overflow(Overflow::Wait)
        .while_restarting(WhileRestarting::Wait(Duration::from_secs(1)));
    let stashing = small.overflow(Overflow::DropOldest).while_restarting(WhileRestarting::Stash(8));

    let run = async move {
        let mut rng = SeededRng::from_seed(SEED);
        for (mailbox, is_on_demand) in
            [(small, false), (waiting, false), (stashing, false), (small, true)]
        {
            check(mailbox, is_on_demand, &mut rng).await;
        }
    };
    tokio::spawn(run).await.unwrap();
}
