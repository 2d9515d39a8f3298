//! Shards of a host: epochs, closing, scans, sweeps and reports.

use macula_core::settings::ms;

use super::driver::{
    HostDriver, KIND, START_MS, address, outage, read, record, reminder, shard, write,
};
use crate::StoreServerId;
use crate::address::ShardId;
use crate::limits::millis;
use crate::proto::host::clock::CLOCK_STEP_MS;
use crate::proto::host::problems::PROBLEM_TTL;
use crate::proto::host::scans::SWEEP_INTERVAL;
use crate::proto::host::{ActorEvent, Input, RangePurpose};
use crate::proto::placement::ShardOrder;
use crate::{EntityStoreError, RowPage, rows};

#[test]
fn closing_shard_commits_running_call_and_redirects_others() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    host.running("c", &record(1));
    host.call("a");
    assert_eq!(host.handle(Input::Shard(ShardOrder::Close(shard("a")))), "NotOwner");
    assert_eq!(host.call("a"), "NotOwner");
    assert_eq!(host.finish("a", write(1)), "commit");
    assert_eq!(host.committed(Ok(())), "done, stop a, closed a");
    assert_eq!(host.finish("c", read()), "done");
}

#[test]
fn closing_shard_cancels_handler_after_two_seconds() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    host.handle(Input::Shard(ShardOrder::Close(shard("a"))));
    assert_eq!(host.after(2_000), "retry, stop a, closed a");
}

#[test]
fn lost_shard_is_reported_as_closed_at_once() {
    let mut host = HostDriver::new();
    host.handle(Input::Shard(ShardOrder::Abort(shard("a"), "lost")));
    assert_eq!(host.handle(Input::Shard(ShardOrder::Close(shard("a")))), "closed a");
}

#[test]
fn shard_reads_nothing_after_failed_commit_until_it_has_new_epoch() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    host.finish("a", write(1));
    assert_eq!(host.committed(Err(outage())), "retry (may have run), stop a, acquire 1");
    assert_eq!(host.call("a"), "");
    assert_eq!(host.handle(Input::Acquired(StoreServerId(0), Ok(2))), "load a, start a");
    host.loaded("a", Ok(None));
    host.actor("a", ActorEvent::Started);
    host.finish("a", write(1));
    assert_eq!(host.last_commit().fences, [(rows::fence(&shard("a")), 2)]);
}

#[test]
fn epochs_are_requested_in_one_batch_at_a_time_and_again_after_failure() {
    let mut host = HostDriver::new();
    assert_eq!(host.handle(Input::Shard(ShardOrder::Open(shard("b")))), "acquire 1");
    for number in 0..128 {
        let shard = ShardId { number, kind: "other".into() };
        assert_eq!(host.handle(Input::Shard(ShardOrder::Open(shard))), "");
    }
    assert_eq!(host.handle(Input::Acquired(StoreServerId(0), Err(outage()))), "");
    assert_eq!(host.after(200), "acquire 128");
    assert_eq!(host.handle(Input::Acquired(StoreServerId(0), Ok(2))), "acquire 1");
    assert_eq!(host.handle(Input::Acquired(StoreServerId(0), Ok(3))), "");
}

#[test]
fn scan_of_earlier_epoch_wakes_no_entity() {
    let mut host = HostDriver::new();
    assert_eq!(host.handle(Input::Shard(ShardOrder::Abort(shard("a"), "lost"))), "closed a");
    host.handle(Input::Shard(ShardOrder::Open(shard("a"))));
    host.handle(Input::Acquired(StoreServerId(0), Ok(2)));
    assert_eq!(host.scanned("a", Some(START_MS)), "");
}

#[test]
fn scan_is_repeated_a_second_after_failure() {
    let mut host = HostDriver::new();
    host.handle(Input::Range(RangePurpose::Dues { shard: shard("a"), epoch: 1 }, Err(outage())));
    assert_eq!(host.after(1_000), "scan a");
}

#[test]
fn scan_is_postponed_while_another_one_runs() {
    let mut host = HostDriver::new();
    host.scanned("a", Some(START_MS + 100));
    assert_eq!(host.after(100), "scan a");
    host.handle(Input::Clock(host.now, ms(START_MS + 9_000)));
    assert_eq!(host.pass(0), "");
    host.scanned("a", None);
    assert_eq!(host.after(50), "scan a");
}

#[test]
fn scan_follows_a_second_after_failed_load_unless_it_is_due_earlier() {
    for (due_ms, scan_ms) in [(100, 100), (5_000, 1_000)] {
        let mut host = HostDriver::new();
        host.scanned("a", Some(START_MS + due_ms));
        host.call("a");
        assert_eq!(host.loaded("a", Err(outage())), "retry, stop a");
        assert_eq!(host.after(scan_ms), "scan a");
    }
}

#[test]
fn clock_step_beyond_250_ms_starts_due_work_at_once() {
    for (step_ms, turn, scan) in [(CLOCK_STEP_MS, "", ""), (CLOCK_STEP_MS + 1, "inbox a", "scan a")]
    {
        let mut host = HostDriver::new();
        host.idle("a", &reminder(START_MS + 200));
        assert_eq!(host.handle(Input::Clock(host.now, ms(START_MS + step_ms))), turn);
        assert_eq!(host.pass(0), scan);
    }
}

#[test]
fn sweep_starts_every_two_seconds_unless_one_runs_or_kind_has_no_shard() {
    let swept = || Input::Range(RangePurpose::Inboxes(KIND.into()), Ok(RowPage::default()));
    let mut host = HostDriver::new();
    let interval_ms = millis(SWEEP_INTERVAL);
    host.pass(interval_ms);
    host.handle(swept());
    host.pass(interval_ms - 1);
    assert_eq!(host.sweeps, 1);
    host.pass(1);
    assert_eq!(host.sweeps, 2);
    host.handle(swept());
    host.handle(Input::Shard(ShardOrder::Abort(shard("a"), "lost")));
    host.pass(interval_ms);
    assert_eq!(host.sweeps, 2);
}

#[test]
fn report_names_failed_entities_of_own_shards_for_two_minutes() {
    let mut host = HostDriver::with_idle_timeout(600_000);
    for id in ["a", "b"] {
        host.running(id, &record(1));
        assert_eq!(
            host.actor(id, ActorEvent::Exited("panic".to_owned())),
            format!("problem {id}, Failed")
        );
    }
    host.handle(Input::Shard(ShardOrder::Abort(shard("b"), "lost")));
    host.pass(millis(PROBLEM_TTL) - 1);
    let report = host.last_report.take().unwrap();
    assert_eq!((report.active, report.shards), (1, 1));
    let why = "the actor of account/a has ended: panic".to_owned();
    assert_eq!(report.problems, [(address("a"), why)]);
    host.pass(1);
    assert_eq!(host.last_report.unwrap().problems, []);
}

#[test]
fn host_names_at_most_1000_failing_entities() {
    let mut host = HostDriver::new();
    for number in 0..=1_000 {
        let id = format!("e{number}");
        host.open(&id);
        host.call(&id);
        let problem = if number < 1_000 { format!("problem {id}, ") } else { String::new() };
        let outputs = host.loaded(&id, Ok(Some("junk".into())));
        assert_eq!(outputs, format!("{problem}Undecodable, stop {id}"));
    }
}

#[test]
fn second_abort_of_a_shard_is_ignored() {
    let abort = || Input::Shard(ShardOrder::Abort(shard("a"), "lost"));
    let mut host = HostDriver::new();
    assert_eq!(host.handle(abort()), "closed a");
    assert_eq!(host.handle(abort()), "");
}

#[test]
fn refused_commit_of_a_lost_shard_gives_no_second_response() {
    let mut host = HostDriver::new();
    host.running("a", &record(1));
    assert_eq!(host.finish("a", write(1)), "commit");
    let outputs = host.handle(Input::Shard(ShardOrder::Abort(shard("a"), "lost")));
    assert_eq!(outputs, "retry (may have run), stop a, closed a");

    assert_eq!(host.committed(Err(EntityStoreError::Full("no space".to_owned()))), "");
}
