//! Actors of the services, and the connections between them.

use std::sync::Arc;

use macula_core::counters::{Counters, INCARNATION};
use macula_core::driver::Wake;
use macula_core::random::SeededRng;
use macula_core::supervision::{Handle, Supervisor, Worker};
use macula_infra_calls::remote::CallContext;
use macula_infra_discovery::dht::DhtInternals as _;
use macula_infra_discovery::dht::proto::node::DhtMode;
use macula_infra_discovery::membership::event::{DepartureKind, Event};
use macula_infra_discovery::membership::update::MemberRole;
use macula_infra_discovery::membership::{self, Membership, MembershipInternals as _};
use macula_infra_discovery::{bootstrap, dht, registration};
use macula_infra_enrolment as enrolment;
use macula_infra_nat::nat::NatInternals as _;
use macula_infra_nat::nat::proto::LocalIdentity;
use macula_infra_nat::relay::{ClientMode, RelayInternals as _};
use macula_infra_nat::{nat, relay};
use macula_infra_peers::outbound::FrameSender;
use macula_infra_pubsub as pubsub;
use macula_infra_pubsub::PubSubInternals as _;
use macula_infra_transport::contact::Contact;

use super::{Discovery, Error, with_restart_limits};
use crate::mesh::Mesh;

/// Supervisor of the services, and the handles to some of its children.
pub(super) struct MeshServices {
    pub(super) services: Supervisor,
    pub(super) membership: Handle<Wake>,
    pub(super) dht: Handle<Wake>,
    pub(super) pubsub: Handle<Wake>,
    pub(super) relay: Option<Handle<Wake>>,
}

/// Returns the listener that passes membership events to the other services.
pub(super) fn on_members(mesh: &Mesh) -> membership::Listener {
    let Mesh {
        calling: CallContext { pool, membership, .. }, dht, names, pubsub, relay, nat, ..
    } = mesh.clone();
    Arc::new(move |event: &Event, contact: Option<&Contact>| match (event, contact) {
        (Event::Joined { .. } | Event::Returned { .. } | Event::Updated { .. }, Some(contact)) => {
            pool.set_members(membership.peers().borrow().len() + 1);
            let verifies = !membership.runs_first_release(contact.node);
            pool.book().set_verified(contact.node, verifies.then_some(&contact.addresses));
            pool.add_member(contact.node, &contact.addresses);
            dht.add_members(vec![contact.without_relayed()]);
            relay.on_mesh_change();
            nat.forget_failures(contact.node);
            if matches!(event, Event::Returned { .. }) {
                pubsub.returned(contact.node);
            }
        }
        (Event::Gone { node, life: incarnation, how }, _) => {
            pool.set_members(membership.peers().borrow().len() + 1);
            if *how == DepartureKind::Crashed {
                // Pending calls fail now, and not when the connections time out.
                pool.close_incarnation(*node, *incarnation);
            } else {
                pubsub.left(*node);
            }

            // After a quick restart, a later incarnation can be connected already.
            let links = pool.links();
            let has_restarted = links
                .iter()
                .any(|link| link.node() == *node && link.peer().incarnation > *incarnation);
            if !has_restarted {
                pool.book().remove_closed(*node);
                dht.gone(*node);
                relay.gone(*node);
            }
            names.gone(*node, has_restarted);
            pubsub.gone(*node);
        }
        _ => {}
    })
}

fn bootstrap_parts(mesh: &Mesh, config: bootstrap::Config) -> bootstrap::BootstrapParts {
    bootstrap::BootstrapParts {
        config,
        pool: mesh.calling.pool.clone(),
        membership: mesh.membership.clone(),
        own: mesh.listening(),
    }
}

/// Builds the services and connects them: membership, enrolment, DHT, names, pub/sub, relay, NAT traversal and bootstrap.
pub(super) fn build(
    mesh: &Mesh,
    own: Contact,
    nat: nat::Config,
    (incarnation, counters): (u64, Counters),
    discovery: Discovery,
    entropy: impl Fn() -> SeededRng + Copy + Send + Sync + 'static,
) -> Result<MeshServices, Error> {
    let Mesh { calling: CallContext { pool, .. }, membership, dht, names, pubsub, .. } = mesh;
    let frames = FrameSender::new(pool.clone());

    let is_remote = mesh.sockets.reach_other_machines();
    let may_reserve = mesh.relay.reservations_wanted() > 0
        || (is_remote && discovery.relay.uses != ClientMode::Never);
    let relay =
        (may_reserve || mesh.relay.serves()).then(|| relay::worker(mesh.relay.clone(), entropy));
    let nat = is_remote.then(|| nat::worker(nat_parts(mesh, &own, nat, &discovery), entropy));

    let publisher = pubsub.clone();
    let exceeded = move |incarnation| {
        counters.observe(INCARNATION, incarnation);
        publisher.exceeded(incarnation);
    };
    let membership_parts = membership::MembershipParts {
        membership: membership.clone(),
        frames: frames.clone(),
        contact: own.clone(),
        incarnation,
        on_exceeded: Arc::new(exceeded),
        role: discovery.role,
        name: discovery.name,
        config: discovery.membership,
        listener: on_members(mesh),
    };

    let is_first = discovery.bootstrap.seeds.is_empty() && discovery.saved.entries.is_empty();
    let members = membership.clone();
    let pubsub_parts = pubsub::PubSubParts {
        pubsub: pubsub.clone(),
        frames,
        incarnation,
        is_alone: Arc::new(move || is_first && members.members().is_empty()),
    };

    let is_client = discovery.role == MemberRole::Client;
    let dht_parts = dht::DhtParts {
        dht: dht.clone(),
        frames: FrameSender::paced(pool.clone()),
        own: own.without_relayed(),
        mode: if is_client { DhtMode::Client } else { DhtMode::Server },
        config: discovery.dht,
        members: contacts_of(membership.clone()),
    };

    let (membership, membership_handle) = membership::worker(membership_parts, entropy)?.split();
    let (dht, dht_handle) = dht::worker(dht_parts, entropy)?.split();
    let (pubsub_worker, pubsub_handle) = pubsub::worker(pubsub_parts, entropy)?.split();
    let bootstrap = bootstrap::worker(bootstrap_parts(mesh, discovery.bootstrap), entropy)?;
    let (relay, relay_handle) = relay.transpose()?.map(Worker::split).unzip();

    let frame_len_max = pool.limits().limits.frame_len_max;
    let mut services = with_restart_limits(Supervisor::new("services")?)
        .child(membership)
        .child(enrolment::revocations_worker(mesh.enrolment.clone(), frame_len_max)?)
        .child(enrolment::certificates_worker(mesh.enrolment.clone())?)
        .child(dht)
        .child(registration::worker("names", names.announced_names().clone())?)
        .child(registration::worker("topics", pubsub.announced_prefixes().clone())?)
        .child(pubsub_worker);
    if let Some(relay) = relay {
        services = services.child(relay);
    }
    if let Some(nat) = nat {
        services = services.child(nat?);
    }
    Ok(MeshServices {
        services: services.child(bootstrap),
        membership: membership_handle,
        dht: dht_handle,
        pubsub: pubsub_handle,
        relay: relay_handle,
    })
}

fn nat_parts(
    mesh: &Mesh,
    own: &Contact,
    config: nat::Config,
    discovery: &Discovery,
) -> nat::NatParts {
    let secret = mesh.credentials.keypair().derive_secret("macula hole punching");
    nat::NatParts {
        nat: mesh.nat.clone(),
        config,
        identity: LocalIdentity {
            node: own.node,
            secret,
            advertised: discovery.advertise.clone(),
            is_relay: discovery.relay.gives.serve,
        },
        contact: own.clone(),
        pool: mesh.calling.pool.clone(),
        sockets: Arc::clone(&mesh.sockets),
        conditions: mesh.credentials.conditions().clone(),
        realm: *dht::key::RealmId::named(&discovery.realm).as_bytes(),
    }
}

/// Returns a function that lists the members of the mesh with their direct addresses.
fn contacts_of(membership: Membership) -> Box<dyn Fn() -> Vec<Contact> + Send + Sync> {
    Box::new(move || {
        let members = membership.members().into_iter();
        members.map(|member| member.contact.without_relayed()).collect()
    })
}

#[cfg(test)]
mod tests;
