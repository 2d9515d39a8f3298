//! UDP socket whose sends wake no thread.
//!
//! Tokio's own socket is always registered for writing, and Linux reports it as writable again after each datagram. So a send
//! from a thread of the program would wake an idle thread of the node.

use std::io;
use std::net::UdpSocket;
use std::os::fd::{AsFd, BorrowedFd};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Time for which a sender waits if the process has no file descriptor to register.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Socket that is registered for writing only while a sender waits. The methods are those of Tokio's socket.
pub(crate) struct AsyncUdpSocket(AsyncFd<UdpSocket>);

impl AsyncUdpSocket {
    #[expect(deprecated, reason = "the descriptor is owned, and never replaced or closed early")]
    pub(crate) fn from_std(socket: UdpSocket) -> io::Result<Self> {
        AsyncFd::with_interest(socket, Interest::READABLE).map(Self)
    }

    pub(crate) fn poll_recv_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_read_ready(cx).map_ok(drop)
    }

    pub(crate) fn try_io<T>(
        &self,
        interest: Interest,
        call: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.0.try_io(interest, |_| call())
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        match self.0.get_ref().try_clone().and_then(tokio::net::UdpSocket::from_std) {
            Ok(registered) => registered.writable().await,
            Err(error) => {
                tokio::time::sleep(RETRY_DELAY).await;
                Err(error)
            }
        }
    }
}

impl AsFd for AsyncUdpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::{AsyncUdpSocket, Interest};

    #[tokio::test]
    async fn socket_reports_that_it_is_writable_only_to_a_sender_that_waits() {
        // On loopback, a UDP socket is never full.
        let (own, peer) = UnixDatagram::pair().unwrap();
        own.set_nonblocking(true).unwrap();
        let socket = AsyncUdpSocket::from_std(OwnedFd::from(own).into()).unwrap();
        let sent = (0..100_000).take_while(|_| socket.0.get_ref().send(&[0]).is_ok()).count();

        let mut writable = pin!(socket.writable());
        for _ in 0..2 {
            assert!((&mut writable).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        (0..sent).for_each(|_| assert_eq!(peer.recv(&mut [0]).unwrap(), 1));
        writable.await.unwrap();
        socket.try_io(Interest::WRITABLE, || Ok(())).unwrap_err();
    }
}
