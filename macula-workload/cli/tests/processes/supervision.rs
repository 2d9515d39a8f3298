//! Supervision as a process shows it: panics, blocked code at a stop, and policies that an operator changes.

use std::process::Stdio;
use std::time::Duration;

use macula_workload::prelude::*;
use macula_workload::{Config, telemetry};

use super::{Folders, Running, run_json, text, this_test, until_done};

/// Variable that makes a test run as the program, with its case.
const CASE: &str = "SUPERVISION_TEST_CASE";

#[tokio::main(worker_threads = 2)]
#[expect(clippy::print_stderr, reason = "the test reads the output of the hook")]
async fn failing_program(case: &str) {
    if case == "hook" {
        std::panic::set_hook(Box::new(|panic| eprintln!("crash reporter: {panic}")));
    }
    let _log = (case != "error").then(|| telemetry::start_log("shop=debug").unwrap());
    let (node, panics) = (Node::start().await.unwrap(), case != "error");
    let fail = move || async move {
        if panics { panic!("out of balance") } else { Err("out of balance") }
    };
    let task = node.spawn(Worker::task("books", fail).unwrap().restart(Restart::Temporary)).await;
    task.unwrap().wait_exit(1).await;
    node.shutdown().await.unwrap();
}

#[test]
fn failure_reaches_hook_and_standard_error_without_log_that_shows_it() {
    if let Ok(case) = std::env::var(CASE) {
        return failing_program(&case);
    }
    for (case, expected) in
        [("hook", "crash reporter"), ("panic", "stack backtrace"), ("error", "workload/books")]
    {
        let mut command = this_test();
        command
            .env(CASE, case)
            .env("RUST_BACKTRACE", "1")
            .env_remove("MACULA_LOG")
            .env_remove("RUST_LOG");
        let errors = text(&command.output().unwrap().stderr);
        assert!(errors.contains(expected) && errors.contains("out of balance"), "{case}: {errors}");
    }
}

fn block((): ()) {
    tracing::info!("blocking from now on");
    loop {
        std::thread::park();
    }
}

#[tokio::main(worker_threads = 2)]
async fn blocked_program(case: &str) {
    let config = Config::parse("test", "[node]\ndrain = \"100ms\"\nshutdown = \"2s\"").unwrap();
    let node = Node::builder().config(config).handle_signals().start().await.unwrap();
    // The harness waits for a line of this form.
    tracing::info!("node started listening=[]");
    if case == "job" {
        let pool = node.spawn_pool(WorkerPool::blocking("reads", 1, block).unwrap()).await.unwrap();
        tokio::spawn(async move { pool.call(()).await });
    } else {
        let task = || async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            block(());
            Ok::<_, String>(())
        };
        node.spawn_task("reads", task).await.unwrap();
    }
    drop(node.run_until_signal().await);
}

#[test]
fn process_with_blocked_code_exits_after_stop_signal_and_names_that_code() {
    if let Ok(case) = std::env::var(CASE) {
        let _log = telemetry::start_log("info").unwrap();
        return blocked_program(&case);
    }
    let programs = ["job", "task"].map(|case| {
        let mut command = this_test();
        command.env(CASE, case).env("MACULA_LOG", "info").stdout(Stdio::null());
        let program = Running::run(command, String::new());
        program.wait_for_log("blocking from now on");
        program.signal("TERM");
        program
    });
    for mut program in programs {
        let line = program.wait_for_log("ending the process with code 1");
        assert!(line.contains("reads"), "{line}");
        assert_eq!(program.process.wait().unwrap().code(), Some(1));
    }
}

#[test]
fn sighup_changes_policy_of_running_actor_and_tree_shows_its_source() {
    let folders = Folders::new("policies");
    let node = Running::start(&folders, "a", folders.init("a", None));
    let (file, tree) = (folders.configuration("a"), ["tree", "workload/ping"]);
    let original = std::fs::read_to_string(&file).unwrap();
    let reload = |policy: &str, outcome: &str| {
        std::fs::write(&file, format!("{original}\n[supervision.\"workload/ping\"]\n{policy}\n"))
            .unwrap();
        node.signal("HUP");
        node.wait_for_log(outcome)
    };
    let shutdown = || {
        let shown = until_done(&folders, "a", &tree);
        shown.lines().find(|line| line.starts_with("shutdown")).unwrap().to_owned()
    };
    assert!(shutdown().ends_with("default"), "{}", shutdown());
    reload("shutdown = \"7s\"", "reloaded identity and access rules, and restart policies");
    let changed = shutdown();
    assert!(
        changed.contains("7s") && changed.contains("[supervision.\"workload/ping\"] in "),
        "{changed}"
    );

    let refusal =
        reload("shutdown = \"9s\"\nrestart = \"temporary\"", "failed to reload restart policies");
    assert!(refusal.contains("the policy of workload/ping cannot change"), "{refusal}");
    assert_eq!(shutdown(), changed);
    let warning = reload("shutdown = \"7s\"\n[supervision.\"workload/pong\"]", "has no effect yet");
    assert!(warning.contains("workload/pong"), "{warning}");
    let json = run_json(&["tree", "workload/ping", "--json", "--config", &file]);
    assert_eq!((&json["incarnation"], &json["policy"][1]["value"]), (&1.into(), &"7s".into()));
    node.stop();
}
