//! Streams between nodes.

use std::convert::Infallible;
use std::time::Duration;

use macula_infra_calls::remote::{CallError, CallRefusal, Interruption, Unavailability};
use macula_infra_calls::rpc::{CallOptions, Options, StreamReceiver, StreamSender};
use serde_bytes::ByteBuf;
use tokio::sync::mpsc;

use super::discovery::WITHIN;
use super::names::{stop, three};
use super::rpc::{Dropped, announced};
use super::{Node, authority, node};

fn long() -> CallOptions {
    CallOptions { within: WITHIN, ..CallOptions::default() }
}

/// Sends as many numbers as the first item requests.
async fn count(
    mut asked: StreamReceiver<u64>,
    mut numbers: StreamSender<u64>,
) -> Result<(), CallError> {
    let count = asked.next().await?.unwrap_or_default();
    for number in 0..count {
        numbers.send(&number).await?;
    }
    Ok(())
}

/// Answers each number with the sum so far.
async fn sum(mut numbers: StreamReceiver<u64>, mut sums: StreamSender<u64>) -> Result<(), String> {
    let mut sum = 0;
    while let Some(number) = numbers.next().await.map_err(|error| error.to_string())? {
        match number {
            13 => return Err("unlucky".to_owned()),
            99 => panic!("asked to"),
            number => sum += number,
        }
        sums.send(&sum).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

async fn serve(node: &Node) {
    let rpc = node.infra.mesh.rpc();
    rpc.serve_stream("count", count).scoped().unwrap().keep();
    rpc.serve_stream("sum", sum).scoped().unwrap().keep();
    let echo = |text: String| async move { Ok::<_, Infallible>(text) };
    rpc.serve("echo", echo).scoped().unwrap().keep();
    announced(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_stream_reader_does_not_delay_other_calls() {
    let [one, two, three] = three().await;
    serve(&two).await;
    let rpc = one.infra.mesh.rpc();
    let (mut ask, mut numbers) = rpc.stream::<u64, u64>("count").options(long()).await.unwrap();
    ask.send(&10_000).await.unwrap();
    ask.finish();
    for number in 0..10_000_u64 {
        assert_eq!(numbers.next().await, Ok(Some(number)));
        if number % 1_000 == 0 {
            // The stream is not read meanwhile, and calls and another stream still work.
            let echo = rpc.request::<_, String>("echo", &"hello").await;
            assert_eq!(echo.as_deref(), Ok("hello"));
            let (mut ask, mut others) = rpc.stream("count").options(long()).await.unwrap();
            ask.send(&100_u64).await.unwrap();
            ask.finish();
            for other in 0..100_u64 {
                assert_eq!(others.next().await, Ok(Some(other)));
            }
            assert_eq!(others.next().await, Ok(None));
        }
    }
    assert_eq!(numbers.next().await, Ok(None));
    assert_eq!(numbers.next().await, Ok(None), "the end stays");
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_carries_items_both_ways_and_reports_same_end() {
    let [one, two, three] = three().await;
    serve(&two).await;
    // Over a connection, and on the node itself.
    for node in [&one, &two] {
        let rpc = node.infra.mesh.rpc();
        let open = || async { rpc.stream::<u64, u64>("sum").options(long()).await.unwrap() };
        let (mut numbers, mut sums) = open().await;
        let mut expected = 0;
        for number in 1..=10 {
            numbers.send(&number).await.unwrap();
            expected += number;
            assert_eq!(sums.next().await, Ok(Some(expected)));
        }
        numbers.finish();
        assert_eq!(sums.next().await, Ok(None));
        let (mut numbers, mut sums) = open().await;
        numbers.send(&1).await.unwrap();
        numbers.send(&13).await.unwrap();
        assert_eq!(sums.next().await, Ok(Some(1)), "what has come is read first");
        let failed = CallError::Failed("unlucky".to_owned());
        assert_eq!(sums.next().await, Err(failed.clone()));
        assert_eq!(numbers.send(&1).await, Err(failed));
        assert!(numbers.is_over());
        let (mut numbers, mut sums) = open().await;
        numbers.send(&99).await.unwrap();
        assert_eq!(sums.next().await, Err(CallError::RemotePanic));
        drop((numbers, sums));
        let within = Duration::from_secs(1);
        let short = CallOptions { within, ..CallOptions::default() };
        let (_numbers, mut sums) =
            rpc.stream::<u64, u64>("sum").options(short.clone()).await.unwrap();
        assert_eq!(sums.next().await, Err(CallError::TimedOut { within }));
        let none = rpc.stream::<u64, u64>("nothing").options(long()).await.unwrap_err();
        assert_eq!(none, CallError::Unavailable(Unavailability::NoProvider("nothing".to_owned())));
        let question = rpc.request::<_, u64>("sum", &1).await.unwrap_err();
        assert!(matches!(question, CallError::Unsupported(_)), "{question:?}");
        let stream = rpc.stream::<u64, u64>("echo").options(long()).await.unwrap_err();
        assert!(matches!(stream, CallError::Unsupported(_)), "{stream:?}");
    }
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_stream_cancels_handler() {
    let [one, two, three] = three().await;
    let (tell, mut told) = mpsc::channel(8);
    let waits = move |_: StreamReceiver<()>, _: StreamSender<()>| {
        let tell = tell.clone();
        async move {
            tell.try_send(()).unwrap();
            let guard = Dropped(tell);
            std::future::pending::<()>().await;
            drop(guard);
            Ok::<_, Infallible>(())
        }
    };
    let rpc = two.infra.mesh.rpc();
    rpc.serve_stream("waits", waits).scoped().unwrap().keep();
    announced(&two).await;
    // Each handler reports its start and its end.
    let mut tells = async || tokio::time::timeout(WITHIN, told.recv()).await.unwrap().unwrap();
    for node in [&one, &two] {
        let rpc = node.infra.mesh.rpc();
        let open = || async { rpc.stream::<(), ()>("waits").options(long()).await.unwrap() };
        let (_sender, receiver) = open().await;
        tells().await;
        drop(receiver);
        tells().await;
        let (sender, _receiver) = open().await;
        tells().await;
        drop(sender);
        tells().await;
        let (sender, receiver) = open().await;
        tells().await;
        sender.finish();
        drop(receiver);
        tells().await;
    }
    // And so does the end of its node.
    let (_sender, mut receiver) =
        one.infra.mesh.rpc().stream::<(), ()>("waits").options(long()).await.unwrap();
    tells().await;
    one.infra.mesh.links().iter().for_each(|link| link.kill());
    let lost = receiver.next().await.unwrap_err();
    assert!(matches!(lost, CallError::Interrupted(Interruption::ConnectionLost(_))), "{lost:?}");
    tells().await;
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_item_length_and_stream_count_are_limited() {
    let node = node(&authority(), 1).await;
    let (tell, mut told) = mpsc::channel(8);
    let options = Options { concurrency_max: 1, queue_max: 0, ..Options::default() };
    let reads = move |mut items: StreamReceiver<ByteBuf>, _: StreamSender<()>| {
        let tell = tell.clone();
        async move {
            let mut bytes = 0;
            while let Some(item) = items.next().await.map_err(|error| error.to_string())? {
                bytes += item.len();
            }
            tell.try_send(bytes).map_err(|error| error.to_string())
        }
    };
    node.infra
        .mesh
        .rpc()
        .serve_stream("reads", reads)
        .options(options.clone())
        .scoped()
        .unwrap()
        .keep();
    let rpc = node.infra.mesh.rpc();
    let (mut items, mut end) = rpc.stream::<_, ()>("reads").options(long()).await.unwrap();
    for _ in 0..100 {
        items.send(&ByteBuf::from(vec![1; 50_000])).await.unwrap();
    }
    let long_item = items.send(&ByteBuf::from(vec![1; 100_000])).await.unwrap_err();
    assert!(matches!(long_item, CallError::TooLarge { .. }), "{long_item:?}");
    let second = rpc.stream::<ByteBuf, ()>("reads").options(long()).await.unwrap_err();
    assert!(matches!(second, CallError::Refused(CallRefusal::Overloaded(_))), "{second:?}");
    items.finish();
    assert_eq!(end.next().await, Ok(None));
    assert_eq!(told.recv().await, Some(5_000_000));
    node.root.stop().await;
}
