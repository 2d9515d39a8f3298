//! Name servers, as far as operating systems differ.

use std::io;

/// Source of the system's name servers.
pub(crate) const RESOLVER_SOURCE: &str =
    if cfg!(windows) { "the network configuration" } else { "/etc/resolv.conf" };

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
