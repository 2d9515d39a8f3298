//! Limits by connection, user and node.

use futures_util::{SinkExt as _, StreamExt as _};
use macula_core::clock::{Clock as _, TokioClock};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tungstenite::Message;

use super::client::TestClient;
use super::program::{ADD, ITEMS, NEWS, TestSite, WAIT, WORK, simulate};
use super::{SECOND, assert_error, assert_has, until};

#[tokio::test]
async fn calls_and_streams_are_limited_by_connection_user_and_node() {
    let site = TestSite::with_limits(|it| {
        (it.connection_calls_max, it.user_calls_max, it.node_calls_max) = (2, 3, 4);
        (it.connection_streams_max, it.user_streams_max, it.node_streams_max) = (2, 3, 4);
    })
    .await;
    let mut clients = Vec::new();
    for (user, free, scope) in [("ada", 2, "connection"), ("ada", 1, "user"), ("bob", 1, "node")] {
        let client = clients.push_mut(site.client(user).await);
        for _ in 0..free {
            client.begin("call", json!({"route": WAIT, "timeout_ms": 60_000})).await;
            assert_has!(client.open(NEWS, "news.a").await, {"type": "opened"});
        }
        assert_error(&client.call(WAIT, "", ()).await, "overloaded", &format!("{scope}_calls_max"));
        assert_error(&client.open(ITEMS, "a").await, "overloaded", &format!("{scope}_streams_max"));
        assert_has!(client.request("call", json!({"route": ADD, "to": "a", "resend": true})).await, {"code": "unknown"});
    }
    clients[0].send(json!({"type": "end", "id": 2})).await;
    assert_has!(clients[0].open(ITEMS, "a").await, {"type": "value"});
    drop(clients);
    site.gate.add_permits(4);
    site.until_unused().await;

    let mut client = site.client("ada").await;
    client.begin("call", json!({"route": WAIT, "body": "x".repeat(32 << 10)})).await;
    assert_error(&client.call(WAIT, "", ()).await, "overloaded", "user_calls_max");
    drop(client);
    site.gate.add_permits(1);
    site.until_unused().await;
}

#[tokio::test]
async fn connections_are_limited_by_user_and_node() {
    let site =
        TestSite::with_limits(|it| (it.user_connections_max, it.node_connections_max) = (1, 2))
            .await;
    let first = site.client("ada").await;
    assert_error(
        &site.socket().await.unwrap().hello("ada").await,
        "overloaded",
        "user_connections_max",
    );
    until("the refused socket ends", async || site.shared.usage.connections.total() == 1).await;
    let second = site.socket().await.unwrap();
    assert!(matches!(site.socket().await, Err(tungstenite::Error::Http(it)) if it.status() == 429));
    drop((first, second));
    site.until_unused().await;
    site.client("ada").await;
}

#[tokio::test]
async fn frames_values_keys_and_slots_beyond_their_limits_are_refused() {
    let site =
        TestSite::with_limits(|it| (it.frame_len_max, it.value_len_max) = (1_024, 100)).await;
    let (mut client, long) = (site.client("ada").await, "x".repeat(257));
    client.call(ADD, "a", &*long).await;
    assert_error(&client.open(ITEMS, "a").await, "failed", "value_len_max");
    site.gate.add_permits(1);
    assert_error(&client.call(WAIT, "", &*long).await, "failed", "value_len_max");
    for (kind, fields) in [
        ("call", json!({"route": ADD, "to": "a", "body": "x", "once": long})),
        ("call", json!({"route": ADD, "body": "x"})),
        ("call", json!({"route": WAIT, "to": "a"})),
        ("call", json!({"route": WAIT, "once": "k"})),
        ("open", json!({"route": WORK, "slots": 0})),
        ("open", json!({"route": WORK, "slots": 4_097})),
        ("open", json!({"route": WORK, "to": "closed/a"})),
    ] {
        assert_has!(client.request(kind, fields).await, {"code": "invalid", "id": client.last_id});
    }
    for (frame, reason) in
        [(Message::text(long.repeat(4)), "frame_len_max"), (Message::binary("{}"), "binary")]
    {
        let mut client = site.client("ada").await;
        client.socket.send(frame).await.unwrap();
        assert_error(&client.next().await, "invalid", reason);
        assert_eq!(client.next().await, Value::Null);
    }
}

#[test]
fn frames_beyond_the_rate_wait() {
    simulate(async |site| {
        let (mut client, began) = (site.client("ada").await, TokioClock.now());
        for _ in 0..600 {
            client.send(json!({"type": "pong"})).await;
        }
        client.assert_silent().await;
        let took = TokioClock.now() - began;
        assert!(took.abs_diff(2 * SECOND) < SECOND / 5, "{took:?}");
    });
}

#[test]
fn client_that_reads_nothing_is_not_read_and_is_closed() {
    simulate(async |site| {
        let (mut client, mut sent) = (site.client("ada").await, 0);
        let frame = json!({"type": "call", "id": 1}).to_string();
        while client.socket.send(frame.as_str().into()).await.is_ok() {
            sent += 1;
            assert!(sent < 1_000, "the errors queue without a limit");
        }
        site.until_unused().await;
    });
}

#[test]
fn unread_replies_count_as_calls_of_their_user() {
    simulate(async |site| {
        let mut client = site.client("ada").await;
        for _ in 0..5 {
            client.begin("call", json!({"route": WAIT, "body": "x".repeat(15_000)})).await;
        }
        client.assert_silent().await;
        site.gate.add_permits(5);
        tokio::time::sleep(SECOND).await;
        assert_eq!((site.gate.available_permits(), site.shared.usage.calls.total()), (0, 5));
        for _ in 0..5 {
            assert_has!(client.next().await, {"type": "reply"});
        }
        until("no call counts", async || site.shared.usage.calls.total() == 0).await;
    });
}

#[tokio::test]
async fn body_counts_by_its_decoded_size() {
    let site = TestSite::with_limits(|limits| limits.user_calls_max = 8).await;
    let mut client = site.client("ada").await;
    client.begin("call", json!({"route": WAIT, "body": vec![json!({"": 0}); 1_000]})).await;
    assert_error(&client.call("procedures/whoami", "", ()).await, "overloaded", "user_calls_max");
    assert_eq!(site.shared.usage.calls.total(), 8, "the body takes the places of other users");
}

/// Returns the status of the close frame that follows an error.
async fn close_status(mut client: TestClient, error: Value) -> u16 {
    let Some(Ok(Message::Close(Some(frame)))) = client.socket.next().await else {
        panic!("no status follows {error}");
    };
    assert!(error["error"].as_str().unwrap().starts_with(frame.reason.as_str()));
    frame.code.into()
}

#[tokio::test]
async fn close_frame_has_a_status_and_the_reason() {
    let site = TestSite::with_limits(|limits| limits.user_connections_max = 1).await;
    let frames: [(&[u8], u16); 5] = [
        (b"\x81\x01a", 1002),
        (b"\x82\x80\0\0\0\0", 1003),
        (b"\x81\x81\0\0\0\0\xff", 1007),
        (b"\x81\x81\0\0\0\0{", 1008),
        (b"\x81\xff\0\0\0\0\x01\0\0\0\0\0\0\0", 1009),
    ];
    for (frame, status) in frames {
        let mut client = site.socket().await.unwrap();
        client.socket.get_mut().write_all(frame).await.unwrap();
        let error = client.next().await;
        assert_eq!(close_status(client, error).await, status);
    }

    let _first = site.client("ada").await;
    for (token, status) in [("outage", 1001), ("refused", 1008), ("ada", 1013)] {
        let mut client = site.socket().await.unwrap();
        let error = client.hello(token).await;
        assert_eq!(close_status(client, error).await, status);
    }
}
