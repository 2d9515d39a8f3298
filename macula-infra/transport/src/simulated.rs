//! QUIC on turmoil's network: one simulated socket, and a seeded RNG for replays.
//!
//! The library's own provider for turmoil is not used, because it can hang. The trigger is an
//! endpoint that has received as many datagrams as its ring has entries (1,024), the last one
//! alone. The provider then waits for capacity in a ring that has some: it spins, and the
//! simulation stops.

use core::convert::Infallible;
use core::task::{Context, Poll};
use std::io;
use std::net::SocketAddr;

use s2n_quic::provider::random;
use turmoil::net::UdpSocket;

use super::datagrams::{DATAGRAM_LEN_MAX, DatagramAddresses, DatagramSocket, OnDatagram, Segments};

/// Maximum number of attempts to bind a simulated port, until the last incarnation of the endpoint
/// has released it.
const BIND_TRIES_MAX: u32 = 1_000;

/// Binds a socket at a simulated address.
pub(super) async fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let mut tries = 0;
    loop {
        match UdpSocket::bind(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && tries < BIND_TRIES_MAX => {
                tries += 1;
                tokio::task::yield_now().await;
            }
            result => return result,
        }
    }
}

impl DatagramSocket for UdpSocket {
    fn local(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The channel behind the socket registers the waker, not this future.
        std::pin::pin!(self.readable()).poll(cx)
    }

    fn receive(&self, buffer: &mut Vec<u8>, on_datagram: OnDatagram<'_>) -> bool {
        buffer.resize(DATAGRAM_LEN_MAX, 0);
        let Ok((len, from)) = self.try_recv_from(buffer) else { return false };
        on_datagram(DatagramAddresses::of(from), buffer.get_mut(..len).unwrap_or_default());
        true
    }

    fn send(&self, segments: Segments<'_>) -> bool {
        // A datagram that cannot be sent is a lost one.
        drop(self.try_send_to(segments.bytes, segments.envelope.remote));
        true
    }
}

/// Source of randomness that a seed replays.
struct Seeded(macula_core::random::SeededRng);

impl Seeded {
    fn fill(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            let random = self.0.next_u64().to_le_bytes();
            chunk.iter_mut().zip(random).for_each(|(to, from)| *to = from);
        }
    }
}

impl random::Generator for Seeded {
    fn public_random_fill(&mut self, bytes: &mut [u8]) {
        self.fill(bytes);
    }

    fn private_random_fill(&mut self, bytes: &mut [u8]) {
        self.fill(bytes);
    }
}

/// RNG of an endpoint: a seeded one, or that of the library.
pub(super) struct QuicRandom(Box<dyn random::Generator>);

impl QuicRandom {
    pub(super) fn seeded(seed: u64) -> Self {
        Self(Box::new(Seeded(macula_core::random::SeededRng::from_seed(seed))))
    }
}

impl Default for QuicRandom {
    fn default() -> Self {
        let Ok(own) = random::Provider::start(random::Default::default());
        Self(Box::new(own))
    }
}

impl random::Generator for QuicRandom {
    fn public_random_fill(&mut self, bytes: &mut [u8]) {
        self.0.public_random_fill(bytes);
    }

    fn private_random_fill(&mut self, bytes: &mut [u8]) {
        self.0.private_random_fill(bytes);
    }
}

impl random::Provider for QuicRandom {
    type Generator = Self;
    type Error = Infallible;

    fn start(self) -> Result<Self, Infallible> {
        Ok(self)
    }
}
