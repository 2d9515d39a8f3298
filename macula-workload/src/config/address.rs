//! Parsing of socket addresses, and suggestions for invalid ones.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use macula_infra::bootstrap::needs_zone;

/// Port in the examples of error messages.
const PORT: u16 = 7_000;

/// The port of name servers (RFC 1035, section 4.2).
const DNS_PORT: u16 = 53;

/// Parses an address with a port. `localhost` is always 127.0.0.1, whatever the system's resolver
/// returns.
pub(super) fn read(text: &str) -> Option<SocketAddr> {
    let port = text.strip_prefix("localhost:").and_then(|port| port.parse().ok());
    let local = port.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    local.or_else(|| text.parse().ok()).filter(|address| !needs_zone(*address))
}

/// Reads an address of this machine, as `transport.listen` has them.
///
/// # Errors
///
/// What to write instead.
pub fn listened(text: &str) -> Result<SocketAddr, String> {
    read(text).ok_or_else(|| format!("not an address with a port{}", hint("listen", text)))
}

/// Reads an address at which another node is dialled, as `mesh.advertise` has them.
///
/// # Errors
///
/// What to write instead.
pub fn dialled(text: &str) -> Result<SocketAddr, String> {
    read(text).ok_or_else(|| format!("not an address with a port{}", hint("advertise", text)))
}

/// Returns a suggestion for the invalid value `found` of `key`, as the end of an error message.
pub(super) fn hint(key: &str, found: &str) -> String {
    let port = if key == "nameserver" { DNS_PORT } else { PORT };
    if found.contains("fe80:") || found.parse().is_ok_and(needs_zone) {
        return ": link-local addresses (fe80::/10) are not supported; use a unique local (fd00::/8), global or IPv4 address"
            .to_owned();
    }
    let bare = found.trim_start_matches('[').trim_end_matches(']');
    if let Ok(ip) = bare.parse::<IpAddr>() {
        return format!(": the port is missing, as in \"{}\"", SocketAddr::new(ip, port));
    }
    let (host, after) = found.rsplit_once(':').unwrap_or(("", found));
    match (host, after.parse::<u16>()) {
        ("" | "*", Ok(port)) if key == "listen" => format!(
            ": write \"[::]:{port}\" for all addresses of this machine, or \"127.0.0.1:{port}\" for \
             this machine alone"
        ),
        ("" | "*", Ok(port)) => format!(": the address is missing, as in \"192.0.2.7:{port}\""),
        (_, Err(_)) if found == "localhost" => {
            format!(": the port is missing, as in \"localhost:{port}\"")
        }
        (_, Ok(_)) => ": host names other than `localhost` are not supported here".to_owned(),
        (_, Err(_)) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::hint;

    #[test]
    fn address_hint_gives_example_for_common_mistakes() {
        let cases = [
            ("listen", ":7400", "\"[::]:7400\" for all"),
            ("listen", "7400", "\"127.0.0.1:7400\" for this machine alone"),
            ("listen", "*:7400", "\"[::]:7400\""),
            ("listen", "0.0.0.0", "\"0.0.0.0:7000\""),
            ("listen", "::", "\"[::]:7000\""),
            ("listen", "[::1]", "\"[::1]:7000\""),
            ("listen", "localhost", "\"localhost:7000\""),
            ("listen", "[fe80::1%eth0]:7400", "link-local"),
            ("advertise", ":7400", "\"192.0.2.7:7400\""),
            ("advertise", "node.example.org:7400", "host names other than `localhost`"),
            ("nameserver", "192.0.2.53", "\"192.0.2.53:53\""),
        ];
        for (key, found, expected) in cases {
            let hint = hint(key, found);
            assert!(hint.contains(expected), "{key} = {found}: {hint:?}");
        }
        assert_eq!(hint("listen", "everywhere"), "");
    }
}
