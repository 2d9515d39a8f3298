//! Discovery of nodes on the LAN by multicast DNS (RFC 6762, RFC 6763).
//!
//! An announcement is only a hint: the node that it names has to prove its identity in the handshake.

use std::net::SocketAddr;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;
use mdns_sd::{ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use tokio::task::JoinSet;

use super::actor::NatParts;

/// Type of the service.
const SERVICE: &str = "_macula._udp.local.";

/// Maximum number of announced nodes that are dialled at once. Further announcements wait.
const DIALS_MAX: usize = 8;

/// Guard that ends the library's thread, which withdraws the announcement.
struct Daemon(ServiceDaemon);

impl Drop for Daemon {
    fn drop(&mut self) {
        drop(self.0.shutdown());
    }
}

/// Announces this node if it listens, and joins the announced nodes of its realm, until the future is dropped.
pub(super) async fn discover(parts: Arc<NatParts>) {
    if let Err(error) = run(&parts).await {
        tracing::warn!(%error, "discovery on the LAN has failed: check that UDP port 5353 may be used, or set `nat.mdns = false`");
    }
}

async fn run(NatParts { nat, pool, sockets, realm, .. }: &NatParts) -> Result<(), mdns_sd::Error> {
    let (daemon, realm) = (Daemon(ServiceDaemon::new()?), HEXLOWER.encode(realm));
    if let Some(address) =
        sockets.listening().into_iter().find(|address| !address.ip().is_loopback())
    {
        daemon.0.register(announcement(pool.node(), &realm, address)?)?;
    }
    let (events, mut dials) = (daemon.0.browse(SERVICE)?, JoinSet::new());
    while let Ok(event) = events.recv_async().await {
        let ServiceEvent::ServiceResolved(service) = event else { continue };
        let is_new = |contact: &Contact| {
            contact.node != pool.node() && !nat.0.membership.is_member(contact.node)
        };
        let Some(contact) = contact(&service, &realm).filter(is_new) else { continue };
        while dials.len() >= DIALS_MAX {
            dials.join_next().await;
        }
        let (pool, membership) = (pool.clone(), nat.0.membership.clone());
        pool.add_hint(contact.node, &contact.addresses);
        dials.spawn(async move {
            if pool.link(contact.node).await.is_ok() {
                membership.join(vec![contact]);
            }
        });
    }
    Ok(())
}

fn announcement(
    node: NodeId,
    realm: &str,
    address: SocketAddr,
) -> Result<ServiceInfo, mdns_sd::Error> {
    let (name, ip) = (node.to_string(), address.ip());
    let (host, properties) =
        (format!("{name}.local."), [("node", name.as_str()), ("realm", realm)]);
    let ips = Vec::from_iter((!ip.is_unspecified()).then_some(ip));
    let service =
        ServiceInfo::new(SERVICE, &name, &host, &ips[..], address.port(), &properties[..])?;
    Ok(if ip.is_unspecified() { service.enable_addr_auto() } else { service })
}

/// Returns the node that a service announces, if it belongs to a realm.
fn contact(service: &ResolvedService, realm: &str) -> Option<Contact> {
    service.get_property_val_str("realm").filter(|theirs| *theirs == realm)?;
    let node = service.get_property_val_str("node")?.parse().ok()?;
    let addresses =
        service.addresses.iter().map(|ip| SocketAddr::new(ip.to_ip_addr(), service.port));
    let mut addresses: Vec<SocketAddr> = addresses.collect();
    addresses.sort_unstable();
    Some(Contact::new(node, addresses))
}
