//! Watches, maps and backups whose reads fail.

use std::time::Duration;

use macula_platform_raft::harness::until;
use macula_platform_storage::harness::assert_fails;

use super::scripted::{ScriptedReply, declined, denied, single};
use crate::kv::command::KvRejection;
use crate::kv::harness::World;
use crate::kv::state::{Events, KeyPage};
use crate::kv::wire::{KvRequest, KvResponse};
use crate::kv::{Error, Kv, WatchError, WatchInternals as _, encode_value};

const SHORT: Duration = Duration::from_millis(200);

fn is_events(ask: &KvRequest) -> bool {
    matches!(ask, KvRequest::Events { .. })
}

/// Lets reads of `m/` begin before the last write, so that they need events, and replaces the events by `reply`.
async fn fail_catch_up(world: &World, kv: &Kv, reply: ScriptedReply) {
    let map = kv.map::<u8>("m/");
    let revision = map.insert("a", &1).await.unwrap();
    map.insert("b", &2).await.unwrap();
    let items = vec![("m/a".into(), kv.get("m/a").await.unwrap().unwrap())];
    let first = KvResponse::Page(KeyPage { items, has_more: true, revision });
    world.script(1, move |ask| match ask {
        KvRequest::Range { from, max, .. } if *max == 0 || from == "m/" => Some(Ok(first.clone())),
        ask => reply.clone().filter(|_| is_events(ask)),
    });
}

#[tokio::test(start_paused = true)]
async fn backup_fails_and_live_map_waits_while_events_between_pages_are_missing() {
    let (world, kv) = single().await;
    let (kv, behind) = (kv.timeout(SHORT), Events { events: Vec::new(), upto: 0, has_more: false });
    let gap = KvRejection::NoRevision { revision: 1, oldest: 2, newest: 3 };
    for (reply, why) in [
        (Some(Ok(KvResponse::Events(behind))), "have not reached revision"),
        (Some(Ok(KvResponse::Changed)), "unexpected response"),
        (declined(gap), "faster than the backup could follow"),
    ] {
        fail_catch_up(&world, &kv, reply).await;
        assert_fails(kv.backup().await, why);
        let map = kv.map::<u8>("m/");
        let mut live = Box::pin(map.live());
        assert!(tokio::time::timeout(SHORT * 5, &mut live).await.is_err(), "{why}");
        world.script(1, |_| None);
        assert_eq!(live.await.unwrap().len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn backup_and_live_map_end_when_events_are_refused() {
    let (world, kv) = single().await;
    let (map, refused) = (kv.map::<u8>("m/"), Error::Refused(KvRejection::NoKey));
    let mut live = map.live().await.unwrap();
    fail_catch_up(&world, &kv, declined(KvRejection::NoKey)).await;
    assert_eq!(kv.backup().await.unwrap_err(), refused);
    assert_eq!(map.live().await.unwrap_err(), refused);
    assert_eq!(live.wait_for(|_| false).await, Err(refused));
}

#[tokio::test(start_paused = true)]
async fn watch_continues_after_denial_and_lagging_voter_but_not_after_refusal() {
    let (world, kv) = single().await;
    let first = kv.put("a", "1").await.unwrap();
    let second = kv.put("a", "2").await.unwrap();
    let mut watch = kv.watch("a", Some(first)).await.unwrap();
    world.reply_next(|ask| matches!(ask, KvRequest::Range { .. }), vec![denied()]);
    assert_eq!(watch.next().await, Err(WatchError::NoAnswer("denied".to_owned())));
    let lag = KvRejection::NoRevision { revision: first, oldest: 0, newest: 0 };
    world.reply_next(is_events, vec![declined(lag.clone()), None, declined(KvRejection::NoKey)]);
    assert_eq!(watch.next().await, Err(WatchError::NoAnswer(lag.to_string())));
    assert_eq!(watch.next().await.unwrap().revision, second);
    for _ in 0..2 {
        assert_eq!(watch.request(false).await, Err(WatchError::Refused(KvRejection::NoKey)));
    }
}

#[tokio::test(start_paused = true)]
async fn valid_entries_skip_binary_keys_but_not_failed_reads() {
    let (world, kv) = single().await;
    kv.put(&b"m/\xff"[..], encode_value(&1_u8, None).unwrap()).await.unwrap();
    let map = kv.map::<u8>("m/");
    assert_fails(map.entries().all().await, "the key is not valid UTF-8");
    assert!(map.entries().valid().await.unwrap().is_empty());
    world.reply_always(|ask| matches!(ask, KvRequest::Range { .. }), denied());
    assert_fails(map.entries().valid().await, "denied");
    assert_fails(map.for_each_live(|_| true, 1, async |_| Ok(())).await, "denied");
}

#[tokio::test(start_paused = true)]
async fn presence_clone_outlives_original_and_is_outdated_without_voter() {
    let (world, kv) = single().await;
    let original = kv.presence("pool").await.unwrap();
    let presence = original.clone();
    drop(original);
    assert!(presence.is_current());
    world.reply_always(is_events, Some(Ok(KvResponse::Changed)));
    until(|| !presence.is_current()).await;
    world.script(1, |_| None);
    until(|| presence.is_current()).await;
}

#[tokio::test(start_paused = true)]
async fn builders_show_key_and_no_value_in_debug_output() {
    let (_world, kv) = single().await;
    assert_eq!(format!("{:?}", kv.get("a")), r#"GetBuilder { key: b"a", .. }"#);
    assert_eq!(format!("{:?}", kv.put("a", "secret")), r#"PutBuilder { key: b"a", .. }"#);
}

#[tokio::test(start_paused = true)]
async fn map_types_show_prefix_and_entry_in_debug_output() {
    let (_world, kv) = single().await;
    let map = kv.map::<u8>("m/");
    let revision = map.insert("a", &7).await.unwrap();
    let (live, entry) = (map.live().await.unwrap(), map.get("a").await.unwrap().unwrap());
    assert_eq!(map.prefix(), "m/");
    assert_eq!(format!("{map:?}"), r#"Map { prefix: "m/", .. }"#);
    assert_eq!(format!("{live:?}"), r#"LiveMap { prefix: "m/", len: 1, .. }"#);
    assert_eq!(
        format!("{entry:?}"),
        format!(r#"Entry {{ key: "a", revision: {revision}, value: 7 }}"#)
    );
    let entries = format!("{:?}", map.entries());
    assert!(entries.ends_with(r#"next: Some(b"m/"), to: Some(b"m0") }, .. }"#), "{entries}");
    let handling = map.for_each_live(|_| true, 1, async |_| Ok(()));
    assert_eq!(format!("{handling:?}"), "ForEachLive { .. }");
}
