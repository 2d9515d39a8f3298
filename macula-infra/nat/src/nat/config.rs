//! Methods of NAT traversal, and their limits.

use macula_core::settings::{InvalidValue, Settings as _};

/// Maximum number of further TCP ports.
const TCP_PORTS_MAX: usize = 8;

macula_core::settings! {
    /// Configuration of NAT traversal.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct Config {
        /// If true, the node replaces relayed connections with direct ones by hole punching. The peer learns the
        /// addresses of this machine.
        pub punch: bool = true, false..=true;
        /// If true, the node passes a symmetric NAT by probing up to 2,000 random ports of the peer's address, if
        /// the peer agrees. A firewall may take that for a port scan.
        pub port_probing: bool = true, false..=true;
        /// Maximum number of such probes a minute, for all peers together.
        pub port_probes_per_minute: u32 = 4_000, 1_000..=60_000;
        /// If true, a relay also accepts connections over TCP, and a node dials over TCP if UDP gets no response.
        pub tcp: bool = true, false..=true;
        /// Further TCP ports beside that of UDP, such as `[443]`. A relay listens on them. A node without UDP
        /// dials them, and port 443 in any case.
        pub tcp_ports: Vec<u16> = Vec::new();
        /// If true, the node asks its router to forward a port (PCP, NAT-PMP, UPnP). Needs a build with the
        /// feature `port-mapping`.
        pub port_mapping: bool = false, false..=true;
        /// If true, the node announces itself on the LAN, and joins the nodes of its realm there (multicast
        /// DNS). Needs a build with the feature `mdns`.
        pub mdns: bool = false, false..=true;
    }
}

impl Config {
    /// Checks the values, and that this build has the features that they need.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;
        if self.tcp_ports.len() > TCP_PORTS_MAX || self.tcp_ports.contains(&0) {
            return Err(InvalidValue {
                key: "tcp_ports",
                found: format!("{:?}", self.tcp_ports),
                legal: format!("at most {TCP_PORTS_MAX} ports from 1 to 65535"),
            });
        }

        check_feature(
            "port_mapping",
            "port-mapping",
            self.port_mapping,
            cfg!(feature = "port-mapping"),
        )?;
        check_feature("mdns", "mdns", self.mdns, cfg!(feature = "mdns"))
    }
}

/// Refuses a setting that is on, if the build lacks its feature.
fn check_feature(
    key: &'static str,
    feature: &str,
    is_on: bool,
    is_built: bool,
) -> Result<(), InvalidValue> {
    if is_on && !is_built {
        let legal = format!("false in this build: build with `--features {feature}`");
        return Err(InvalidValue { key, found: "true".to_owned(), legal });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Config, check_feature};

    #[test]
    fn config_rejects_tcp_port_zero() {
        Config::default().check().unwrap();
        let error = Config { tcp_ports: vec![443, 0], ..Config::default() }.check().unwrap_err();
        assert_eq!(
            error.to_string(),
            "tcp_ports is [443, 0], and has to be at most 8 ports from 1 to 65535"
        );
    }

    #[test]
    fn config_rejects_setting_only_if_it_is_on_without_its_feature() {
        let check =
            |is_on, is_built| check_feature("port_mapping", "port-mapping", is_on, is_built);
        check(true, true).unwrap();
        check(false, false).unwrap();
        assert_eq!(
            check(true, false).unwrap_err().to_string(),
            "port_mapping is true, and has to be false in this build: build with `--features port-mapping`"
        );
    }
}
