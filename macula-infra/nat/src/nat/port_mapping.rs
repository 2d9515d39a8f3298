//! Port mapping at the router: PCP (RFC 6887), NAT-PMP (RFC 6886) or `UPnP`.
//!
//! A mapping is only a candidate. The node announces it once a peer has dialled back there.
//!
//! Each protocol has a client of its own. A client with several protocols forgets after ten minutes which of them the
//! router has, and then renews only by `UPnP`. Further probes do not extend that time.

use std::net::SocketAddrV4;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use portmapper::{Client, Config};
use tokio::sync::watch;
use tokio::time::timeout;

use super::actor::NatParts;
use super::interfaces::InterfaceAddress;
use super::proto::Input;

/// Interval at which the router is asked again while there is no mapping.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Time limit for a probe, and for a mapping.
const ROUTER_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps a mapping to the node's port, and reports its address, until the future is dropped.
pub(super) async fn maintain(parts: Arc<NatParts>) {
    let Some(port) = parts.sockets.ipv4_port().and_then(NonZeroU16::new) else { return };

    let none = Config {
        enable_nat_pmp: false,
        enable_pcp: false,
        enable_upnp: false,
        ..Config::default()
    };

    // PCP comes second: the library renews with a new nonce, which a router may refuse until the mapping has expired.
    let clients = [
        Client::new(Config { enable_nat_pmp: true, ..none }),
        Client::new(Config { enable_pcp: true, ..none }),
        Client::new(Config { enable_upnp: true, ..none }),
    ];

    let shared = &parts.nat.0;
    let mut reported = None;
    let report = |address: Option<SocketAddrV4>| {
        if reported != address {
            reported = address;
            tracing::info!(?address, "port mapping changed");
            shared.actor.send_unbounded(Input::Mapped(address.map(Into::into)));
        }
    };

    keep_any(&clients, port, shared.interfaces.subscribe(), report).await;
}

/// Tries the protocols in turn, and begins again after a pause, or when the machine's networks change.
async fn keep_any(
    clients: &[Client],
    port: NonZeroU16,
    mut networks: watch::Receiver<Vec<InterfaceAddress>>,
    mut report: impl FnMut(Option<SocketAddrV4>),
) {
    let mut is_read = !networks.borrow_and_update().is_empty();
    loop {
        let mapping = async {
            for client in clients {
                keep(client, port, &mut report).await;
                client.deactivate();
                report(None);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        };
        let changed = async {
            // The first reading of the interfaces is no change.
            if !is_read {
                is_read = networks.changed().await.is_ok();
            }
            networks.changed().await
        };
        tokio::select! {
            () = mapping => {}
            // The machine may be behind another router now.
            Ok(()) = changed => {
                clients.iter().for_each(Client::deactivate);
                report(None);
            }
        }
    }
}

/// Reports the mappings of one protocol, for as long as the router grants them. The library renews a mapping after half
/// of its lifetime, and asks for the same port once more when it has expired.
async fn keep(client: &Client, port: NonZeroU16, mut report: impl FnMut(Option<SocketAddrV4>)) {
    let found = timeout(ROUTER_TIMEOUT, client.probe()).await;
    tracing::debug!(?found, "probed the router for port mapping");
    if !matches!(found, Ok(Ok(Ok(has))) if has.nat_pmp || has.pcp || has.upnp) {
        return;
    }

    client.update_local_port(port);
    let mut mapped = client.watch_external_address();
    loop {
        let granted = async { *mapped.wait_for(Option::is_some).await.ok()? };
        let Ok(address @ Some(_)) = timeout(ROUTER_TIMEOUT, granted).await else { return };
        report(address);
        if mapped.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::num::NonZeroU16;
    use std::pin::pin;

    use tokio::sync::watch;
    use tokio::time::timeout;

    use super::{RETRY_INTERVAL, keep_any};

    #[tokio::test(start_paused = true)]
    async fn mapping_is_withdrawn_at_each_change_of_networks_but_not_at_first_reading() {
        let (networks, watched) = watch::channel(Vec::new());
        let reports = RefCell::new(Vec::new());
        // There is no client, because a real one would ask the router of this machine.
        let keeping =
            keep_any(&[], NonZeroU16::MIN, watched, |address| reports.borrow_mut().push(address));
        let mut keeping = pin!(keeping);

        // Each wait outlasts a pause, so the knowledge of the first reading has to survive the retries.
        for withdrawals in [0, 0, 1, 2] {
            timeout(RETRY_INTERVAL * 3 / 2, &mut keeping).await.unwrap_err();
            assert_eq!(*reports.borrow(), vec![None; withdrawals]);
            networks.send_replace(Vec::new());
        }
    }
}
