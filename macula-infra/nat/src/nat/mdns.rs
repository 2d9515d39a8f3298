//! Discovery of nodes on the LAN by multicast DNS (RFC 6762, RFC 6763).
//!
//! An announcement is only a hint: the node that it names has to prove its identity in the handshake.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use futures_util::{Stream, StreamExt as _, stream};
use macula_core::backoff::exponential_delay;
use macula_core::conditions::ConditionSet;
use macula_core::identity::NodeId;
use macula_infra_transport::contact::Contact;
use mdns_sd::{ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use tokio::sync::watch;

use super::actor::NatParts;

/// Type of the service.
const SERVICE: &str = "_macula._udp.local.";

/// Maximum number of announced nodes that are dialled at once. Further announcements wait.
const DIALS_MAX: usize = 8;

/// Maximum number of stored services. A further one replaces the oldest.
const SERVICES_MAX: usize = 256;

/// First and longest delay before a failed step is repeated. The delay doubles with each failure.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Announced nodes of this realm, with the names of their services, the latest first.
/// The library reports each service only once.
type LanServices = watch::Sender<Vec<(String, Contact)>>;

/// Guard that ends the library's thread, which withdraws the announcement.
struct Daemon(ServiceDaemon);

impl Drop for Daemon {
    fn drop(&mut self) {
        drop(self.0.shutdown());
    }
}

/// Announces this node if it listens, and joins the announced nodes of its realm, until the future is dropped.
pub(super) async fn discover(parts: Arc<NatParts>) {
    let services = LanServices::default();
    let listening = keep_listening(&parts.conditions, || listen(&parts, &services));
    tokio::join!(listening, repeat(&services, |contact| join(&parts, contact)));
}

/// Calls `listen` again after each failure. The node is degraded between the calls.
async fn keep_listening<F: Future<Output = Result<(), mdns_sd::Error>>>(
    conditions: &ConditionSet,
    mut listen: impl FnMut() -> F,
) {
    let mut has_warned = false;
    while let Err(error) = listen().await {
        let reason = format!("discovery on the LAN has failed, and is tried again: {error}");
        let remedy = "check that UDP port 5353 may be used, or set `nat.mdns = false`";
        if !has_warned {
            has_warned = true;
            tracing::warn!("{reason}: {remedy}");
        }
        let _degraded = conditions.degrade("nat", reason, remedy);
        tokio::time::sleep(RETRY_MAX).await;
    }
}

/// Runs the library until it fails.
async fn listen(
    NatParts { pool, sockets, realm, .. }: &NatParts,
    services: &LanServices,
) -> Result<(), mdns_sd::Error> {
    let daemon = Daemon(ServiceDaemon::new()?);
    let realm = HEXLOWER.encode(realm);
    if let Some(address) =
        sockets.listening().into_iter().find(|address| !address.ip().is_loopback())
    {
        daemon.0.register(announcement(pool.node(), &realm, address)?)?;
    }
    collect(|| Ok(daemon.0.browse(SERVICE)?.into_stream()), &realm, services).await
}

/// Keeps the services current. The library ends a browse when too many events wait, and a new one gets all services.
async fn collect<S: Stream<Item = ServiceEvent> + Unpin>(
    mut browse: impl FnMut() -> Result<S, mdns_sd::Error>,
    realm: &str,
    services: &LanServices,
) -> Result<(), mdns_sd::Error> {
    loop {
        let mut events = browse()?;
        services.send_modify(Vec::clear);
        while let Some(event) = events.next().await {
            services.send_if_modified(|known| match event {
                ServiceEvent::ServiceResolved(service) => {
                    let Some(contact) = contact(&service, realm) else { return false };
                    known.retain(|(name, _)| *name != service.fullname);
                    known.insert(0, (service.fullname, contact));
                    known.truncate(SERVICES_MAX);
                    true
                }
                ServiceEvent::ServiceRemoved(_, name) => {
                    known.retain(|(other, _)| *other != name);
                    false
                }
                _ => false,
            });
        }
        tracing::info!("the search for nodes on the LAN has ended, and begins again");
        tokio::time::sleep(RETRY_MIN).await;
    }
}

/// Calls `join` for all services after each change, and then at growing intervals.
async fn repeat<F: Future<Output = ()>>(services: &LanServices, join: impl Fn(Contact) -> F) {
    let mut services = services.subscribe();
    let mut rounds = 1;
    loop {
        let known = services.borrow_and_update().clone();
        let round = async {
            stream::iter(known).for_each_concurrent(DIALS_MAX, |(_, contact)| join(contact)).await;
            tokio::time::sleep(exponential_delay(RETRY_MIN, RETRY_MAX, rounds)).await;
        };
        // A new service does not wait for silent ones. Their dials continue in the pool, with its backoff.
        rounds = tokio::select! {
            () = round => rounds.saturating_add(1),
            Ok(()) = services.changed() => 1,
        };
    }
}

/// Joins the mesh of an announced node that is no member.
async fn join(NatParts { nat, pool, .. }: &NatParts, contact: Contact) {
    if contact.node != pool.node() && !nat.0.membership.is_member(contact.node) {
        pool.add_hint(contact.node, &contact.addresses);
        if pool.link(contact.node).await.is_ok() {
            nat.0.membership.join(vec![contact]);
        }
    }
}

fn announcement(
    node: NodeId,
    realm: &str,
    address: SocketAddr,
) -> Result<ServiceInfo, mdns_sd::Error> {
    let name = node.to_string();
    let ip = address.ip();
    let host = format!("{name}.local.");
    let properties = [("node", name.as_str()), ("realm", realm)];
    let ips = if ip.is_unspecified() { Vec::new() } else { vec![ip] };
    let service =
        ServiceInfo::new(SERVICE, &name, &host, &ips[..], address.port(), &properties[..])?;
    Ok(if ip.is_unspecified() { service.enable_addr_auto() } else { service })
}

/// Returns the node that a service announces, if it belongs to a realm.
fn contact(service: &ResolvedService, realm: &str) -> Option<Contact> {
    if service.get_property_val_str("realm") != Some(realm) {
        return None;
    }

    let node = service.get_property_val_str("node")?.parse().ok()?;
    let addresses =
        service.addresses.iter().map(|ip| SocketAddr::new(ip.to_ip_addr(), service.port));
    let mut addresses: Vec<SocketAddr> = addresses.collect();
    addresses.sort_unstable();
    Some(Contact::new(node, addresses))
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_infra_transport::harness::node_id;
    use parking_lot::Mutex;

    use super::*;

    fn service(seed: u8, realm: &str) -> Box<ResolvedService> {
        let info = announcement(node_id(seed), realm, ([10, 0, 0, seed], 1).into());
        Box::new(info.unwrap().as_resolved_service())
    }

    #[tokio::test(start_paused = true)]
    async fn browse_begins_again_and_keeps_current_services_of_realm() {
        let found = |seed, realm| ServiceEvent::ServiceResolved(service(seed, realm));
        let removed = ServiceEvent::ServiceRemoved(String::new(), service(3, "a").fullname);
        let second = vec![found(2, "a"), found(3, "a"), found(4, "b"), removed];
        let mut browses = [vec![found(1, "a")], second].into_iter().map(stream::iter);
        let services = LanServices::default();
        collect(|| browses.next().ok_or(mdns_sd::Error::Again), "a", &services).await.unwrap_err();
        let nodes: Vec<_> = services.borrow().iter().map(|(_, contact)| contact.node).collect();
        assert_eq!(nodes, [node_id(2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn service_is_tried_again_at_growing_intervals() {
        let services = LanServices::new([(String::new(), Contact::new(node_id(1), []))].into());
        let (began, times) = (TokioClock.now(), Mutex::new(Vec::new()));
        let join = |_| async { times.lock().push((TokioClock.now() - began).as_secs()) };
        tokio::time::timeout(RETRY_MAX * 4, repeat(&services, join)).await.unwrap_err();
        assert_eq!(*times.lock(), [0, 1, 3, 7, 15, 31, 63, 123, 183]);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_discovery_degrades_node_until_next_attempt() {
        let conditions = ConditionSet::default();
        let failure = |text: &str| Err(mdns_sd::Error::Msg(text.to_owned()));
        let mut results = [failure("first"), failure("second"), Ok(())].into_iter();
        let next_result = || std::future::ready(results.next().unwrap());
        let mut listening = std::pin::pin!(keep_listening(&conditions, next_result));

        for text in ["first", "second"] {
            tokio::time::timeout(RETRY_MAX * 3 / 4, &mut listening).await.unwrap_err();
            let current = conditions.current(TokioClock.now());
            let [condition] = &current[..] else { panic!("{current:?}") };
            let reason = format!("discovery on the LAN has failed, and is tried again: {text}");
            assert_eq!(condition.reason, reason);
        }

        listening.await;
        assert_eq!(conditions.current(TokioClock.now()), []);
    }
}
