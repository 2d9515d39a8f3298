//! Requests that cancel a statement.
//!
//! The driver closes its socket right after such a request, and `pgbouncer` 1.18 then drops the request. The driver also
//! hides the process id in it, which tells a pooler from a server. So this module records the request, and sends it itself.

use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio_postgres::Client;
use tokio_postgres::config::SslNegotiation;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};

use crate::error::Error;
use crate::os;
use crate::settings::{DatabaseHost, DatabaseSettings};
use crate::tls::PostgresConnector;

/// Message that asks for TLS, and the byte with which a server agrees.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const TLS_ACCEPTED: u8 = b'S';

#[derive(Clone)]
pub(crate) struct StatementCanceller {
    /// Length, code, process id and key.
    request: Vec<u8>,
    host: DatabaseHost,
    tls: Option<PostgresConnector>,
    negotiation: SslNegotiation,
}

impl StatementCanceller {
    pub(crate) async fn new(
        client: &Client,
        host: &DatabaseHost,
        settings: &DatabaseSettings,
    ) -> Result<Self, Error> {
        let mut sent = Vec::new();
        client.cancel_token().cancel_query_raw(RecordingStream(&mut sent), NoHandshake).await?;

        // For a session with TLS, the driver has asked for TLS first. `send` does that itself.
        Ok(Self {
            request: sent.strip_prefix(&TLS_REQUEST).unwrap_or(&sent).to_vec(),
            host: host.clone(),
            tls: settings.tls.clone(),
            negotiation: settings.driver.get_ssl_negotiation(),
        })
    }

    /// Returns true if the request names this process of the server. A pooler invents its own numbers.
    pub(crate) fn names_process(&self, process: i32) -> bool {
        self.request.get(8..12) == Some(&process.to_be_bytes())
    }

    /// Sends the request, and waits until the server has taken it.
    pub(crate) async fn send(self) -> io::Result<()> {
        let DatabaseHost { name, address, port } = self.host;
        let Some(address) = address else {
            return exchange(os::connect_local(&name, port).await?, &self.request).await;
        };

        let mut stream = TcpStream::connect((address, port)).await?;
        let Some(mut tls) = self.tls else { return exchange(stream, &self.request).await };

        if self.negotiation != SslNegotiation::Direct {
            stream.write_all(&TLS_REQUEST).await?;
            if stream.read_u8().await? != TLS_ACCEPTED {
                return Err(io::ErrorKind::Unsupported.into());
            }
        }

        let handshake = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls, &name)
            .map_err(io::Error::other)?;
        let stream = handshake.connect(stream).await?;
        exchange(stream, &self.request).await
    }
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &[u8],
) -> io::Result<()> {
    stream.write_all(request).await?;
    stream.flush().await?;
    // The only response is the end of the stream.
    drop(stream.read_u8().await);
    Ok(())
}

/// Stream in memory that agrees to TLS, and keeps all that is written.
struct RecordingStream<'a>(&'a mut Vec<u8>);

struct NoHandshake;

impl<'a> TlsConnect<RecordingStream<'a>> for NoHandshake {
    type Stream = RecordingStream<'a>;
    type Error = io::Error;
    type Future = Ready<io::Result<RecordingStream<'a>>>;

    fn connect(self, stream: RecordingStream<'a>) -> Self::Future {
        ready(Ok(stream))
    }
}

impl TlsStream for RecordingStream<'_> {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl AsyncRead for RecordingStream<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // After the request itself, the stream ends.
        if *self.0 == TLS_REQUEST {
            buffer.put_slice(&[TLS_ACCEPTED]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RecordingStream<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
