//! UDP socket of the system, with segmentation offload and the local address of each datagram.

use core::task::{Context, Poll};
use std::array;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quinn_udp::{EcnCodepoint, RecvMeta, Transmit};
use socket2::SockRef;
use tokio::io::Interest;

use super::datagrams::{DATAGRAM_LEN_MAX, DatagramAddresses, DatagramSocket, OnDatagram, Segments};
use super::sockets::canonical;
use crate::os::{AsyncUdpSocket, DUAL_STACK_NEEDS_IPV6_OPTIONS, RECEIVED_AT_ONCE, UdpSocketState};

/// UDP socket that is registered with the current runtime.
pub(super) struct SystemSocket {
    socket: AsyncUdpSocket,
    state: ArcSwap<UdpSocketState>,
    address: SocketAddr,
    /// Held while the socket has a lower hop limit.
    hop_limit: Mutex<()>,
}

impl SystemSocket {
    pub(super) fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        let state = ArcSwap::from_pointee(UdpSocketState::new((&socket).into())?);
        let address = socket.local_addr()?;
        Ok(Self {
            socket: AsyncUdpSocket::from_std(socket)?,
            state,
            address,
            hop_limit: Mutex::new(()),
        })
    }

    /// Returns an address in the family of this socket.
    fn mapped(&self, ip: IpAddr) -> IpAddr {
        match ip {
            IpAddr::V4(ip) if self.address.is_ipv6() => ip.to_ipv6_mapped().into(),
            ip => ip,
        }
    }

    /// Receives datagrams with one system call, and returns their number.
    fn receive_into(
        &self,
        buffers: &mut [IoSliceMut<'_>; RECEIVED_AT_ONCE],
        received: &mut [RecvMeta; RECEIVED_AT_ONCE],
    ) -> usize {
        let mut count = 0;
        let call = || {
            count = self.state.load().recv((&self.socket).into(), buffers, received)?;
            // An unused buffer shows that the socket is empty, so no further call has to find that out. Tokio keeps
            // the readiness if a datagram has arrived since the beginning of this call.
            if count < RECEIVED_AT_ONCE { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        };

        // Windows reports the closed port of an earlier receiver here. The socket stays readable after such an error.
        drop(self.socket.try_io(Interest::READABLE, call));
        count
    }

    fn transmit(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let state = self.state.load();
        let segments_max = state.max_gso_segments();
        let send = || state.try_send((&self.socket).into(), transmit);
        // A socket that is always registered for writing has to clear its readiness.
        let sent = send().or_else(|error| match error.kind() {
            io::ErrorKind::WouldBlock => self.socket.try_io(Interest::WRITABLE, send),
            _ => Err(error),
        });

        // The library stops using offload after an invalid send. Without offload in it, an address was the cause.
        let is_single = transmit.segment_size.is_some_and(|len| len >= transmit.contents.len());
        if sent.is_err()
            && is_single
            && state.max_gso_segments() < segments_max
            && let Ok(fresh) = UdpSocketState::new((&self.socket).into())
        {
            self.state.store(fresh.into());
        }
        sent
    }
}

impl DatagramSocket for SystemSocket {
    fn local(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_recv_ready(cx)
    }

    fn receive(&self, buffer: &mut Vec<u8>, on_datagram: OnDatagram<'_>) -> bool {
        // Pages of zeros take no memory until a datagram needs them.
        if buffer.len() != RECEIVED_AT_ONCE * DATAGRAM_LEN_MAX {
            *buffer = vec![0; RECEIVED_AT_ONCE * DATAGRAM_LEN_MAX];
        }
        let mut parts = buffer.chunks_mut(DATAGRAM_LEN_MAX);
        let mut buffers = array::from_fn(|_| IoSliceMut::new(parts.next().unwrap_or_default()));
        let mut received = [RecvMeta::default(); RECEIVED_AT_ONCE];
        let count = self.receive_into(&mut buffers, &mut received);

        for (meta, bytes) in received.iter().zip(&mut buffers).take(count) {
            let envelope = DatagramAddresses {
                remote: canonical(meta.addr),
                local: meta.dst_ip.map(|ip| ip.to_canonical()),
                ecn: meta.ecn.map_or(0, |ecn| ecn as u8),
            };

            // The system joins consecutive datagrams of one sender (GRO).
            let segments =
                bytes.get_mut(..meta.len).unwrap_or_default().chunks_mut(meta.stride.max(1));
            segments.for_each(|segment| on_datagram(envelope, segment));
        }
        count > 0
    }

    fn send(&self, Segments { envelope, bytes, segment_len }: Segments<'_>) -> bool {
        let DatagramAddresses { remote, local, ecn } = envelope;
        // The system rejects these as invalid.
        if remote.port() == 0 || (self.address.ip().is_loopback() && !remote.ip().is_loopback()) {
            return true;
        }

        // Only a socket on all addresses has a choice of its source.
        let source = if self.address.ip().is_unspecified() { local } else { None };
        let mut transmit = Transmit {
            destination: SocketAddr::new(self.mapped(remote.ip()), remote.port()),
            ecn: EcnCodepoint::from_bits(ecn),
            contents: bytes,
            segment_size: Some(segment_len),
            src_ip: source.map(|ip| self.mapped(ip)),
        };

        let is_blocked = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
        let mut sent = self.transmit(&transmit);
        // The machine may have lost the address at which the peer reached it.
        let has_failed = sent.as_ref().is_err_and(|error| !is_blocked(error));
        if has_failed && transmit.src_ip.is_some() {
            transmit.src_ip = None;
            sent = self.transmit(&transmit);
        }
        !sent.as_ref().is_err_and(is_blocked)
    }

    fn segments_max(&self) -> usize {
        self.state.load().max_gso_segments()
    }

    fn writable(&self) -> BoxFuture<'_, ()> {
        // After an error, sending fails too, and loses the datagrams.
        Box::pin(async { drop(self.socket.writable().await) })
    }

    /// Lowers the limit of the whole socket for one system call, since no portable call limits one datagram. A QUIC
    /// packet of that moment is lost, and sent again.
    fn send_with_hop_limit(&self, envelope: DatagramAddresses, payload: &[u8], hops: u8) {
        let socket = SockRef::from(&self.socket);
        let _lowered = self.hop_limit.lock();
        let is_v4 = if DUAL_STACK_NEEDS_IPV6_OPTIONS {
            self.address.is_ipv4()
        } else {
            envelope.remote.is_ipv4()
        };
        let usual = if is_v4 { socket.ttl_v4() } else { socket.unicast_hops_v6() };
        let set =
            |hops| if is_v4 { socket.set_ttl_v4(hops) } else { socket.set_unicast_hops_v6(hops) };

        if let Ok(usual) = usual
            && set(hops.into()).is_ok()
        {
            self.send_one(envelope, payload);
            drop(set(usual));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::UdpSocket;

    use futures_util::FutureExt as _;
    use test_needs::needs;

    use super::{DatagramSocket as _, RECEIVED_AT_ONCE, SystemSocket, Transmit};
    use crate::harness::completes;

    #[tokio::test]
    async fn socket_is_known_to_be_empty_after_a_call_that_leaves_a_buffer_unused() {
        let bind = || UdpSocket::bind("127.0.0.1:0").unwrap();
        let (socket, peer) = (SystemSocket::new(bind()).unwrap(), bind());
        let readable = || poll_fn(|cx| socket.poll_readable(cx));
        let mut buffer = Vec::new();

        // The second burst needs two calls, and the readiness has to last for both.
        for burst in [&[1][..], &[2, 3, 4], &[5]] {
            for number in burst {
                peer.send_to(&[*number], socket.address).unwrap();
            }
            let mut received = Vec::new();
            while received != burst {
                completes(readable()).await.unwrap();
                socket.receive(&mut buffer, &mut |_, payload| received.push(payload[0]));
            }
            if RECEIVED_AT_ONCE > 1 {
                assert!(readable().now_or_never().is_none(), "the socket counts as readable");
            }
        }
    }

    #[needs(linux)]
    #[tokio::test]
    async fn socket_keeps_offload_after_single_datagram_with_invalid_address() {
        let socket = SystemSocket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let segments_max = socket.segments_max();
        let transmit = Transmit {
            destination: ([127, 0, 0, 1], 0).into(),
            ecn: None,
            contents: b"lost",
            segment_size: Some(4),
            src_ip: None,
        };

        let error = socket.transmit(&transmit).unwrap_err();

        assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput);
        assert_eq!(socket.segments_max(), segments_max);
    }
}
