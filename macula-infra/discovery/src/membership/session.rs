//! Frames of one connection that belong to the membership.

use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::wire::{Frame, MessageKind};
use macula_infra_peers::link::{ConnectionHandler, PeerConnection, ProtocolHandler, SenderRight};
use macula_infra_transport::Closed;
use macula_infra_transport::lane::Lane;

use super::client::Membership;
use super::limits::GossipRejection;
use super::proof::Sender;
use super::proto::Input;
use super::wire::MESSAGE;

/// Handler of the membership frames of all connections.
#[derive(Debug, Clone)]
pub struct MembershipService(pub Membership);

impl ProtocolHandler for MembershipService {
    fn first_kind(&self) -> u8 {
        MESSAGE.0
    }

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        // The mesh spans realms.
        &[(MESSAGE, SenderRight::Trusted)]
    }

    fn open(&self, link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        self.0.0.actor.send(Input::Connected { node: link.node() });
        Arc::new(Self(self.0.clone()))
    }

    fn retain_nodes(&self, is_known: &dyn Fn(NodeId) -> bool) {
        self.0.retain_nodes(is_known);
    }
}

impl ConnectionHandler for MembershipService {
    fn frame(&self, link: &Arc<PeerConnection>, _lane: Lane, frame: Frame) {
        let peer = link.node();
        let chain = link.peer().current_chain();
        let sender = Sender { node: peer, chain: &chain };
        match self.0.receive(TokioClock.now(), sender, &frame.body) {
            Ok(()) => {}
            Err(error @ GossipRejection::Flood) => tracing::debug!(peer = peer.short(), %error),
            Err(GossipRejection::Invalid(error)) => {
                if link.may_log() {
                    tracing::warn!(peer = peer.short(), %error, "dropped invalid membership message");
                }
            }
        }
    }

    fn closed(&self, link: &Arc<PeerConnection>, closed: &Closed) {
        // A probe would dial the node again, so that no idle connection would ever end.
        if !closed.is_orderly() {
            self.0.0.actor.send(Input::Disconnected { node: link.node() });
        }
    }
}
