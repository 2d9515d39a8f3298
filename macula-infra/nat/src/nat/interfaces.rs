//! Addresses of the machine's network interfaces, and the watch for their changes and for suspends.

use std::net::IpAddr;
use std::time::Duration;

use if_addrs::IfAddr;
use macula_core::clock::{Clock as _, TokioClock};

use macula_infra_transport::contact::AddressScope;

/// Interval at which the interfaces are read.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Minimum time between two readings that counts as a suspend. Only the wall clock runs during one on all systems.
const SUSPEND_MIN: Duration = Duration::from_secs(5);

/// Address of an interface, with the length of its network's prefix in bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InterfaceAddress {
    pub(super) ip: IpAddr,
    prefix_len: u8,
}

impl InterfaceAddress {
    /// Returns true if another address is in the same private network.
    pub(super) fn shares_lan(self, other: IpAddr) -> bool {
        let common = match (self.ip, other) {
            (IpAddr::V4(own), IpAddr::V4(other)) if own.is_private() => {
                (own.to_bits() ^ other.to_bits()).leading_zeros()
            }
            (IpAddr::V6(own), IpAddr::V6(other)) if own.is_unique_local() => {
                (own.to_bits() ^ other.to_bits()).leading_zeros()
            }
            _ => return false,
        };
        common >= self.prefix_len.into()
    }
}

/// Returns the addresses that other machines may reach. No packet is sent.
pub(super) fn read() -> std::io::Result<Vec<InterfaceAddress>> {
    let interfaces = if_addrs::get_if_addrs()?.into_iter();
    let interfaces =
        interfaces.filter(|interface| interface.oper_status != if_addrs::IfOperStatus::Down);
    let addresses = interfaces.map(|interface| match interface.addr {
        IfAddr::V4(address) => {
            InterfaceAddress { ip: address.ip.into(), prefix_len: address.prefixlen }
        }
        IfAddr::V6(address) => {
            InterfaceAddress { ip: address.ip.into(), prefix_len: address.prefixlen }
        }
    });
    Ok(addresses
        .filter(|address| AddressScope::of((address.ip, 1).into()) == AddressScope::Network)
        .collect())
}

/// Calls `on_reading` with the addresses from `read`, and with true after a suspend, until the future is dropped.
pub(super) async fn watch(
    mut read: impl FnMut() -> std::io::Result<Vec<InterfaceAddress>>,
    mut on_reading: impl FnMut(Vec<InterfaceAddress>, bool),
) {
    let mut read_at = TokioClock.since_epoch();
    // Stays true until a reading succeeds, so that a failed one does not hide the suspend.
    let mut has_resumed = false;
    loop {
        let before = std::mem::replace(&mut read_at, TokioClock.since_epoch());
        has_resumed |= read_at.saturating_sub(before) >= SUSPEND_MIN;
        match read() {
            Ok(addresses) => on_reading(addresses, std::mem::take(&mut has_resumed)),
            Err(error) => tracing::debug!(%error, "failed to read the network interfaces"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use macula_core::clock::RuntimeClock;
    use parking_lot::Mutex;

    use super::{InterfaceAddress, POLL_INTERVAL, SUSPEND_MIN, watch};

    #[test]
    fn lan_is_the_private_network_of_an_interface() {
        let shares = |own: &str, prefix_len, other: &str| {
            InterfaceAddress { ip: own.parse().unwrap(), prefix_len }
                .shares_lan(other.parse().unwrap())
        };
        assert!(shares("192.168.1.2", 24, "192.168.1.200") && shares("fd00::1", 64, "fd00::2"));
        assert!(!shares("192.168.1.2", 24, "192.168.2.2") && !shares("fd00::1", 64, "192.168.1.2"));
        assert!(!shares("192.0.2.1", 24, "192.0.2.2"), "a public network counts as a LAN");
    }

    #[tokio::test(start_paused = true)]
    async fn watch_reports_suspend_once_even_if_next_reading_fails() {
        let wall_time = Arc::new(Mutex::new(Duration::ZERO));
        let shown = Arc::clone(&wall_time);
        let _clock = RuntimeClock::set(move |_system| *shown.lock());

        let mut readings = 0;
        let read = || {
            readings += 1;
            match readings {
                1 => *wall_time.lock() += SUSPEND_MIN,
                2 => return Err(std::io::Error::other("no interfaces")),
                _ => {}
            }
            Ok(Vec::new())
        };
        let mut resumed = Vec::new();
        let watching = watch(read, |_, has_resumed| resumed.push(has_resumed));
        tokio::time::timeout(POLL_INTERVAL * 7 / 2, watching).await.unwrap_err();

        assert_eq!(resumed, [false, true, false]);
    }
}
