//! Socket that leaves the CPU to the gateway. Unlike a real client, it relies on the order of the fields in a frame.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::task::Poll;

use anyhow::{Context as _, Result, ensure};
use futures_util::{SinkExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{ClientRequestBuilder, Utf8Bytes};
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

pub(crate) const SHARED: &str = "views/table/Shared";
pub(crate) const OWN: &str = "views/table/Own";
pub(crate) const PRESENCE: &str = "presence/table";

pub(crate) struct LoadSocket(WebSocketStream<TcpStream>);

pub(crate) struct RawFrame(pub(crate) Utf8Bytes);

impl LoadSocket {
    /// Connects to the gateway below a path prefix. Each user has one session.
    pub(crate) async fn connect(gateway: SocketAddr, prefix: &str, user: u32) -> Result<Self> {
        let stream = TcpStream::connect(gateway).await?;
        stream.set_nodelay(true)?;
        let request = ClientRequestBuilder::new(format!("ws://{gateway}{prefix}/socket").parse()?);
        let request = request.with_sub_protocol("macula.v1");
        let config = WebSocketConfig::default().read_buffer_size(4 << 10);
        let mut socket = Self(client_async_with_config(request, stream, Some(config)).await?.0);
        socket
            .queue(format!(r#"{{"type":"hello","token":"user{user}","session":"{user:032}"}}"#))
            .await?;
        socket.expect("ready").await?;
        Ok(socket)
    }

    pub(crate) async fn open(&mut self, id: u32, route: &str, to: &str) -> Result<()> {
        self.queue(format!(r#"{{"type":"open","id":{id},"route":"{route}","to":"{to}"}}"#)).await
    }

    /// Queues a move. Each of the further `fields` ends with a comma.
    pub(crate) async fn play(
        &mut self,
        id: u32,
        done_below: u32,
        to: &str,
        fields: &str,
    ) -> Result<()> {
        self.queue(format!(
            r#"{{"type":"call","id":{id},"done_below":{done_below},{fields}"route":"entities/table/Play","to":"{to}"}}"#
        ))
        .await
    }

    /// Returns the next frame, and answers pings. The queued frames leave before each wait.
    pub(crate) async fn next(&mut self) -> Result<RawFrame> {
        loop {
            let message = poll_fn(|cx| match self.0.poll_next_unpin(cx) {
                Poll::Pending if let Poll::Ready(Err(error)) = self.0.poll_flush_unpin(cx) => {
                    Poll::Ready(Some(Err(error)))
                }
                polled => polled,
            })
            .await;
            let frame = RawFrame(message.context("the socket is closed")??.into_text()?);
            if frame.kind() != "ping" {
                return Ok(frame);
            }
            self.queue(r#"{"type":"pong"}"#.to_owned()).await?;
        }
    }

    pub(crate) async fn expect(&mut self, kind: &str) -> Result<RawFrame> {
        let frame = self.next().await?;
        ensure!(frame.kind() == kind, "expected `{kind}`, and got {}", frame.0);
        Ok(frame)
    }

    async fn queue(&mut self, frame: String) -> Result<()> {
        Ok(self.0.feed(frame.into()).await?)
    }
}

impl RawFrame {
    pub(crate) fn kind(&self) -> &str {
        self.0.split('"').nth(3).unwrap_or_default()
    }

    /// Returns the number in a field of the frame or of its value, or the one that its patch gives that field.
    pub(crate) fn number(&self, word: &str) -> Result<u32> {
        let text = self.0.as_str();
        // The patch for a client that has skipped versions changes the field several times. Each value precedes its path.
        let digits = match text.rsplit_once(&format!(r#","path":"/{word}""#)) {
            Some((before, _)) => before.rsplit(':').next(),
            None => text
                .split(&format!(r#""{word}":"#))
                .nth(1)
                .and_then(|it| it.split([',', '}']).next()),
        };
        let number = digits.and_then(|digits| digits.parse().ok());
        number.with_context(|| format!("expected `{word}` in {text}"))
    }
}

/// Runs a function for each user, 64 at a time.
pub(crate) async fn for_users<T>(
    users: std::ops::Range<u32>,
    run: impl AsyncFn(u32) -> Result<T>,
) -> Result<Vec<T>> {
    stream::iter(users).map(|user| run(user)).buffered(64).try_collect().await
}
