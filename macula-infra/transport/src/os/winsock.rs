//! UDP on Windows, where a provider of Winsock may lack options that `quinn_udp` requires. Wine does for IPv4.

use std::io::{self, IoSliceMut};
use std::net::UdpSocket;

use quinn_udp::{RecvMeta, Transmit};
use socket2::SockRef;

const WSAENOPROTOOPT: i32 = 10_042;
const WSAEOPNOTSUPP: i32 = 10_045;

/// State of a socket, with the methods of [`quinn_udp::UdpSocketState`].
pub(crate) enum UdpSocketState {
    Full(quinn_udp::UdpSocketState),
    /// Second handle of a socket without offload, ECN and local addresses.
    Plain(UdpSocket),
}

impl UdpSocketState {
    pub(crate) fn new(socket: SockRef<'_>) -> io::Result<Self> {
        match quinn_udp::UdpSocketState::new((&*socket).into()) {
            Err(error) if matches!(error.raw_os_error(), Some(WSAENOPROTOOPT | WSAEOPNOTSUPP)) => {
                tracing::debug!(%error, "using a UDP socket without offload and ECN");
                let plain = socket.try_clone()?;
                plain.set_nonblocking(true)?;
                Ok(Self::Plain(plain.into()))
            }
            state => state.map(Self::Full),
        }
    }

    pub(crate) fn max_gso_segments(&self) -> usize {
        match self {
            Self::Full(state) => state.max_gso_segments(),
            Self::Plain(_) => 1,
        }
    }

    pub(crate) fn try_send(&self, socket: SockRef<'_>, transmit: &Transmit<'_>) -> io::Result<()> {
        match self {
            Self::Full(state) => state.try_send((&*socket).into(), transmit),
            Self::Plain(plain) => plain.send_to(transmit.contents, transmit.destination).map(drop),
        }
    }

    pub(crate) fn recv(
        &self,
        socket: SockRef<'_>,
        buffers: &mut [IoSliceMut<'_>; 1],
        received: &mut [RecvMeta; 1],
    ) -> io::Result<usize> {
        match self {
            Self::Full(state) => state.recv((&*socket).into(), buffers, received),
            Self::Plain(plain) => {
                let [buffer] = buffers;
                let [meta] = received;
                (meta.len, meta.addr) = plain.recv_from(buffer)?;
                meta.stride = meta.len;
                Ok(1)
            }
        }
    }
}
