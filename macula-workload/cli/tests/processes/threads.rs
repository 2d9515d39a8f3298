//! A limit on threads that a process reaches after its start.

use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use macula_core::supervision::{Supervisor, TreeOptions, WorkerPool};
use rustix::process::{Resource, Rlimit, getrlimit, getuid, setrlimit};
use test_needs::needs;

use super::this_test;

/// User without other processes.
const IDLE_USER: u32 = 65_530;

/// Runs the current test again as another user, since the limit does not apply to root.
fn unprivileged(test: impl FnOnce()) {
    if getuid().as_raw() == IDLE_USER {
        return test();
    }
    let mut command = Command::new("/proc/self/exe");
    let output = command.args(this_test().get_args()).uid(IDLE_USER).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn at_limit<T>(run: impl FnOnce() -> T) -> T {
    let before = getrlimit(Resource::Nproc);
    setrlimit(Resource::Nproc, Rlimit { current: Some(1), ..before }).unwrap();
    let result = run();
    setrlimit(Resource::Nproc, before).unwrap();
    result
}

#[needs(root)]
#[test]
fn runtime_of_command_does_blocking_work_at_limit() {
    unprivileged(|| {
        let runtime = macula_terminal::process::runtime().unwrap();
        at_limit(|| runtime.block_on(runtime.spawn_blocking(|| {}))).unwrap();
    });
}

#[needs(root)]
#[test]
fn blocking_job_without_thread_fails_and_never_runs() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    unprivileged(|| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let count = |()| RUNS.fetch_add(1, Ordering::Relaxed);
        let (spec, pool) = WorkerPool::blocking("pool", 1, count).unwrap().split();
        let root = Supervisor::new("top").unwrap().child(spec);
        let _tree = runtime.block_on(root.start(TreeOptions::default())).unwrap();
        let error = at_limit(|| runtime.block_on(pool.call(()))).unwrap_err();
        assert_eq!(runtime.block_on(pool.call(())), Ok(0), "the failed job has run");
        assert!(error.to_string().contains("raise the limit on threads"), "{error}");
    });
}
