//! Memory and sockets, as far as operating systems differ.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod winsock;

use std::io;

#[cfg(target_os = "linux")]
pub(crate) use linux::memory_len;
#[cfg(unix)]
pub(crate) use quinn_udp::UdpSocketState;
use socket2::Socket;
use tokio::net::TcpStream;
#[cfg(windows)]
pub(crate) use tokio::net::UdpSocket as AsyncUdpSocket;
#[cfg(unix)]
pub(crate) use unix::AsyncUdpSocket;
#[cfg(windows)]
pub(crate) use winsock::UdpSocketState;

/// True if a socket of both families takes only the options of IPv6, also for packets of IPv4.
pub(crate) const DUAL_STACK_NEEDS_IPV6_OPTIONS: bool = cfg!(target_vendor = "apple");

/// Number of datagrams that one system call receives. Linux returns fewer only if the socket has no more.
pub(crate) const RECEIVED_AT_ONCE: usize = if cfg!(target_os = "linux") { 2 } else { 1 };

/// Maximum number of bytes that wait in the system without having been sent.
#[cfg(any(target_os = "linux", target_os = "android"))]
const SYSTEM_UNSENT_MAX: u32 = 16 * 1024;

/// Returns the memory of the machine, in bytes.
#[cfg(not(target_os = "linux"))]
pub(crate) fn memory_len() -> Option<u64> {
    let mut system = sysinfo::System::new().ok()?;
    system.refresh_memory_specifics(sysinfo::MemoryRefreshKind::nothing().with_ram());
    Some(system.total_memory()).filter(|len| *len > 0)
}

/// Lets a restarted node bind a TCP port before its last connections have expired.
pub(crate) fn allow_rebind(socket: &Socket) -> io::Result<()> {
    // Windows allows that anyway. There the option would let two processes listen at one port.
    socket.set_reuse_address(cfg!(unix))
}

/// Makes a stream send at once, and keep little unsent data.
pub(crate) fn minimise_delay(stream: &TcpStream) -> io::Result<()> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(SYSTEM_UNSENT_MAX)?;
    stream.set_nodelay(true)
}
