//! Port mapping at the router: PCP (RFC 6887), NAT-PMP (RFC 6886) or `UPnP`.
//!
//! A mapping is only a candidate. The node announces it once a peer has dialled back there.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use portmapper::{Client, Config};

use super::actor::NatParts;
use super::proto::Input;

/// Interval at which the router is asked again while there is no mapping.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Keeps a mapping to the node's port, and reports its address, until the future is dropped. The library renews it.
pub(super) async fn maintain(parts: Arc<NatParts>) {
    let Some(port) = parts.sockets.ipv4_port().and_then(NonZeroU16::new) else { return };
    let (client, shared) = (Client::new(Config::default()), &parts.nat.0);
    let (mut mapped, mut networks) =
        (client.watch_external_address(), shared.interfaces.subscribe());
    let mut has_network = !networks.borrow_and_update().is_empty();
    loop {
        if mapped.borrow().is_none() {
            // Without a probe, the library tries only UPnP.
            let protocols = client.probe().await;
            tracing::debug!(?protocols, "probed the router for port mapping");
            client.update_local_port(port);
        }
        tokio::select! {
            Ok(()) = mapped.changed() => {
                let address = *mapped.borrow_and_update();
                tracing::info!(?address, "port mapping changed");
                shared.actor.send_unbounded(Input::Mapped(address.map(Into::into)));
            }
            // The machine may be behind another router now. The first reading of the interfaces is no change.
            Ok(()) = networks.changed() => if std::mem::replace(&mut has_network, true) {
                client.deactivate();
            },
            () = tokio::time::sleep(RETRY_INTERVAL) => {}
        }
    }
}
