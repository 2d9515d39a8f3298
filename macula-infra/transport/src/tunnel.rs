//! QUIC packets in a TLS connection over TCP, for networks that block UDP.
//!
//! Each packet follows its length in two bytes. Both sides verify each other as in QUIC, which then runs inside with a
//! handshake of its own. So the layers above see a connection like any other.

use core::task::{Context, Poll};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use parking_lot::Mutex;
use rustls_pki_types::ServerName;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::datagram_queue::DatagramQueue;
use super::datagrams::{DatagramAddresses, DatagramSocket, OnDatagram, Segments};
use super::tls::{Credentials, client_config, server_config};
use crate::os::{allow_rebind, minimise_delay};

/// Maximum number of packets that wait for one TCP connection. Further ones are lost.
const UNSENT_MAX: usize = 128;

/// Time after which a packet that waits is dropped. The loss slows QUIC down to the rate of the link.
const UNSENT_TTL: Duration = Duration::from_millis(250);

/// Maximum number of TCP connections that wait to be accepted.
const BACKLOG: i32 = 1_024;

/// Prefix of the addresses by which QUIC knows dialled tunnels: the discard prefix (RFC 6666).
const ALIAS_PREFIX: u128 = 0x0100 << 112;

/// Use of TCP by a node.
#[derive(Debug, Clone, Default)]
pub struct TunnelConfig {
    /// True if the node accepts tunnels.
    pub accepts: bool,
    /// Ports beside those of UDP, to listen on and to dial.
    pub ports: Vec<u16>,
}

/// All tunnels of an endpoint, as one socket. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Tunnels(Arc<TunnelTable>);

#[derive(Debug, Default)]
struct TunnelTable {
    received: DatagramQueue,
    open: Mutex<BTreeMap<SocketAddr, TunnelEntry>>,
    last_alias: AtomicU64,
}

#[derive(Debug)]
struct TunnelEntry {
    unsent: mpsc::Sender<(Instant, Vec<u8>)>,
    /// Cancels its token when the entry is removed.
    ended: DropGuard,
}

/// Tunnel in the table, until it is dropped.
pub(super) struct Tunnel {
    tunnels: Tunnels,
    address: SocketAddr,
    unsent: mpsc::Receiver<(Instant, Vec<u8>)>,
}

impl Tunnels {
    /// Returns a new address for a dialled tunnel. Several may lead to one peer.
    pub(super) fn alias(&self) -> SocketAddr {
        let number = u128::from(self.0.last_alias.fetch_add(1, Ordering::Relaxed));
        (Ipv6Addr::from(ALIAS_PREFIX | number), 1).into()
    }

    /// Adds a tunnel, to which packets for an address go. `None` if the address has one.
    pub(super) fn add(&self, address: SocketAddr) -> Option<Tunnel> {
        let mut open = self.0.open.lock();
        if open.contains_key(&address) {
            return None;
        }
        let (sender, unsent) = mpsc::channel(UNSENT_MAX);
        let ended = CancellationToken::new().drop_guard();
        open.insert(address, TunnelEntry { unsent: sender, ended });
        Some(Tunnel { tunnels: self.clone(), address, unsent })
    }

    /// Waits until the tunnel with an address has ended.
    pub(super) async fn ended(&self, address: SocketAddr) {
        let ended = self.0.open.lock().get(&address).map(|entry| entry.ended.token().clone());
        if let Some(ended) = ended {
            ended.cancelled().await;
        }
    }
}

impl Tunnel {
    /// Carries packets until the stream ends, or delivers nothing for `idle_timeout`.
    pub(super) async fn run(mut self, stream: impl AsyncRead + AsyncWrite, idle_timeout: Duration) {
        let (reader, writer) = tokio::io::split(stream);
        let received = &self.tunnels.0.received;
        let envelope = DatagramAddresses::of(self.address);
        let ended = tokio::select! {
            ended = read(reader, received, envelope, idle_timeout) => ended,
            ended = write(writer, &mut self.unsent) => ended,
        };
        tracing::debug!(address = %self.address, ?ended, "TCP connection ended");
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        // The entry is dropped after the lock is released.
        let entry = self.tunnels.0.open.lock().remove(&self.address);
        drop(entry);
    }
}

async fn read(
    mut reader: impl AsyncRead + Unpin,
    received: &DatagramQueue,
    envelope: DatagramAddresses,
    idle_timeout: Duration,
) -> io::Result<()> {
    let mut packet = Vec::new();
    loop {
        let next = async {
            let len = reader.read_u16().await?;
            packet.resize(len.into(), 0);
            reader.read_exact(&mut packet).await
        };
        tokio::time::timeout(idle_timeout, next).await??;
        received.push(envelope, &packet);
        received.wake();
    }
}

async fn write(
    mut writer: impl AsyncWrite + Unpin,
    unsent: &mut mpsc::Receiver<(Instant, Vec<u8>)>,
) -> io::Result<()> {
    while let Some((queued_at, frame)) = unsent.recv().await {
        // The newest packet is sent at any age, since no other waits behind it.
        let is_fresh = TokioClock.now() < queued_at + UNSENT_TTL;
        if is_fresh || unsent.is_empty() {
            writer.write_all(&frame).await?;
            writer.flush().await?;
        }
    }
    Ok(())
}

impl DatagramSocket for Tunnels {
    fn local(&self) -> io::Result<SocketAddr> {
        Ok((Ipv4Addr::UNSPECIFIED, 0).into())
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.received.poll_readable(cx).map(Ok)
    }

    fn receive(&self, buffer: &mut Vec<u8>, on_datagram: OnDatagram<'_>) -> bool {
        self.0.received.drain(buffer, on_datagram)
    }

    fn send(&self, Segments { envelope, bytes, .. }: Segments<'_>) -> bool {
        let open = self.0.open.lock();
        if let (Some(entry), Ok(len)) = (open.get(&envelope.remote), u16::try_from(bytes.len())) {
            drop(entry.unsent.try_send((TokioClock.now(), [&len.to_be_bytes(), bytes].concat())));
        }
        true
    }
}

/// Binds a TCP listener. With `is_dual_stack`, an IPv6 address accepts over IPv4 too.
pub(super) fn listen(address: SocketAddr, is_dual_stack: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(!is_dual_stack)?;
    }
    allow_rebind(&socket)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Connects to an address, and verifies that the node there is the one in the server name.
pub(super) async fn connect(
    address: SocketAddr,
    name: String,
    credentials: &Credentials,
) -> io::Result<TlsStream<TcpStream>> {
    let connector =
        TlsConnector::from(Arc::new(client_config(credentials).map_err(io::Error::other)?));
    let stream = TcpStream::connect(address).await?;
    minimise_delay(&stream)?;
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    connector.connect(name, stream).await.map(Into::into)
}

/// Verifies a node that has connected.
pub(super) async fn accept(
    stream: TcpStream,
    credentials: &Credentials,
) -> io::Result<TlsStream<TcpStream>> {
    let acceptor =
        TlsAcceptor::from(Arc::new(server_config(credentials).map_err(io::Error::other)?));
    minimise_delay(&stream)?;
    acceptor.accept(stream).await.map(Into::into)
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use tokio::sync::mpsc;

    use super::write;

    #[tokio::test]
    async fn writer_ends_after_last_packet_of_closed_queue() {
        let (sender, mut unsent) = mpsc::channel(1);
        sender.try_send((TokioClock.now(), b"last".to_vec())).unwrap();
        drop(sender);
        let mut written = Vec::<u8>::new();

        write(&mut written, &mut unsent).await.unwrap();

        assert_eq!(written, b"last");
    }
}
