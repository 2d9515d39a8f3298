//! Reasons why a connection ends, as logs and metrics show them.

use s2n_quic::connection::Error as QuicError;
use s2n_quic::provider::event::Location;
use s2n_quic_core::transport::Error as TransportError;

use crate::{CloseCode, Closed};

#[test]
fn close_reason_names_side_and_code() {
    for (error, text) in [
        (QuicError::closed(Location::Local), "closed here (dropped)"),
        (QuicError::closed(Location::Remote), "closed by the peer (dropped)"),
        (QuicError::application(CloseCode::Protocol.to_quic()), "closed here (protocol)"),
    ] {
        assert_eq!(Closed::from_quic(&error).to_string(), text);
    }
}

#[test]
fn close_reason_keeps_unknown_code() {
    for (error, code) in [
        (QuicError::application(200_u8.into()), "200"),
        (TransportError::FLOW_CONTROL_ERROR.into(), "FLOW_CONTROL_ERROR"),
    ] {
        let closed = Closed::from_quic(&error);
        assert!(closed.kind() == "other" && closed.to_string().contains(code), "{closed:?}");
    }
}

#[test]
fn close_reason_explains_tls_alert() {
    for (alert, meaning) in [
        (42, "the peer does not trust this node; see the log of the peer"),
        (47, "see RFC 8446, section 6"),
        (70, "the peer does not support TLS 1.3"),
        (116, "the peer requires a certificate"),
        (120, "the peer does not support macula/1"),
    ] {
        assert_eq!(Closed::Alert(alert).to_string(), format!("TLS alert {alert}: {meaning}"));
        assert_eq!(Closed::Alert(alert).kind(), "alert");
    }
}
