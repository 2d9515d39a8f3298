//! Cron expressions, and input that is refused.

use std::fmt::Debug;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use macula_core::supervision::Backoff;
use macula_platform_entity::Error;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::{sleep, timeout};

use super::cluster::{HOUR, JobCluster, SECOND, fixed, queue, setup, time_ms};
use super::program::{Submission, Task, task};
use crate::client::address;
use crate::limits::JOB_LEN_MAX;
use crate::record::JobClaim;
use crate::rows::{ReportTarget, decode, encode};
use crate::wire::{
    AttemptEnd, DeclaredSchedule, JobPull, NewJob, PullReply, QueueDeclaration, Request, TIMEOUT,
};
use crate::{Cron, JobState, JobsInternals as _, QueueSpec, enqueue_encoded};

#[track_caller]
fn assert_invalid<T: Debug>(result: Result<T, Error>, reason: &str) {
    assert!(
        matches!(&result, Err(Error::Invalid(why)) if why.contains(reason)),
        "{reason}: {result:?}"
    );
}

#[test]
fn cron_follows_the_calendar_and_daylight_saving_time() {
    // Each time is the first tick after the one before.
    for (expression, zone, times) in [
        (
            "30 2 * * *",
            "Europe/Berlin",
            "2027-03-27T02:30+01 2027-03-28T03:00+02 2027-03-29T02:30+02",
        ),
        (
            "30 2 * * *",
            "Europe/Berlin",
            "2027-10-30T02:30+02 2027-10-31T02:30+02 2027-11-01T02:30+01",
        ),
        ("30 2 * * *", "Europe/Berlin", "2027-10-31T02:10+01 2027-11-01T02:30+01"),
        (
            "0,30 2 * * *",
            "Europe/Berlin",
            "2027-10-31T02:00+02 2027-10-31T02:30+02 2027-11-01T02:00+01",
        ),
        (
            "*/30 * * * *",
            "Europe/Berlin",
            "2027-10-31T02:00+02 2027-10-31T02:30+02 2027-10-31T02:00+01 2027-10-31T02:30+01 2027-10-31T03:00+01",
        ),
        ("@hourly", "Europe/Berlin", "2027-03-28T01:00+01 2027-03-28T03:00+02 2027-03-28T04:00+02"),
        (
            "@daily",
            "America/Sao_Paulo",
            "2018-11-03T00:00-03 2018-11-04T01:00-02 2018-11-05T00:00-02",
        ),
        (
            "45 1 * * *",
            "Australia/Lord_Howe",
            "2024-04-06T01:45+11 2024-04-07T01:45+11 2024-04-08T01:45+10:30",
        ),
        ("0 0 29 2 *", "UTC", "2027-01-01T00:00Z 2028-02-29T00:00Z 2032-02-29T00:00Z"),
        (
            " 0  9 * *\tmon-fri\n",
            "UTC",
            "2027-01-01T08:59:59.999Z 2027-01-01T09:00Z 2027-01-04T09:00Z",
        ),
    ] {
        let (cron, times) =
            (Cron::new(expression, zone).unwrap(), Vec::from_iter(times.split(' ')));
        let time = |text| UNIX_EPOCH + Duration::from_millis(time_ms(text));
        for pair in times.windows(2) {
            assert_eq!(cron.next_after(time(pair[0])), Ok(time(pair[1])), "{cron}: {pair:?}");
        }
    }
}

#[test]
fn cron_refuses_bad_expressions_and_zones() {
    for expression in [
        "",
        "* * * *",
        "60 * * * *",
        "*/0 * * * *",
        "*/90 * * * *",
        "0 0 */36 * * *",
        "0 0 30 2 *",
        "0 0 0 * * * 2030",
        "@reboot",
        "ä * * * *",
    ] {
        assert_invalid(Cron::new(expression, "UTC"), "cron expression");
    }
    for zone in ["", "Berlin", "+01:00", "localtime", "Etc/Unknown"] {
        assert_invalid(Cron::new("@daily", zone), "time zone");
    }
}

#[test]
fn queue_refuses_bad_options() {
    let schedules = |names: Vec<usize>, len| {
        let (daily, job) = (
            Cron::new("@daily", "UTC").unwrap(),
            Task { padding: "x".repeat(len), ..Task::default() },
        );
        names
            .into_iter()
            .fold(queue(), |queue, len| queue.schedule(&"a".repeat(len), daily.clone(), &job))
    };
    for (queue, reason) in [
        (queue().concurrency_max(0), "concurrency_max"),
        (queue().concurrency_max(4_097), "concurrency_max"),
        (queue().running_max(0), "running_max"),
        (queue().running_max(4_097), "running_max"),
        (queue().lease(4 * SECOND), "lease"),
        (queue().lease(25 * HOUR), "lease"),
        (queue().attempts_max(0), "attempts_max"),
        (queue().per_key_max(0), "per_key_max"),
        (queue().bytes_max(0), "bytes_max"),
        (queue().rate_max(0, SECOND), "rate_max"),
        (queue().rate_max(1, Duration::ZERO), "rate_max"),
        (queue().backoff(Backoff { jitter: f64::NAN, ..fixed(SECOND) }), "jitter"),
        (queue().tenant("a/b"), "slash"),
        (schedules(vec![0], 0).tenant("a"), "name of a schedule"),
        (schedules(vec![1, 1], 0), "another name"),
        (schedules((1..=65).collect(), 0), "64 schedules"),
        (schedules(vec![1, 2], JOB_LEN_MAX / 2), "together"),
    ] {
        assert_invalid(QueueSpec::new(queue).check(), reason);
    }
}

#[tokio::test(start_paused = true)]
async fn bad_jobs_and_requests_are_refused_and_change_nothing() {
    let (mut cluster, _) = JobCluster::of(queue()).await;
    cluster.host_orders().await;
    for (new, reason) in [
        (
            Submission::of(Task { padding: "x".repeat(JOB_LEN_MAX), ..Task::default() }),
            "at most 102400",
        ),
        (Submission { key: Some("a\tb".to_owned()), ..Submission::default() }, "the key of a job"),
        (Submission { once: Some(String::new()), ..Submission::default() }, "`once`"),
        (Submission { unique: Some("a".repeat(257)), ..Submission::default() }, "`unique`"),
    ] {
        assert_invalid(new.enqueue(&cluster.jobs).await, reason);
        assert_invalid(new.place(&cluster.jobs, "a").await, reason);
    }
    let once = Submission { once: Some("a".to_owned()), ..Submission::default() };
    assert_invalid(once.place(&cluster.jobs, "a").await, "a job with a report");
    for body in [&b""[..], b"\x92\x01", b"\x01\x01"] {
        assert_invalid(
            enqueue_encoded(&cluster.queue, Bytes::from_static(body)).await,
            "the job is refused",
        );
    }
    assert_invalid(cluster.jobs.enqueue(&task(0, &[])).tenant("a/b").await, "slash");
    assert_invalid(cluster.jobs.queue("").status().await, "name of a queue");
    assert_invalid(cluster.jobs.queue("other").pause().await, "no queue");
    assert_invalid(cluster.queue.retry("other-1").await, "no id");
    assert_invalid(cluster.queue.list(JobState::Dead, Some("1.ready/0"), 1).await, "no cursor");
    assert!(cluster.ends_with(0, 0).await.orders.placed.is_empty());
    assert_eq!(cluster.jobs.queues("").await.unwrap().len(), 1);
}

/// Sends a request without the checks of a client.
async fn send<T: DeserializeOwned>(cluster: &JobCluster, request: Request) -> Result<T, Error> {
    request.send(&cluster.nodes.caller, &address(None, "tasks")?, TIMEOUT).await
}

fn pull(serial: u64, lease_s: u64, results: Vec<(JobClaim, AttemptEnd)>) -> Request {
    Request::Pull(JobPull { serial, lease_s, results, slots: 1, ..JobPull::default() })
}

fn declare(names: std::ops::Range<usize>, cron: &Cron, body: &[u8]) -> Request {
    let schedules = names
        .map(|name| DeclaredSchedule {
            name: name.to_string(),
            cron: cron.clone(),
            body: body.to_vec().into(),
        })
        .collect();
    Request::Declare(QueueDeclaration { schedules, ..QueueDeclaration::default() })
}

#[tokio::test(start_paused = true)]
async fn owner_refuses_options_leases_results_and_batches_beyond_their_limits() {
    let (mut cluster, node) = JobCluster::of(queue()).await;
    cluster.stop_worker(node).await;
    cluster.host_orders().await;
    Submission::default().place(&cluster.jobs, "a").await.unwrap();
    cluster.until(|it| it.ready == 1).await;
    let claim = send::<PullReply>(&cluster, pull(1, 60, vec![])).await.unwrap().jobs[0].0;
    let (before, daily) = (cluster.queue.status().await, Cron::new("@daily", "UTC").unwrap());
    let unknown_zone = decode("a cron", &encode(&("@daily", "Berlin"))).unwrap();
    let jitter = queue().backoff(Backoff { jitter: f64::NAN, ..fixed(SECOND) });
    for (request, reason) in [
        (Request::Declare(QueueSpec::new(queue().running_max(0)).declaration), "running_max"),
        (Request::Declare(QueueSpec::new(jitter).declaration), "jitter"),
        (declare(0..65, &daily, b"\x01"), "64 schedules"),
        (declare(0..1, &daily, b"\x92"), "the job is refused"),
        (declare(0..1, &unknown_zone, b"\x01"), "time zone"),
        (pull(2, 0, vec![]), "lease"),
        (pull(2, u64::MAX, vec![]), "lease"),
        (pull(2, 60, vec![(claim, AttemptEnd::Done(Bytes::new()))]), "the output"),
        (Request::Enqueue(vec![NewJob::new(encode(&1)); 3_000]), "too many jobs"),
    ] {
        assert_invalid(send::<IgnoredAny>(&cluster, request).await, reason);
    }
    let mut forged = NewJob::new(encode(&1));
    forged.job.report = Some(Box::new(ReportTarget {
        entity: address(None, "other").unwrap(),
        request: "a".to_owned(),
    }));
    let refused = send::<IgnoredAny>(&cluster, Request::Enqueue(vec![forged])).await;
    assert!(matches!(refused, Err(Error::Forbidden(_))), "{refused:?}");
    assert_eq!(cluster.queue.status().await, before);
    let long = vec![(claim, AttemptEnd::GivenUp("x".repeat(5_000)))];
    send::<PullReply>(&cluster, pull(2, 60, long)).await.unwrap();
    assert_eq!(cluster.ends_with(1, 0).await.orders.reports[0].2, Err("x".repeat(1_024)));
}

#[tokio::test(start_paused = true)]
async fn empty_queues_count_against_the_quota_of_their_tenant() {
    let mut setup = setup();
    setup.config.tenant_quota_kib = 2;
    let (cluster, _) = JobCluster::with(setup, queue()).await;
    let declare = async |number: u8| {
        let to = address(Some("a"), &number.to_string())?;
        let declared = QueueDeclaration { saves_space: true, ..QueueDeclaration::default() };
        Request::Declare(declared).send::<u64>(&cluster.nodes.caller, &to, TIMEOUT).await
    };
    for number in 0..10 {
        drop(declare(number).await);
    }
    assert!(matches!((declare(0).await, declare(10).await), (Ok(_), Err(Error::Full(_)))));
}

#[tokio::test(start_paused = true)]
async fn schedules_of_all_nodes_have_one_limit() {
    let ((cluster, _), daily) =
        (JobCluster::of(queue()).await, Cron::new("@daily", "UTC").unwrap());
    let add = |from| send::<u64>(&cluster, declare(from..from + 64, &daily, b"\x01"));
    for from in [0, 64, 128] {
        add(from).await.unwrap();
    }
    assert!(matches!(add(192).await, Err(Error::Full(_))));
    // No node repeats the earlier schedules.
    let accepted = async {
        while add(192).await.is_err() {
            sleep(5 * SECOND).await;
        }
    };
    timeout(60 * SECOND, accepted).await.unwrap();
}
