//! The actor and its client.

use std::collections::BTreeMap;

use macula_core::supervision::{
    ActorCallError, Availability, RunningTree, Supervisor, TreeOptions,
};
use serde::{Deserialize, Serialize};

use super::{ChangeOrigin, Error, RegisterChange, Registers, worker};
use crate::limits::UpdateRefused;
use crate::registers::actor::PENDING_MAX;
use crate::tests::{Mesh, Node, settings, until};
use crate::{ConsistencyLevel, Error as Types, ReplicationConfig};

const SECOND: std::time::Duration = std::time::Duration::from_secs(1);

/// A node with registers: its replicator is in one tree, and what is tested in another.
struct Shared {
    node: Node,
    root: RunningTree,
    registers: Registers,
}

impl Shared {
    async fn start(mesh: &mut Mesh, number: u8, settings: ReplicationConfig) -> Self {
        let node = mesh.start(number, settings).await;
        let (spec, registers) = worker(node.crdts.clone()).unwrap();
        let root = Supervisor::new("root").unwrap().child(spec);
        Self { node, root: root.start(TreeOptions::default()).await.unwrap(), registers }
    }

    async fn alone() -> Self {
        Self::start(&mut Mesh::default(), 1, settings()).await
    }

    async fn stop(self) {
        self.root.stop().await;
        self.node.root.stop().await;
    }
}

async fn kill(registers: &Registers) {
    let incarnation = registers.handle().incarnation();
    registers.handle().actor_ref().unwrap().kill();
    until(async || {
        registers.handle().incarnation() != incarnation && registers.stats().await.is_ok()
    })
    .await;
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Profile {
    name: String,
    scores: BTreeMap<String, u32>,
}

#[tokio::test(start_paused = true)]
async fn registers_roundtrip_values_of_any_type_and_report_type_mismatch() {
    let alone = Shared::alone().await;
    let registers = &alone.registers;
    let profile = || Profile { name: "ada".into(), scores: BTreeMap::from([("chess".into(), 3)]) };
    let stamp = registers.insert("profile", &profile()).await.unwrap();
    assert_eq!(registers.get::<Profile>("profile").await.unwrap(), Some(profile()));
    assert_eq!(registers.read("profile").await.unwrap().unwrap().stamp, stamp);
    assert_eq!(registers.get::<Profile>("nobody").await.unwrap(), None);
    let error = registers.get::<u32>("profile").await.unwrap_err();
    assert!(matches!(&error, Error::Decode { key, .. } if &**key == "profile"), "{error}");
    // The register is an ordinary key of the replicated types.
    let same = alone.node.crdts.register::<Profile>("registers/profile");
    assert_eq!(same.get().await.unwrap(), Some(profile()));
    same.set(&Profile { name: "ben".into(), ..profile() }).await.unwrap();
    assert_eq!(registers.get::<Profile>("profile").await.unwrap().unwrap().name, "ben");
    registers.remove("profile").await.unwrap();
    assert_eq!(registers.read("profile").await.unwrap(), None);
    assert_eq!(registers.stats().await.unwrap().keys, 0);
    alone.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rejected_write_changes_no_register() {
    let alone = Shared::alone().await;
    let registers = &alone.registers;
    registers.insert("kept", &1).await.unwrap();
    let refused = registers.insert("", &1).await.unwrap_err();
    assert_eq!(
        (refused.to_string().as_str(), refused),
        ("the key is empty", Error::Refused(UpdateRefused::KeyEmpty))
    );
    // The lengths exclude the name of the bucket, which callers do not pass.
    let refused = registers.insert("k".repeat(600), &1).await.unwrap_err();
    assert_eq!(refused, Error::Refused(UpdateRefused::KeyTooLong { len: 600, len_max: 502 }));
    let refused = registers.write("kept", vec![0; 1 << 20]).await.unwrap_err();
    assert!(matches!(refused, Error::Refused(UpdateRefused::ValueTooLong { .. })), "{refused}");
    // The key is in use for another type.
    alone.node.crdts.counter("registers/sum").increment(1).await.unwrap();
    let refused = registers.insert("sum", &1).await.unwrap_err();
    assert!(matches!(refused, Error::Refused(UpdateRefused::OtherKind { .. })), "{refused}");
    assert_eq!(registers.keys("").await.unwrap().len(), 2);
    assert_eq!(registers.get::<u32>("kept").await.unwrap(), Some(1));
    alone.stop().await;
}

#[tokio::test(start_paused = true)]
async fn registers_list_keys_in_order() {
    let alone = Shared::alone().await;
    for n in (0..10).rev() {
        alone.registers.insert(format!("n/{n}"), &n).await.unwrap();
    }
    alone.registers.insert("other", &0).await.unwrap();
    let keys = alone.registers.keys("n/").await.unwrap();
    let expected: Vec<String> = (0..10).map(|n| format!("n/{n}")).collect();
    assert!(keys.iter().map(|key| &**key).eq(expected.iter().map(String::as_str)), "{keys:?}");
    alone.stop().await;
}

#[tokio::test(start_paused = true)]
async fn slow_subscriber_receives_number_of_lost_changes() {
    let settings = ReplicationConfig { changes_len_max: 4, ..settings() };
    let alone = Shared::start(&mut Mesh::default(), 1, settings).await;
    let mut changes = alone.registers.subscribe("a").await.unwrap();
    for n in 0..10_u8 {
        alone.registers.write("a", [n]).await.unwrap();
        alone.registers.write("b", [n]).await.unwrap();
    }
    // Of 20 changes in the bucket the last 4 are left.
    for (lost, value) in [(16, 8), (0, 9)] {
        let told = changes.next().await.unwrap();
        let register = told.change.register.unwrap();
        assert_eq!((told.lost, &*register.value), (lost, &[value][..]));
    }
    alone.stop().await;
}

#[tokio::test(start_paused = true)]
async fn subscription_survives_actor_restart_and_reports_removals() {
    let alone = Shared::alone().await;
    let mut changes = alone.registers.subscribe("").await.unwrap();
    kill(&alone.registers).await;
    let stamp = alone.registers.write("a", *b"1").await.unwrap();
    let told = changes.next().await.unwrap().change;
    assert_eq!((&*told.key, told.origin), ("a", ChangeOrigin::Local));
    assert_eq!(told.register.unwrap().stamp, stamp);
    alone.registers.remove("a").await.unwrap();
    let told = changes.next().await.unwrap().change;
    assert_eq!((&*told.key, told.register), ("a", None));
    alone.stop().await;
}

#[tokio::test(start_paused = true)]
async fn registers_replicate_between_nodes_that_use_them() {
    let mut mesh = Mesh::default();
    let here = Shared::start(&mut mesh, 1, settings()).await;
    let there = Shared::start(&mut mesh, 2, settings()).await;
    assert!(here.node.crdts.buckets().is_empty());
    let mut heard = there.registers.subscribe("a").await.unwrap();
    let first = here.registers.write("a", *b"1").await.unwrap();
    let told = heard.next().await.unwrap().change;
    assert_eq!((told.origin, told.register.unwrap().stamp), (ChangeOrigin::Remote, first));
    // Both disconnected nodes write. Both read the later value afterwards, and the other one is
    // never reported.
    mesh.cut(2);
    here.registers.write("a", *b"2").await.unwrap();
    let mut last = first;
    for _ in 0..5 {
        last = there.registers.write("a", *b"3").await.unwrap();
        assert_eq!(heard.next().await.unwrap().change.register.unwrap().stamp, last);
    }
    here.registers.write("another", *b"4").await.unwrap();
    mesh.mend();
    until(async || here.registers.read("a").await.unwrap().unwrap().stamp == last).await;
    until(async || there.registers.read("another").await.unwrap().is_some()).await;
    there.registers.write("ab", *b"5").await.unwrap();
    let mut rest = Vec::new();
    while rest.last().is_none_or(|key| key != "ab") {
        let RegisterChange { key, register, .. } = heard.next().await.unwrap().change;
        // A value may be reported again, but never one that has lost.
        assert!(&*key != "a" || register.unwrap().stamp == last);
        rest.push(key.to_string());
    }
    rest.retain(|key| key != "a");
    assert_eq!(rest, ["another", "ab"]);
    for shared in [here, there] {
        shared.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_receives_losing_value_after_winner_is_removed() {
    let mut mesh = Mesh::default();
    let nodes = [
        Shared::start(&mut mesh, 1, settings()).await,
        Shared::start(&mut mesh, 2, settings()).await,
        Shared::start(&mut mesh, 3, settings()).await,
    ];
    let [one, two, three] = &nodes;
    for node in &nodes {
        node.registers.insert("met", &node.registers.keys("").await.unwrap().len()).await.unwrap();
    }
    until(async || {
        let stats = three.registers.stats().await.unwrap();
        stats.in_touch == 2 && one.registers.stats().await.unwrap().in_touch == 2
    })
    .await;
    // A disconnected node writes. The others have a later value, and the third node knows no other.
    mesh.cut(1);
    one.registers.write("a", *b"lost").await.unwrap();
    let mut last = two.registers.write("a", *b"won").await.unwrap();
    for _ in 0..5 {
        last = two.registers.write("a", *b"won").await.unwrap();
    }
    let has_last = async |node: &Shared| {
        let register = node.registers.read("a").await.unwrap();
        register.is_some_and(|register| register.stamp == last)
    };
    let value = async |node: &Shared| {
        node.registers.read("a").await.unwrap().map(|register| register.value.to_vec())
    };
    until(async || has_last(three).await).await;
    mesh.cut(3);
    mesh.join(1);
    until(async || has_last(one).await).await;
    let mut heard = two.registers.subscribe("a").await.unwrap();
    three.registers.remove("a").await.unwrap();
    mesh.mend();
    until(async || value(two).await.as_deref() == Some(b"lost")).await;
    let mut last = None;
    while let Ok(told) = tokio::time::timeout(SECOND, heard.next()).await {
        last = told.unwrap().change.register.map(|register| register.value.to_vec());
    }
    assert_eq!(last.as_deref(), Some(&b"lost"[..]));
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn compaction_of_losing_values_is_not_reported_as_removal() {
    let mut mesh = Mesh::default();
    let often = || {
        let mut often = settings();
        often.bucket.collect_ms = 300;
        often
    };
    let one = Shared::start(&mut mesh, 1, often()).await;
    let two = Shared::start(&mut mesh, 2, often()).await;
    for registers in [&one.registers, &two.registers] {
        registers.keys("").await.unwrap();
    }
    until(async || one.registers.stats().await.unwrap().in_touch == 1).await;
    let mut heard =
        [one.registers.subscribe("").await.unwrap(), two.registers.subscribe("").await.unwrap()];
    mesh.cut(1);
    one.registers.write("a", *b"1").await.unwrap();
    two.registers.write("a", *b"2").await.unwrap();
    mesh.mend();
    let tidied = async |shared: &Shared| shared.registers.stats().await.unwrap().tidied;
    until(async || tidied(&one).await + tidied(&two).await > 0).await;
    for heard in &mut heard {
        while let Ok(told) = tokio::time::timeout(SECOND, heard.next()).await {
            let change = told.unwrap().change;
            assert!(change.register.is_some(), "{change:?}");
        }
    }
    for shared in [one, two] {
        shared.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn subscription_loses_no_change_on_cancel_and_never_reopens_bucket() {
    let mut mesh = Mesh::default();
    let here = Shared::start(&mut mesh, 1, settings()).await;
    let there = Shared::start(&mut mesh, 2, settings()).await;
    let mut heard = here.registers.subscribe("").await.unwrap();
    there.registers.write("a", *b"1").await.unwrap();
    // The caller drops the future repeatedly.
    let (mut tries, mut told) = (0, None);
    until(async || {
        tries += 1;
        told = futures_util::FutureExt::now_or_never(heard.next()).flatten();
        told.is_some()
    })
    .await;
    let told = told.unwrap().change;
    assert_eq!((&*told.key, told.origin, tries > 1), ("a", ChangeOrigin::Remote, true));
    there.registers.write("a", *b"2").await.unwrap();
    until(async || here.registers.read("a").await.unwrap().unwrap().value[..] == *b"2").await;
    here.node.crdts.leave_bucket(super::BUCKET, ConsistencyLevel::Local, SECOND).await.unwrap();
    assert_eq!(heard.next().await.unwrap().change.register.unwrap().value[..], *b"2");
    assert_eq!(heard.next().await, None);
    assert!(here.node.crdts.buckets().is_empty());
    for shared in [here, there] {
        shared.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn durable_registers_survive_restart() {
    let mut mesh = Mesh::default();
    let durable = || ReplicationConfig { durable: vec![super::BUCKET.to_owned()], ..settings() };
    let before = Shared::start(&mut mesh, 1, durable()).await;
    let writes = (0..20_u32).map(|n| {
        let registers = before.registers.clone();
        async move { registers.insert("n", &n).await.unwrap() }
    });
    // Writes are applied in the order of the requests, though each waits for the disk.
    let stamps = futures_util::future::join_all(writes).await;
    assert!(stamps.is_sorted());
    before.stop().await;
    let after = Shared::start(&mut mesh, 1, durable()).await;
    assert_eq!(after.registers.get::<u32>("n").await.unwrap(), Some(19));
    after.stop().await;
}

#[tokio::test(start_paused = true)]
async fn registers_report_unavailable_bucket_without_actor_failure() {
    let settings = ReplicationConfig { buckets_max: 1, ..settings() };
    let alone = Shared::start(&mut Mesh::default(), 1, settings).await;
    alone.node.crdts.open("other").await.unwrap();
    let told = alone.registers.insert("a", &1).await.unwrap_err();
    assert!(matches!(told, Error::Types(Types::BucketsMax { .. })), "{told}");
    alone.node.crdts.leave_bucket("other", ConsistencyLevel::Local, SECOND).await.unwrap();
    alone.registers.insert("a", &1).await.unwrap();
    assert_eq!(alone.registers.handle().incarnation(), 1);
    alone.stop().await;
}

#[tokio::test(start_paused = true)]
async fn register_calls_fail_immediately_after_tree_has_stopped() {
    let Shared { node, root, registers } = Shared::alone().await;
    root.stop().await;
    let error = registers.write("a", *b"1").await.unwrap_err();
    assert_eq!(error, Error::Call(ActorCallError::Unavailable(Availability::Down)));
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn register_update_keeps_fields_that_its_type_does_not_know() {
    #[derive(Serialize, Deserialize)]
    struct Named {
        name: String,
    }
    let alone = Shared::alone().await;
    let profile = |name: &str| Profile { name: name.into(), scores: [("chess".into(), 3)].into() };
    alone.registers.insert("profile", &profile("ada")).await.unwrap();
    alone.registers.update("profile", |old: &mut Named| old.name = "ben".into()).await.unwrap();
    assert_eq!(alone.registers.get("profile").await.unwrap(), Some(profile("ben")));
    alone.stop().await;
}

#[tokio::test(start_paused = true)]
async fn subscription_stream_skips_keys_of_other_types() {
    let alone = Shared::alone().await;
    let changes = alone.registers.subscribe("").await.unwrap().into_stream();
    alone.node.crdts.counter("registers/sum").increment(1).await.unwrap();
    alone.registers.insert("a", &1).await.unwrap();
    alone.node.crdts.leave_bucket(super::BUCKET, ConsistencyLevel::Local, SECOND).await.unwrap();
    let events: Vec<_> = futures_util::StreamExt::collect(changes).await;
    assert_eq!(events.iter().map(|event| &*event.change.key).collect::<Vec<_>>(), ["a"]);
    alone.stop().await;
}

#[tokio::test(start_paused = true)]
async fn register_request_is_refused_when_too_many_wait() {
    let mut mesh = Mesh::default();
    let mut settings = ReplicationConfig { within_ms: 60_000, ..settings() };
    // Reads wait for the bucket until the absent nodes were asked often enough.
    (settings.bucket.greet_ms, settings.bucket.greet_ms_max, settings.bucket.step_ms) =
        (60_000, 60_000, 60_000);
    let alone = Shared::start(&mut mesh, 1, settings).await;
    let reads = (0..=PENDING_MAX).map(|_| Box::pin(alone.registers.read("a")));
    let (first, ..) = futures_util::future::select_all(reads).await;
    let busy = Types::Failed(crate::UpdateFailure::Busy { waits_max: PENDING_MAX });
    assert_eq!(first, Err(busy.into()));
}

#[tokio::test(start_paused = true)]
async fn register_takes_no_value_that_its_type_cannot_read() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Event {
        Paid { cents: u128 },
        Seen { at: std::net::IpAddr },
    }
    let alone = Shared::alone().await;
    let registers = &alone.registers;
    let seen = Event::Seen { at: [192, 0, 2, 1].into() };
    registers.insert("last", &seen).await.unwrap();

    let refused = registers.insert("last", &Event::Paid { cents: 7 }).await;
    assert!(matches!(refused, Err(Error::Encode { .. })), "{refused:?}");
    assert_eq!(registers.get("last").await, Ok(Some(seen)));
}

#[tokio::test(start_paused = true)]
#[expect(deprecated, reason = "the released form takes borrowed values")]
async fn released_put_writes_borrowed_value() {
    let alone = Shared::alone().await;
    alone.registers.put("topic", "weather").await.unwrap();
    assert_eq!(alone.registers.get("topic").await, Ok(Some("weather".to_owned())));
}
