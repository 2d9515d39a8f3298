//! Client that sends single frames.

use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::WebSocketStream;
use tungstenite::Message;
use tungstenite::client::ClientRequestBuilder;
use tungstenite::protocol::WebSocketConfig;

use super::WAIT_MAX;
use super::program::SECRET;
use crate::harness::apply_patch;
use crate::wire::ProtocolRevision;

/// Session of all clients.
pub(super) const SESSION: &str = "0123456789abcdef";

pub(super) trait TestStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> TestStream for T {}

pub(super) struct TestClient {
    pub(super) socket: WebSocketStream<Box<dyn TestStream>>,
    pub(super) last_id: u64,
    /// Parts of the next frame.
    parts: String,
}

impl TestClient {
    pub(super) const fn new(socket: WebSocketStream<Box<dyn TestStream>>) -> Self {
        Self { socket, last_id: 0, parts: String::new() }
    }

    pub(super) async fn upgrade(
        stream: Box<dyn TestStream>,
        path: &str,
        origin: Option<&str>,
    ) -> tungstenite::Result<Self> {
        let request = ClientRequestBuilder::new(format!("ws://localhost{path}").parse().unwrap())
            .with_sub_protocol("macula.v1");
        let request =
            origin.into_iter().fold(request, |it, origin| it.with_header("origin", origin));
        let config = WebSocketConfig::default().read_buffer_size(4 << 10);
        let (socket, _) =
            tokio_tungstenite::client_async_with_config(request, stream, Some(config)).await?;
        Ok(Self::new(socket))
    }

    /// Sends a frame. The next read notices a closed socket.
    pub(super) async fn send(&mut self, frame: Value) {
        drop(self.socket.send(frame.to_string().into()).await);
    }

    /// Returns the next frame but a ping, or `null` at the end.
    pub(super) async fn next(&mut self) -> Value {
        tokio::time::timeout(WAIT_MAX, self.read()).await.expect("no frame has arrived")
    }

    /// As `next`, without a time limit.
    pub(super) async fn read(&mut self) -> Value {
        while let Some(Ok(Message::Text(text))) = self.socket.next().await {
            self.parts.push_str(text.strip_prefix(['+', '=']).unwrap_or(&text));
            if text.starts_with('+') {
                continue;
            }

            let text = std::mem::take(&mut self.parts);
            assert!(!text.contains(SECRET), "{text}");
            let frame: Value = serde_json::from_str(&text).unwrap();
            if frame["type"] != "ping" {
                return frame;
            }
            self.send(json!({"type": "pong"})).await;
        }
        Value::Null
    }

    pub(super) async fn ask(&mut self, frame: Value) -> Value {
        self.send(frame).await;
        self.next().await
    }

    /// Waits until the gateway has read all frames, and asserts that it has sent none.
    pub(super) async fn assert_silent(&mut self) {
        assert_eq!(self.ask(json!({"type": "ping"})).await, json!({"type": "pong"}));
    }

    pub(super) async fn hello(&mut self, token: &str) -> Value {
        self.ask(json!({"type": "hello", "token": token, "session": SESSION, "revision": 2})).await
    }

    /// Sends a frame with the next id.
    pub(super) async fn begin(&mut self, r#type: &str, mut fields: Value) {
        self.last_id += 1;
        (fields["type"], fields["id"]) = (r#type.into(), self.last_id.into());
        self.send(fields).await;
    }

    pub(super) async fn request(&mut self, r#type: &str, fields: Value) -> Value {
        self.begin(r#type, fields).await;
        self.next().await
    }

    pub(super) async fn call(&mut self, route: &str, to: &str, body: impl Into<Value>) -> Value {
        self.request("call", json!({"route": route, "to": to, "body": body.into()})).await
    }

    pub(super) async fn open(&mut self, route: &str, to: &str) -> Value {
        self.request("open", json!({"route": route, "to": to})).await
    }
}

/// Applies a frame to a view.
#[track_caller]
pub(super) fn apply(view: &mut Value, frame: &Value) {
    match frame["type"].as_str() {
        Some("value") => view.clone_from(&frame["value"]),
        Some("patch") => apply_patch(view, &frame["ops"], ProtocolRevision::LATEST),
        _ => panic!("{frame} is no version of a view"),
    }
}
