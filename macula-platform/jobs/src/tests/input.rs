//! Cron expressions, and input that is refused.

use std::fmt::Debug;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use macula_core::supervision::Backoff;
use macula_platform_entity::Error;

use super::cluster::{HOUR, JobCluster, SECOND, fixed, queue, time_ms};
use super::program::{Submission, Task, task};
use crate::limits::JOB_LEN_MAX;
use crate::{Cron, JobState};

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
        assert_invalid(queue.into_spec().check(), reason);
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
        assert_invalid(cluster.queue.add(Bytes::from_static(body)).await, "the job is refused");
    }
    assert_invalid(cluster.jobs.enqueue(&task(0, &[])).tenant("a/b").await, "slash");
    assert_invalid(cluster.jobs.queue("").status().await, "name of a queue");
    assert_invalid(cluster.jobs.queue("other").pause().await, "no queue");
    assert_invalid(cluster.queue.retry("other-1").await, "no id");
    assert_invalid(cluster.queue.list(JobState::Dead, Some("1.ready/0"), 1).await, "no cursor");
    assert!(cluster.ends_with(0, 0).await.orders.placed.is_empty());
    assert_eq!(cluster.jobs.queues("").await.unwrap().len(), 1);
}
