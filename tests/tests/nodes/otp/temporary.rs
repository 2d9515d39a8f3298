//! Temporary children: their end, and the release of their data.

use std::sync::Arc;
use std::time::Duration;

use macula_core::supervision::{
    AdminError, Availability, ChildState, ExitReason, Restart, Start, Strategy, Supervisor, Worker,
};
use macula_tests::nodes::trees::{id, start};
use test_needs::needs;

use crate::otp::cpu_time::cpu_time;
use crate::otp::puppet::{
    Command, Log, Puppet, STRATEGIES, all, boom, counts, incarnations, permanent, settle, states,
    stop, top, with_restart,
};

#[tokio::test(start_paused = true)]
async fn do_not_save_start_parameters_for_temporary_children() {
    for restart in [Restart::Temporary, Restart::Transient] {
        for strategy in STRATEGIES {
            let root = start(top().strategy(strategy)).await;
            let (log, token) = (Log::default(), Arc::new(()));
            let (kept, lines) = (Arc::clone(&token), log.clone());
            let worker = Worker::with("a", move |_| {
                let _parameter = &kept;
                Ok(Start::Run(Puppet, Puppet::state("a", &lines)))
            });
            root.handle().start_child(worker.unwrap().restart(restart)).await.unwrap();
            settle().await;
            assert_eq!(log.started(), ["a"]);
            let owners = if restart == Restart::Temporary { 1 } else { 2 };
            assert_eq!(Arc::strong_count(&token), owners, "{restart:?} {strategy:?}");
            stop(&root).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn do_not_save_child_specs_for_temporary_children() {
    for strategy in STRATEGIES {
        for how in [
            Command::fail as fn() -> Command,
            || Command::Kill,
            || Command::End(ExitReason::Normal),
        ] {
            let log = Log::default();
            let root = start(top().strategy(strategy)).await;
            for _ in 0..3 {
                let (spec, a) = with_restart(Restart::Temporary, "a", &log);
                root.handle().start_child(spec).await.unwrap();
                a.execute(how()).await;
                assert_eq!(counts(root.handle()).await, [0, 0, 0, 0]);
                let gone = root.handle().restart_child(id("a")).await;
                assert_eq!(gone, Err(AdminError::NotFound("a".to_owned())));
                assert_eq!(a.handle.presence(), Availability::Gone);
            }
            let inner = Supervisor::new("inner").unwrap().restart(Restart::Temporary);
            let (spec, handle) = inner.split();
            root.handle().start_child(spec.clone()).await.unwrap();
            handle.cell().unwrap().kill();
            settle().await;
            assert_eq!(counts(root.handle()).await, [0, 0, 0, 0]);
            root.handle().start_child(spec).await.unwrap();
            root.handle().terminate_child(id("inner")).await.unwrap();
            assert_eq!(counts(root.handle()).await, [0, 0, 0, 0]);
            stop(&root).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn temporary_bystander() {
    for (strategy, c_ends) in [(Strategy::OneForAll, true), (Strategy::RestForOne, false)] {
        let log = Log::default();
        let (a_spec, a) = with_restart(Restart::Temporary, "a", &log);
        let (b_spec, b) = permanent("b", &log);
        let (c_spec, c) = with_restart(Restart::Temporary, "c", &log);
        let (d_spec, d) = permanent("d", &log);
        let supervisor = top().strategy(strategy);
        let root = start(supervisor.child(a_spec).child(b_spec).child(c_spec).child(d_spec)).await;
        b.execute(Command::fail()).await;
        let runs = ChildState::Running;
        let expected = if c_ends {
            all([("b", runs), ("d", runs)])
        } else {
            all([("a", runs), ("b", runs), ("d", runs)])
        };
        assert_eq!(states(root.handle()).await, expected, "{strategy:?}");
        assert_eq!(incarnations([&b, &d]), [2, 2]);
        assert_eq!((a.attempts(), c.attempts()), (1, 1));
        assert_eq!(c.handle.presence(), Availability::Gone);
        stop(&root).await;
    }
}

/// Returns the CPU time that `count` temporary children take to start and end.
async fn churn(count: u64) -> Duration {
    let log = Log::default();
    let root = start(crate::otp::puppet::pool()).await;
    let before = cpu_time();
    let mut handles = Vec::new();
    for _ in 0..count {
        let (spec, handle) = Worker::temporary(Puppet, Puppet::state("once", &log)).split();
        root.handle().start_child(spec).await.unwrap();
        handles.push(handle);
    }
    assert_eq!(counts(root.handle()).await[1], handles.len());
    for handle in &handles {
        handle.cast(Command::End(boom())).unwrap();
    }
    settle().await;
    assert_eq!(counts(root.handle()).await, [0, 0, 0, 0]);
    let took = cpu_time().saturating_sub(before);
    stop(&root).await;
    took
}

#[needs(procfs)]
#[tokio::test(start_paused = true)]
async fn simple_one_for_one_scale_many_temporary_children() {
    let few = churn(200).await.max(Duration::from_millis(5));
    let many = churn(2000).await;
    assert!(many < few * 50, "200 took {few:?}, 2,000 took {many:?}");
}
