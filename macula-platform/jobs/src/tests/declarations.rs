//! Options and ticks that change only when someone changes them, and cron expressions of other systems.

use macula_platform_entity::Error;
use tokio::time::sleep;

use super::cluster::{HOUR, JobCluster, SECOND, queue, time_ms};
use super::program::{Task, slow, task, wall_ms};
use crate::client::address;
use crate::wire::{QueueDeclaration, Request, TIMEOUT};
use crate::{Cron, Job as _, JobState, Queue, QueueOptionStatus, QueueSpec, QueueStatus};

fn cron(expression: &str) -> Cron {
    Cron::new(expression, "UTC").unwrap()
}

fn scheduled(expression: &str) -> Queue<Task> {
    queue().schedule("a", cron(expression), &task(0, &[]))
}

fn option<'a>(status: &'a QueueStatus, name: &str) -> &'a QueueOptionStatus {
    status.options.iter().find(|option| option.name == name).unwrap()
}

fn start_of(queue: Queue<Task>) -> QueueDeclaration {
    QueueDeclaration {
        is_start: true,
        node: Some("web".to_owned()),
        ..QueueSpec::new(queue).declaration
    }
}

/// Declares for a node that ends at once.
async fn declare(cluster: &JobCluster, declared: QueueDeclaration) -> QueueStatus {
    let to = address(None, Task::QUEUE).unwrap();
    Request::Declare(declared).send::<u64>(&cluster.nodes.caller, &to, TIMEOUT).await.unwrap();
    cluster.queue.status().await.unwrap()
}

fn today(time: &str) -> u64 {
    time_ms(&format!("2030-06-10T{time}Z"))
}

#[tokio::test(start_paused = true)]
async fn option_outlasts_its_node_and_other_options_until_it_is_unset() {
    let (cluster, _) = JobCluster::of(queue().once_ttl(HOUR)).await;
    declare(&cluster, start_of(queue().rate_max(2, SECOND).running_max(1))).await;
    sleep(80 * SECOND).await;

    let unnamed = QueueDeclaration { node: None, ..start_of(queue().attempts_max(3)) };
    let status = declare(&cluster, unnamed).await;
    let set = status.options.iter().filter(|it| it.is_set);
    assert_eq!(
        Vec::from_iter(set.map(|it| (it.value.as_str(), it.node.as_deref()))),
        [("3", None), ("1", Some("web")), ("2 in 1s", Some("web")), ("1h", None)]
    );

    cluster.queue.unset("running_max").await.unwrap();
    let status = declare(&cluster, start_of(queue().unset("rate_max"))).await;
    assert!(!option(&status, "running_max").is_set);
    assert_eq!(option(&status, "rate_max").value, "no limit");

    cluster.queue.unset("once_ttl").await.unwrap();
    cluster.until(|it| option(it, "once_ttl").value == "1h").await;
    assert!(matches!(cluster.queue.unset("rate").await, Err(Error::Invalid(_))));
    assert!(QueueSpec::new(queue().unset("lease")).check().is_err());
}

#[tokio::test(start_paused = true)]
async fn ticks_merge_behind_a_pause_unless_the_schedule_keeps_each() {
    let both = scheduled("* * * * * *").schedule_each_tick("b", cron("* * * * * *"), &task(1, &[]));
    let (cluster, _) = JobCluster::of(both).await;
    cluster.queue.pause().await.unwrap();

    // The second round shows that the deletion of a waiting tick does not end its schedule.
    for _ in 0..2 {
        cluster.until(|it| it.ready >= 6).await;
        let stored = cluster.snapshot().await;
        let merged =
            stored.jobs(crate::rows::READY).filter(|(_, job)| job.schedule.as_deref() == Some("a"));
        assert_eq!(merged.count(), 1);
        cluster.queue.delete_all(JobState::Ready).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn ticks_merge_behind_a_slow_run() {
    let one_by_one = queue().running_max(1).schedule("a", cron("* * * * * *"), &slow(0, 5_000));
    let (cluster, _) = JobCluster::of(one_by_one).await;
    let status = cluster.until(|it| it.done == 3).await;
    assert!(status.ready <= 1, "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn change_of_times_neither_loses_nor_adds_a_tick() {
    // Each schedule begins at midnight, with a tick at 03:00.
    let cases: [(&[_], &[_]); 5] = [
        (&[("02:30", "0 2 * * *")], &["02:00"]),
        (&[("02:30", "0 4 * * *")], &[]),
        (&[("03:10", "@yearly")], &["03:00"]),
        (&[("02:50", "@yearly"), ("03:10", "0 3 * * *")], &["03:00"]),
        (&[("03:01", "0 3 * * *"), ("12:00", "0 4 * * *"), ("13:00", "0 3 * * *")], &["03:00"]),
    ];
    for (deploys, ticks) in cases {
        let (cluster, _) = JobCluster::of(queue()).await;
        for (time, times) in [("00:00", "0 3 * * *")].iter().chain(deploys) {
            cluster.set_clock(today(time));
            declare(&cluster, start_of(scheduled(times))).await;
        }
        cluster.until(|it| it.bytes == 0).await;
        let expected = Vec::from_iter(ticks.iter().copied().map(today));
        assert_eq!(cluster.runs(|run| run.scheduled_ms), expected, "{deploys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn tick_fires_after_the_times_of_a_stopped_node_have_given_way() {
    let (mut cluster, node) = JobCluster::of(queue()).await;
    cluster.set_clock(today("02:59:40"));
    cluster.work(node, scheduled("0 3 * * *")).await;
    cluster.until(|it| it.schedules.len() == 1).await;

    let canary = || start_of(scheduled("50 59 2 * * *"));
    declare(&cluster, canary()).await;
    cluster.until(|_| wall_ms() > today("02:59:50")).await;
    declare(&cluster, canary()).await;
    cluster.ends_with(2, 0).await;
    assert_eq!(cluster.runs(|run| run.scheduled_ms), ["02:59:50", "03:00"].map(today));
}

#[test]
fn cron_translates_only_forms_that_its_parser_refuses() {
    for (typed, stored) in [
        ("0/5 * * * *", "*/5 * * * *"),
        ("0 5/15 /8 1/1 * ? *", "0 5-59/15 */8 */1 * ?"),
        ("0 0 9 ? * FRI#L *", "0 0 9 ? * FRI#L"),
        ("CRON_TZ=UTC @daily", "@daily"),
        ("0 22-2 * nov-feb FRI-MON", "0 22-23,0-2 * 11-12,1-2 5-6,0-1"),
        ("50-5/20 21-4/2 * * *", "50-59/20 21-23/2,1-4/2 * * *"),
        ("0-30/5 9 L * sat-sun,5-7,THU", "0-30/5 9 L * sat-sun,5-7,THU"),
        ("0 0 * 2 MON#5", "0 0 * 2 MON#5"),
    ] {
        assert_eq!(cron(typed).to_string(), format!("{stored} (UTC)"));
    }
}

#[test]
fn cron_error_says_what_to_write() {
    for (typed, advice) in [
        ("CRON_TZ=Europe/Berlin 0 9 * * *", "as the zone"),
        ("@every 5m", "every 5 minutes"),
        ("cron(0 12 * * ? *)", "first five"),
        ("0 15 10 ? * 6L *", "as names"),
        ("0 0 0 * * ? 2030", "no year"),
        ("H/15 * * * *", "write a number"),
        ("0 0 31 4 *", "write L"),
        ("0 24 * * *", "0-23"),
        ("0 22-2/0 * * *", "zero"),
    ] {
        let error = Cron::new(typed, "UTC").unwrap_err().to_string();
        assert!(error.contains(advice), "{error}");
    }
}
