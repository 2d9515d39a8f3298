//! Bare frames of ports: short requests without a deadline, headers or a task of their own.
//!
//! A frame goes only over an existing connection, and has a response or none. Everything else is left to a call, which the
//! sender makes next: it dials, waits for capacity, carries a long body, and reports the reason of a refusal.
//!
//! Releases up to 0.4.0 report these frames as unsupported. Each connection learns that for itself, so no belief about a
//! peer outlasts its process. The ids of requests belong to the connection too, so no response outlasts it either.

mod inbound;
mod outbound;
pub(crate) mod wire;

use std::sync::Arc;

use macula_core::wire::{Frame, MessageKind};
use macula_infra_calls::remote::ServiceRegistry;
use macula_infra_peers::link::{
    ConnectionHandler, PeerConnection, ProtocolHandler, SenderRight, unsupported,
};
use macula_infra_transport::Closed;
use macula_infra_transport::lane::Lane;

use inbound::InboundFrames;
pub(crate) use inbound::ServedPort;
pub(crate) use outbound::OutboundFrames;
use wire::{CANCEL, DECLINED, FIRST_KIND, NOTICE, REQUEST, RESPONSE};

/// Service for the bare frames of ports.
#[derive(Debug)]
pub(crate) struct PortFrameService(pub(crate) ServiceRegistry);

impl ProtocolHandler for PortFrameService {
    fn first_kind(&self) -> u8 {
        FIRST_KIND
    }

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        &[
            (REQUEST, SenderRight::Named),
            (NOTICE, SenderRight::Named),
            (RESPONSE, SenderRight::Connected),
            (DECLINED, SenderRight::Connected),
            (CANCEL, SenderRight::Connected),
        ]
    }

    fn open(&self, _link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        Arc::new(PortFrameSession {
            outbound: OutboundFrames::default(),
            inbound: InboundFrames::new(self.0.clone()),
        })
    }
}

/// Returns the sender of frames on a connection.
pub(crate) fn sender_on(link: &PeerConnection) -> Option<&OutboundFrames> {
    link.session::<PortFrameSession>(FIRST_KIND).map(|session| &session.outbound)
}

/// Bare frames of one connection, in both directions.
struct PortFrameSession {
    outbound: OutboundFrames,
    inbound: InboundFrames,
}

impl ConnectionHandler for PortFrameSession {
    fn frame(&self, link: &Arc<PeerConnection>, lane: Lane, frame: Frame) {
        match frame.kind {
            REQUEST | NOTICE => {
                self.outbound.confirm_support();
                self.inbound.open(link, lane, &frame);
            }
            RESPONSE => self.outbound.on_response(frame.id, Some(frame.body)),
            DECLINED => self.outbound.on_response(frame.id, None),
            CANCEL => self.inbound.cancel(frame.id),
            _ => unsupported(link, &frame),
        }
    }

    fn unsupported(&self, _link: &Arc<PeerConnection>, _kind: MessageKind, _id: u64) {
        self.outbound.close();
    }

    fn closed(&self, _link: &Arc<PeerConnection>, _closed: &Closed) {
        self.outbound.close();
        self.inbound.close();
    }
}
