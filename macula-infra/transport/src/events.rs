//! Subscriber to the QUIC library's events: captures the peer's certificates, its traffic, its flow-control
//! windows, and the reasons of failed handshakes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use s2n_quic::connection::Error as QuicError;
use s2n_quic::provider::event::events::{
    AckRangeReceived, ActivePathUpdated, ConnectionClosed, ConnectionStarted, EndpointType,
    FrameReceived, PacketHeader, PacketLost, PacketReceived, PacketSent, RecoveryMetrics,
    TlsExporterReady, TransportParametersReceived,
};
use s2n_quic::provider::event::{ConnectionInfo, ConnectionMeta, Location, Subscriber};
use tokio::sync::{mpsc, watch};

use super::admission::{HandshakeGuard, ListenerAdmission};
use super::black_hole::BlackHoleDetector;
use super::close::ALERT_BASE;
use super::metrics;
use super::path::{OnPathEvent, PathEvent, PathStallDetector};
use super::send_windows::SendWindows;
use super::sockets::canonical;
use super::tls::{ChannelBinding, Credentials, PeerVerifyError};

const CERTIFICATE_UNKNOWN: u64 = ALERT_BASE + 46;
const PROTOCOL_VERSION: u64 = ALERT_BASE + 70;
const CERTIFICATE_REQUIRED: u64 = ALERT_BASE + 116;
const NO_APPLICATION_PROTOCOL: u64 = ALERT_BASE + 120;

/// Label of the channel binding `tls-exporter` (RFC 9266).
const CHANNEL_BINDING: &[u8] = b"EXPORTER-Channel-Binding";

/// Alert of a dialler's TLS library if the acceptor sends an empty list of certificates.
const INTERNAL_ERROR: u64 = ALERT_BASE + 80;

/// Returns why this side's TLS library has refused the peer without a call to the verifiers.
fn refused_by_library(error: &QuicError, is_dialler: bool) -> Option<PeerVerifyError> {
    let QuicError::Transport { code, initiator: Location::Local, .. } = error else {
        return None;
    };
    match code.as_u64() {
        CERTIFICATE_REQUIRED => Some(PeerVerifyError::NoCertificate),
        NO_APPLICATION_PROTOCOL => Some(PeerVerifyError::WrongProtocol),
        PROTOCOL_VERSION => Some(PeerVerifyError::WrongVersion),
        INTERNAL_ERROR if is_dialler => Some(PeerVerifyError::NoCertificate),
        _ => None,
    }
}

/// Returns why this dialler's TLS library has refused the peer. The verifier of key proofs does not
/// know the dial, so this applies if there is no note of the dial.
pub(super) fn refused_by_dialler(error: &QuicError) -> Option<PeerVerifyError> {
    let is_unproved = matches!(error, QuicError::Transport { code, initiator: Location::Local, .. }
        if code.as_u64() == CERTIFICATE_UNKNOWN);
    refused_by_library(error, true).or_else(|| is_unproved.then_some(PeerVerifyError::NoProof))
}

/// Sender of the error with which the connection of a dial is closed.
///
/// The library reports a failed handshake to the dial only after the closing period of three probe timeouts (RFC 9000,
/// section 10.2). After one slow round trip, that period is longer than the handshake timeout.
#[derive(Debug, Clone)]
pub(super) struct DialCloseSender(pub(super) mpsc::Sender<QuicError>);

/// Subscriber to the events of one endpoint, which also counts the handshakes that peers begin.
#[derive(Debug)]
pub(super) struct EventSubscriber {
    credentials: Credentials,
    admission: Option<ListenerAdmission>,
    /// Is dropped together with the library's endpoint.
    endpoint: watch::Sender<()>,
}

impl EventSubscriber {
    pub(super) fn new(credentials: Credentials, admission: Option<ListenerAdmission>) -> Self {
        Self { credentials, admission, endpoint: watch::Sender::new(()) }
    }
}

/// Properties of one connection, as far as events have reported them.
pub(super) struct ConnectionProperties {
    /// Certificate chain of the peer, after the TLS handshake.
    pub(super) chain: Option<Arc<[Vec<u8>]>>,
    /// Channel binding, after the TLS handshake.
    pub(super) binding: Option<ChannelBinding>,
    /// First address of the peer.
    address: Option<SocketAddr>,
    /// Guard that counts the handshake as unfinished.
    unfinished: Option<HandshakeGuard>,
    /// Dial that waits for the end of the TLS handshake.
    dial: Option<DialCloseSender>,
    /// The smoothed round-trip time, after the first measurement.
    pub(super) round_trip: Option<Duration>,
    /// Time of the last authenticated packet of the peer.
    pub(super) received_at: Option<Instant>,
    stalls: PathStallDetector,
    black_hole: BlackHoleDetector,
    pub(super) on_path_event: Option<OnPathEvent>,
    pub(super) send_windows: SendWindows,
}

impl Subscriber for EventSubscriber {
    type ConnectionContext = ConnectionProperties;

    fn create_connection_context(
        &mut self,
        _: &ConnectionMeta,
        info: &ConnectionInfo<'_>,
    ) -> ConnectionProperties {
        let unfinished = self.admission.as_ref().map(ListenerAdmission::begin_handshake);
        let dial = info.application.and_then(|context| context.downcast_ref()).cloned();
        ConnectionProperties {
            chain: None,
            binding: None,
            address: None,
            unfinished,
            dial,
            round_trip: None,
            received_at: None,
            stalls: PathStallDetector::default(),
            black_hole: BlackHoleDetector::default(),
            on_path_event: None,
            send_windows: SendWindows::new(self.endpoint.subscribe()),
        }
    }

    fn on_connection_started(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &ConnectionStarted<'_>,
    ) {
        properties.address = Some(canonical((&event.path.remote_addr).into()));
    }

    fn on_transport_parameters_received(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &TransportParametersReceived<'_>,
    ) {
        properties.send_windows.initial = event.transport_parameters.initial_max_stream_data_uni;
    }

    fn on_tls_exporter_ready(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &TlsExporterReady<'_>,
    ) {
        properties.unfinished = None;
        properties.dial = None;
        properties.chain = Some(event.session.peer_cert_chain_der().unwrap_or_default().into());

        let mut binding = ChannelBinding::default();
        let exported = event.session.tls_exporter(CHANNEL_BINDING, b"", &mut binding);
        properties.binding = exported.is_ok().then_some(binding);
    }

    fn on_recovery_metrics(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &RecoveryMetrics<'_>,
    ) {
        properties.round_trip = Some(event.smoothed_rtt);
        if event.pto_count == 0 {
            properties.stalls.reset();
        } else if let Some(on_event) = &properties.on_path_event
            && properties.stalls.on_retransmission(TokioClock.now(), properties.received_at)
        {
            on_event(PathEvent::Stalled);
        }
    }

    fn on_active_path_updated(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &ActivePathUpdated<'_>,
    ) {
        if let Some(on_event) = &properties.on_path_event {
            on_event(PathEvent::Migrated(canonical((&event.active.remote_addr).into())));
        }
    }

    fn on_packet_received(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &PacketReceived,
    ) {
        // The library reports some other types of packets without decrypting them.
        if matches!(event.packet_header, PacketHeader::OneRtt { .. }) {
            properties.received_at = Some(TokioClock.now());
        }
    }

    fn on_frame_received(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &FrameReceived<'_>,
    ) {
        properties.send_windows.on_frame_received(&event.frame);
    }

    fn on_packet_sent(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &PacketSent,
    ) {
        if let PacketHeader::OneRtt { number, .. } = event.packet_header {
            properties.black_hole.on_sent(number, event.packet_len);
        }
    }

    fn on_ack_range_received(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &AckRangeReceived<'_>,
    ) {
        if matches!(event.packet_header, PacketHeader::OneRtt { .. }) {
            properties.black_hole.on_acknowledged(&event.ack_range);
        }
    }

    fn on_packet_lost(
        &mut self,
        properties: &mut ConnectionProperties,
        _meta: &ConnectionMeta,
        event: &PacketLost<'_>,
    ) {
        ::metrics::counter!(metrics::LOST).increment(1);

        if let PacketHeader::OneRtt { number, .. } = event.packet_header
            && properties.black_hole.on_lost(TokioClock.now(), number, event.bytes_lost.into())
            && let Some(on_event) = &properties.on_path_event
        {
            on_event(PathEvent::MtuTooLow);
        }
    }

    fn on_connection_closed(
        &mut self,
        properties: &mut ConnectionProperties,
        meta: &ConnectionMeta,
        event: &ConnectionClosed,
    ) {
        properties.send_windows.on_connection_closed();

        // The verifiers have already counted the refusals that they decided.
        let is_dialler = matches!(meta.endpoint_type, EndpointType::Client { .. });
        if let Some(refusal) = refused_by_library(&event.error, is_dialler) {
            let address =
                properties.address.map_or_else(|| "unknown".to_owned(), |at| at.to_string());
            self.credentials.refuse_always(&refusal, address);
        }

        if let Some(DialCloseSender(dial)) = properties.dial.take() {
            // The dial may have been aborted.
            dial.try_send(event.error).ok();
        }
    }
}
