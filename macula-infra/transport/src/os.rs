//! Memory, name servers and socket options, as far as operating systems differ.

#[cfg(target_os = "linux")]
mod linux;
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
pub(crate) use winsock::UdpSocketState;

/// Source of the system's name servers.
pub(crate) const RESOLVER_SOURCE: &str =
    if cfg!(windows) { "the network configuration" } else { "/etc/resolv.conf" };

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

/// Returns the settings of resolv.conf(5). Malformed lines are ignored, as by the system's resolver.
#[cfg(unix)]
pub(crate) fn resolver_config() -> io::Result<resolv_conf::Config> {
    Ok(resolv_conf::Config::parse_with_errors(&std::fs::read(RESOLVER_SOURCE)?).0)
}

/// Returns the name servers of the active network adapters, and the search list of the machine.
#[cfg(windows)]
pub(crate) fn resolver_config() -> io::Result<resolv_conf::Config> {
    let mut adapters = ipconfig::get_adapters().map_err(io::Error::other)?;
    adapters.retain(|adapter| adapter.oper_status() == ipconfig::OperStatus::IfOperStatusUp);
    let mut config = resolv_conf::Config::new();
    for &server in adapters.iter().flat_map(ipconfig::Adapter::dns_servers) {
        // An adapter without name servers has three site-local addresses in their place.
        let is_placeholder = matches!(server, std::net::IpAddr::V6(ip) if ip.segments().starts_with(&[0xfec0, 0, 0, 0xffff]));
        if !is_placeholder && !config.nameservers.contains(&server.into()) {
            config.nameservers.push(server.into());
        }
    }
    let mut search = ipconfig::computer::get_search_list().unwrap_or_default();
    search.extend(ipconfig::computer::get_domain().ok().flatten());
    config.set_search(search);
    Ok(config)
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
