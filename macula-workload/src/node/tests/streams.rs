//! Sequences of all subsystems as streams.

use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::Node;
use crate::remote::CallError;
use crate::rpc::{StreamReceiver, StreamSender};
use crate::{election, kv, pubsub};

#[tokio::test]
async fn sequences_of_the_store_are_streams() {
    let node = Node::start().await.unwrap();
    let (kv, seats) = (node.kv(), node.kv().map::<u32>("seats/"));
    let watch = kv.watch("seats/", None).await.unwrap().into_stream();
    seats.insert("a", &1).await.unwrap();
    kv.put("seats/b", "no number").await.unwrap();
    seats.insert("c", &3).await.unwrap();

    let keys: Vec<_> = watch.take(3).map_ok(|event| event.key).try_collect().await.unwrap();
    assert_eq!(keys, ["seats/a", "seats/b", "seats/c"]);
    let pages = kv.prefix("seats/").into_stream().map_ok(|page| page.items.len());
    assert_eq!(pages.try_collect::<Vec<_>>().await.unwrap(), [3]);
    let mut entries = seats.entries().into_stream().map_ok(kv::Entry::into_value);
    let read: Vec<_> = entries.by_ref().collect().await;
    assert!(matches!(read[..], [Ok(1), Err(kv::Error::Decode { .. })]), "{read:?}");
    assert!(entries.next().await.is_none());

    let elections = node.elections();
    let mut candidacy =
        elections.campaign("job", election::Options::default()).unwrap().into_stream();
    assert!(matches!(candidacy.next().await, Some(election::Event::Elected(_))));
    let observed = elections.observe("job").unwrap().into_stream().next().await.unwrap().unwrap();
    assert_eq!(observed.leader.unwrap().node, node.id());
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn sequences_of_calls_and_messages_are_streams() {
    let node = Node::start().await.unwrap();
    let rpc = node.rpc();
    let count = |_: StreamReceiver<()>, mut numbers: StreamSender<u32>| async move {
        numbers.send(&1).await?;
        numbers.send(&2).await?;
        Ok::<_, CallError>(())
    };
    rpc.serve_stream("count", count).await.unwrap();
    let (_requests, numbers) = rpc.stream::<(), u32>("count").await.unwrap();
    assert_eq!(numbers.into_stream().try_collect::<Vec<_>>().await, Ok(vec![1, 2]));

    rpc.serve("double", async |number: u32| Ok::<_, String>(2 * number)).await.unwrap();
    let responses = rpc.request::<_, u32>("double", &4).broadcast().await.unwrap();
    assert_eq!(responses.into_stream().collect::<Vec<_>>().await, [(node.id(), Ok(8))]);

    let mut news = node.pubsub().receive("news").await.unwrap().into_stream();
    node.pubsub().send("news", &7).await.unwrap();
    assert!(matches!(news.next().await, Some(pubsub::Event::Message(_))));
    node.shutdown().await.unwrap();
}
