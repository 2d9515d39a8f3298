//! Ends of a node: by its program, by a signal, and with actors that hang.

use std::future::pending;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};

use crate::node::{RunError, StopError};
use crate::prelude::*;
use crate::tests::{in_own_process, node_with};

/// Actor that never stops. The start hangs too if the argument is true.
struct Hanging;

impl Actor for Hanging {
    type Msg = ();
    type State = ();
    type Arguments = bool;

    async fn pre_start(&self, _: ActorRef<()>, hangs: bool) -> Result<(), ActorProcessingErr> {
        if hangs { pending().await } else { Ok(()) }
    }

    async fn post_stop(&self, _: ActorRef<()>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        pending().await
    }
}

fn hanging(at_start: bool) -> Worker<Hanging> {
    Worker::new("hanging", move || (Hanging, at_start)).unwrap().shutdown(Shutdown::Infinity)
}

#[tokio::test(start_paused = true)]
async fn shutdown_kills_the_tree_at_its_time_limit() {
    let node = node_with("node.shutdown = '3s'").await;
    node.spawn(hanging(false)).await.unwrap();
    assert_eq!(node.shutdown().await, Err(StopError::TooSlow { bound: Duration::from_secs(3) }));
    assert_eq!(node.wait().await, ExitReason::Killed);
}

#[tokio::test(start_paused = true)]
async fn shutdown_stops_workers_in_reverse_order_and_in_time() {
    let node = node_with("").await;
    let (sender, ended) = std::sync::mpsc::sync_channel(64);
    for number in 0..20_u32 {
        let sender = sender.clone();
        let worker = Worker::unnamed(|| (Hanging, false));
        node.spawn(worker.on_exit(move |_| sender.send(number).unwrap())).await.unwrap();
    }

    assert_eq!(node.shutdown().await, Ok(ExitReason::Shutdown));
    let ended: Vec<u32> = ended.try_iter().collect();
    assert_eq!(ended[..2], [19, 18]);
    assert_eq!(ended.len(), 20);
}

#[test]
fn run_succeeds_after_a_shutdown_and_fails_after_a_kill() {
    in_own_process(&[], async || {
        let node = Node::start().await.unwrap();
        let (ran, stopped) = tokio::join!(node.run_until_signal(), node.shutdown());
        assert!(ran.is_ok() && stopped.is_ok(), "{ran:?}, {stopped:?}");
        let node = Node::start().await.unwrap();
        let (ran, ()) = tokio::join!(node.run_until_signal(), node.kill());
        assert!(matches!(ran, Err(RunError::Ended(ExitReason::Killed))), "{ran:?}");
    });
}

#[cfg(unix)]
mod signals {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use rustix::process::{Signal, getpid, kill_process};

    use super::*;
    use crate::health::FindingKind;
    use crate::node::signals::UnattendedStop;
    use crate::tests::{assert_contains, config_of, log_line};

    #[test]
    fn signal_interrupts_a_start_that_hangs() {
        in_own_process(&[], async || {
            let builder = Node::builder().config(config_of("node.drain = '1m'"));
            let start = builder.workload(hanging(true)).handle_signals().start();
            // The first poll of the start installs the handlers.
            let (started, ()) = tokio::join!(biased; start, async {
                kill_process(getpid(), Signal::INT).unwrap();
            });
            assert_eq!(started.unwrap_err().to_string(), "stopped by SIGINT during startup");
        });
    }

    #[test]
    fn signal_stops_a_node_with_unfinished_work_at_its_time_limits() {
        in_own_process(&[], async || {
            let node = node_with("node = { drain = '10ms', shutdown = '1s' }").await;
            node.spawn(hanging(false)).await.unwrap();
            let _job = node.drain_signal().hold("invoice");
            let (ran, ()) = tokio::join!(node.run_until_signal(), async {
                log_line("node started").await;
                kill_process(getpid(), Signal::TERM).unwrap();
                assert_contains(log_line("did not finish before the stop").await, "invoice");
            });
            assert!(matches!(ran, Err(RunError::Stop(StopError::TooSlow { .. }))), "{ran:?}");
        });
    }

    #[test]
    fn ignored_signal_stops_the_node_and_logs_a_slow_stop() {
        in_own_process(&[], async || {
            // The process would exit after the last unattended stop, and before the end of the test.
            std::mem::forget(UnattendedStop::new());
            let config = config_of("node = { drain = '10ms', shutdown = '100ms' }");
            let node = Node::builder().config(config).handle_signals().start().await.unwrap();
            node.spawn(hanging(false)).await.unwrap();
            kill_process(getpid(), Signal::TERM).unwrap();
            assert_contains(log_line("has neither ended nor called").await, "SIGTERM");
            assert_contains(log_line("did not stop gracefully").await, "did not stop within 100ms");
        });
    }

    #[test]
    fn hangup_reloads_again_after_a_panic_of_the_reader() {
        static READS: AtomicUsize = AtomicUsize::new(0);
        in_own_process(&[], async || {
            let builder = Node::builder().reload_with(|| {
                assert_ne!(READS.fetch_add(1, Ordering::Relaxed), 0, "the first read panics");
                Ok(config_of(""))
            });
            let node = builder.handle_signals().start().await.unwrap();
            kill_process(getpid(), Signal::HUP).unwrap();
            assert_contains(log_line("failed to reload").await, "the first read panics");
            let is_reported = async || {
                node.health().await.warnings().any(|found| found.kind == FindingKind::ReloadFailed)
            };
            assert!(is_reported().await);
            kill_process(getpid(), Signal::HUP).unwrap();
            log_line("reloaded identity and access rules").await;
            assert!(!is_reported().await);
            node.shutdown().await.unwrap();
        });
    }
}
