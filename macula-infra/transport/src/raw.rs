//! The QUIC library alone, as the baseline of benches: verified as the endpoint is, with its sockets,
//! limits and windows, and with nothing of ours above.
//!
//! The futures are boxed, because otherwise the benchmarks compile the QUIC library again.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire::{
    FrameDecoder, HEADER_LEN, HeaderFlags, Limits as WireLimits, MessageKind, encode_raw,
};
use s2n_quic::client::Connect;
use s2n_quic::connection::Handle;
use s2n_quic::provider::io as quic_io;
use s2n_quic::provider::limits::Limits;
use s2n_quic::provider::tls::rustls as quic_tls;
use s2n_quic::stream::{BidirectionalStream, ReceiveStream};
use s2n_quic::{Client, Connection, Server};
use s2n_quic_core::endpoint::Endpoint;
use s2n_quic_core::inet::SocketAddress;
use tokio::task::JoinSet;

use super::config::Config;
use super::endpoint::quic_limits;
use super::event_loop::{EventLoop, EventLoopHandle};
use super::sockets;
use super::tls::{Credentials, DialName, client_config, server_config};

/// Error of a baseline, as text.
#[derive(Debug, thiserror::Error)]
#[error("raw QUIC: {0}")]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub struct RawError(String);

fn raw_error(error: impl std::fmt::Display) -> RawError {
    RawError(error.to_string())
}

/// Two plain endpoints and a connection between them. The server echoes each message.
#[derive(Debug)]
pub struct QuicBaseline {
    client: Client,
    address: SocketAddr,
    connection: Connection,
    _server: JoinSet<()>,
    _event_loops: [EventLoop; 2],
}

/// Maximum number of open streams. A stream for each request needs more than lanes do.
const STREAMS_MAX: u64 = 1_000;

/// Returns the limits of the endpoint, with bidirectional streams and more of them.
fn limits(config: &Config) -> Result<Limits, RawError> {
    let window = config.stream_window.into();
    quic_limits(config)
        .map_err(raw_error)?
        .with_max_open_local_bidirectional_streams(STREAMS_MAX)
        .and_then(|limits| limits.with_max_open_remote_bidirectional_streams(STREAMS_MAX))
        .and_then(|limits| limits.with_bidirectional_local_data_window(window))
        .and_then(|limits| limits.with_bidirectional_remote_data_window(window))
        .map_err(raw_error)
}

/// The library's own IO provider on a loopback socket, with the handle of its event loop.
struct LibraryIo {
    provider: quic_io::tokio::Provider,
    event_loop: EventLoopHandle,
}

impl LibraryIo {
    fn bind(config: &Config) -> Result<(Self, EventLoop), RawError> {
        let socket = sockets::bind((Ipv4Addr::LOCALHOST, 0).into(), false).map_err(raw_error)?;
        let builder = quic_io::tokio::Provider::builder().with_rx_socket(socket);
        let provider = builder.and_then(|builder| builder.with_max_mtu(config.mtu_max)?.build());
        let event_loop = EventLoopHandle::default();
        let io = Self { provider: provider.map_err(raw_error)?, event_loop: event_loop.clone() };
        Ok((io, event_loop.owner()))
    }
}

impl quic_io::Provider for LibraryIo {
    type PathHandle = <quic_io::tokio::Provider as quic_io::Provider>::PathHandle;
    type Error = std::io::Error;

    fn start<E: Endpoint<PathHandle = Self::PathHandle>>(
        self,
        endpoint: E,
    ) -> std::io::Result<SocketAddress> {
        let (task, address) = self.provider.start(endpoint)?;
        self.event_loop.attach(task);
        Ok(address)
    }
}

impl QuicBaseline {
    /// Starts both endpoints on the loopback interface, and connects them.
    ///
    /// # Errors
    ///
    /// [`RawError`].
    pub fn connect<'a>(
        server: &'a Credentials,
        client: &'a Credentials,
    ) -> BoxFuture<'a, Result<Self, RawError>> {
        Box::pin(async move {
            let config = Config::default();
            let (io, server_loop) = LibraryIo::bind(&config)?;
            let tls = server_config(server).map_err(raw_error)?;
            let server =
                Server::builder().with_tls(quic_tls::Server::from(tls)).map_err(raw_error)?;
            let server = server.with_limits(limits(&config)?).map_err(raw_error)?;
            let mut server = server.with_io(io).map_err(raw_error)?.start().map_err(raw_error)?;
            let address = server.local_addr().map_err(raw_error)?;

            let mut serving = JoinSet::new();
            serving.spawn(async move {
                let mut connections = JoinSet::new();
                while let Some(connection) = server.accept().await {
                    connections.spawn(echo(connection));
                }
            });

            let (io, client_loop) = LibraryIo::bind(&config)?;
            let tls = client_config(client).map_err(raw_error)?;
            let client =
                Client::builder().with_tls(quic_tls::Client::from(tls)).map_err(raw_error)?;
            let client = client.with_limits(limits(&config)?).map_err(raw_error)?;
            let client = client.with_io(io).map_err(raw_error)?.start().map_err(raw_error)?;

            let mut connection = dial(&client, address).await?;
            connection.keep_alive(true).map_err(raw_error)?;
            let _event_loops = [server_loop, client_loop];
            Ok(Self { client, address, connection, _server: serving, _event_loops })
        })
    }

    /// Sends messages of `len` bytes back and forth on one stream, and returns the time of each.
    ///
    /// # Errors
    ///
    /// [`RawError`].
    pub fn ping_pong(
        &mut self,
        rounds: usize,
        len: usize,
    ) -> BoxFuture<'_, Result<Vec<Duration>, RawError>> {
        Box::pin(async move {
            let mut stream =
                self.connection.open_bidirectional_stream().await.map_err(raw_error)?;
            let message = Bytes::from(vec![7_u8; len]);
            let mut times = Vec::with_capacity(rounds);
            for _ in 0..rounds {
                let begin = TokioClock.now();
                stream.send(message.clone()).await.map_err(raw_error)?;
                receive(&mut stream, len).await?;
                times.push(elapsed(begin));
            }
            stream.finish().map_err(raw_error)?;
            Ok(times)
        })
    }

    /// Sends each request on a new stream, from `callers` concurrent tasks. Returns the total time.
    ///
    /// # Errors
    ///
    /// [`RawError`].
    pub fn stream_per_request(
        &self,
        callers: usize,
        each: usize,
        len: usize,
    ) -> BoxFuture<'_, Result<Duration, RawError>> {
        Box::pin(async move {
            let begin = TokioClock.now();
            let mut tasks = JoinSet::new();
            for _ in 0..callers {
                let mut handle: Handle = self.connection.handle();
                tasks.spawn(async move {
                    let message = Bytes::from(vec![7_u8; len]);
                    for _ in 0..each {
                        let mut stream =
                            handle.open_bidirectional_stream().await.map_err(raw_error)?;
                        stream.send(message.clone()).await.map_err(raw_error)?;
                        stream.finish().map_err(raw_error)?;
                        receive(&mut stream, len).await?;
                    }
                    Ok(())
                });
            }
            join(tasks, begin).await
        })
    }

    /// Sends `len` bytes on each of `streams` concurrent streams, and waits until the peer has
    /// received them all. Returns the time.
    ///
    /// # Errors
    ///
    /// [`RawError`].
    pub fn bulk(
        &self,
        streams: usize,
        len: usize,
        piece: usize,
    ) -> BoxFuture<'_, Result<Duration, RawError>> {
        Box::pin(async move {
            let begin = TokioClock.now();
            let mut tasks = JoinSet::new();
            for _ in 0..streams {
                let mut handle: Handle = self.connection.handle();
                tasks.spawn(async move {
                    let mut stream = handle.open_send_stream().await.map_err(raw_error)?;
                    let bytes = Bytes::from(vec![7_u8; piece]);
                    let mut left = len;
                    while left > 0 {
                        let part_len = piece.min(left);
                        stream.send(bytes.slice(..part_len)).await.map_err(raw_error)?;
                        left -= part_len;
                    }
                    stream.close().await.map_err(raw_error)
                });
            }
            join(tasks, begin).await
        })
    }

    /// Sends frames one after another on one stream, each encoded and written separately, without
    /// waiting for responses. The peer decodes each frame. Returns the time until it has received
    /// them all.
    ///
    /// # Errors
    ///
    /// [`RawError`].
    pub fn frames(
        &self,
        count: usize,
        body_len: usize,
    ) -> BoxFuture<'_, Result<Duration, RawError>> {
        Box::pin(async move {
            let begin = TokioClock.now();
            let mut handle: Handle = self.connection.handle();
            let mut stream = handle.open_send_stream().await.map_err(raw_error)?;
            let body = vec![7_u8; body_len];
            let limits = WireLimits::default();
            for id in (0..).take(count) {
                let mut frame = BytesMut::with_capacity(HEADER_LEN + body_len);
                encode_raw(&mut frame, MessageKind(0), HeaderFlags::default(), id, &body, &limits)
                    .map_err(raw_error)?;
                stream.send(frame.freeze()).await.map_err(raw_error)?;
            }
            stream.close().await.map_err(raw_error)?;
            Ok(elapsed(begin))
        })
    }

    /// Makes a new connection for each of some exchanges. Returns the total time.
    ///
    /// # Errors
    ///
    /// [`RawError`].
    pub fn connect_per_call(
        &self,
        calls: usize,
        len: usize,
    ) -> BoxFuture<'_, Result<Duration, RawError>> {
        Box::pin(async move {
            let begin = TokioClock.now();
            for _ in 0..calls {
                let mut connection = dial(&self.client, self.address).await?;
                let mut stream = connection.open_bidirectional_stream().await.map_err(raw_error)?;
                stream.send(Bytes::from(vec![7_u8; len])).await.map_err(raw_error)?;
                stream.finish().map_err(raw_error)?;
                receive(&mut stream, len).await?;
            }
            Ok(elapsed(begin))
        })
    }

    /// Makes connections that stay idle for as long as they are held.
    ///
    /// # Errors
    ///
    /// [`RawError`].
    pub fn idle(&self, connections: usize) -> BoxFuture<'_, Result<IdleQuicConnections, RawError>> {
        Box::pin(async move {
            let mut idle = Vec::with_capacity(connections);
            for _ in 0..connections {
                let mut connection = dial(&self.client, self.address).await?;
                connection.keep_alive(true).map_err(raw_error)?;
                idle.push(connection);
            }
            Ok(IdleQuicConnections { _connections: idle })
        })
    }
}

/// Connections that stay idle for as long as they are held.
#[derive(Debug)]
pub struct IdleQuicConnections {
    _connections: Vec<Connection>,
}

fn elapsed(begin: Instant) -> Duration {
    TokioClock.now().saturating_duration_since(begin)
}

/// Waits for all tasks, and returns the time since `begin`.
async fn join(
    mut tasks: JoinSet<Result<(), RawError>>,
    begin: Instant,
) -> Result<Duration, RawError> {
    while let Some(result) = tasks.join_next().await {
        result.map_err(raw_error)??;
    }
    Ok(elapsed(begin))
}

async fn dial(client: &Client, address: SocketAddr) -> Result<Connection, RawError> {
    let name = DialName { number: 0, expected: None }.encode();
    client.connect(Connect::new(address).with_server_name(name.as_str())).await.map_err(raw_error)
}

async fn receive(stream: &mut BidirectionalStream, len: usize) -> Result<(), RawError> {
    let mut got = 0;
    while got < len {
        let chunk = stream.receive().await.map_err(raw_error)?;
        got += chunk.ok_or_else(|| raw_error("the stream ended"))?.len();
    }
    Ok(())
}

/// Echoes the data of bidirectional streams, and discards that of the others.
async fn echo(connection: Connection) {
    let (_handle, mut acceptor) = connection.split();
    let mut streams = JoinSet::new();
    while let Ok(Some(stream)) = acceptor.accept().await {
        streams.spawn(async move {
            match stream {
                s2n_quic::stream::PeerStream::Bidirectional(mut stream) => {
                    while let Ok(Some(chunk)) = stream.receive().await {
                        if stream.send(chunk).await.is_err() {
                            return;
                        }
                    }
                }
                s2n_quic::stream::PeerStream::Receive(stream) => discard(stream).await,
            }
        });
        while streams.try_join_next().is_some() {}
    }
}

/// Reads a stream to its end, frame by frame if it begins like a frame.
async fn discard(mut stream: ReceiveStream) {
    let mut decoder = FrameDecoder::new(WireLimits::default());
    let mut is_framed = None;
    while let Ok(Some(chunk)) = stream.receive().await {
        // A frame begins with its length, whose first byte is zero if it is below 16 MiB.
        if *is_framed.get_or_insert_with(|| chunk.first() == Some(&0)) {
            decoder.push(chunk);
            while let Ok(Some(frame)) = decoder.next_frame() {
                std::hint::black_box(frame);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::limits;
    use crate::Config;
    use crate::endpoint::quic_limits;

    /// The transport parameters of both are equal, except for bidirectional streams.
    #[test]
    fn baseline_has_same_limits_as_endpoint() {
        let config = Config {
            connection_window: 1 << 20,
            idle_timeout: Duration::from_secs(7),
            ..Config::default()
        };
        let shown = |limits: &dyn std::fmt::Debug| -> Vec<String> {
            let text = format!("{limits:#?}");
            let lines = text.split("\n    ").filter(|line| !line.starts_with(' '));
            lines.filter(|line| !line.contains("bidirectional")).map(str::to_owned).collect()
        };
        let ours = shown(&quic_limits(&config).unwrap());
        assert!(ours.len() > 10, "{ours:?}");
        assert_eq!(shown(&limits(&config).unwrap()), ours);
    }
}
