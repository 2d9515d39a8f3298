//! Parts that depend on the operating system.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;

/// Makes the kernel close a connection whose peer has acknowledged no sent byte for a time.
#[cfg(target_os = "linux")]
pub(crate) fn limit_unacknowledged(socket: &TcpStream, time: Duration) -> io::Result<()> {
    socket2::SockRef::from(socket).set_tcp_user_timeout(Some(time))
}

#[cfg(not(target_os = "linux"))]
pub(crate) const fn limit_unacknowledged(_socket: &TcpStream, _time: Duration) -> io::Result<()> {
    Ok(())
}
