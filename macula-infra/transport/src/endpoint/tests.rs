//! Dials that fail for the state of an endpoint, and the debug output of its parts.

use std::sync::Arc;

use tokio::net::UdpSocket;

use super::INCOMING_MAX;
use crate::harness::{completes, endpoint, local_node, node_id};
use crate::{CloseCode, Closed, DialError, EndpointParts, EndpointSlot};

#[tokio::test]
async fn endpoint_is_busy_while_accept_queue_is_full() {
    let ((acceptor, mut incoming), (dialler, _)) = (endpoint(1, 1).await, endpoint(2, 1).await);
    let address = acceptor.listening()[0];
    let queued = acceptor.0.shared.incoming.try_reserve_many(INCOMING_MAX).unwrap();
    let error = dialler.dial(address, None).await.unwrap_err();
    assert!(matches!(error, DialError::Busy { .. }), "{error}");
    drop(queued);
    let _connection = dialler.dial(address, None).await.unwrap();
    assert_eq!(incoming.recv().await.unwrap().opener.node, node_id(2));
}

#[tokio::test]
async fn endpoint_closes_connection_as_unread_if_accept_queue_is_closed() {
    let ((acceptor, incoming), (dialler, _)) = (endpoint(1, 1).await, endpoint(2, 1).await);
    drop(incoming);

    // The close may overtake the welcome.
    match dialler.dial(acceptor.listening()[0], None).await {
        Ok(connection) => {
            let (_peer, mut streams, _control, _control_out) = connection.into_parts();
            let closed = completes(streams.next()).await.unwrap_err();
            assert_eq!(closed, Closed::There(CloseCode::Unread));
        }
        Err(error) => assert!(matches!(error, DialError::Busy { .. }), "{error}"),
    }
}

#[tokio::test]
async fn pending_dial_fails_when_event_loop_ends() {
    let (dialler, _) = endpoint(1, 1).await;
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let kill = async {
        completes(silent.readable()).await.unwrap();
        dialler.kill_diallers();
    };
    let (dialled, ()) = tokio::join!(dialler.dial(address, None), kill);
    let error = dialled.unwrap_err();
    assert!(matches!(error, DialError::Unreachable { closed: Closed::Other(_), .. }), "{error}");
}

#[tokio::test]
async fn endpoint_debug_output_names_addresses_and_node() {
    let (endpoint, _) = endpoint(1, 1).await;
    let (address, sockets) = (endpoint.listening()[0], Arc::clone(&endpoint.0.shared.sockets));
    assert_eq!(format!("{endpoint:?}"), format!("Endpoint {{ listen: [{address}], .. }}"));
    assert_eq!(format!("{sockets:?}"), format!("Sockets {{ listening: [{address}], .. }}"));
    let (config, me, current) =
        (endpoint.config().clone(), local_node(1, 1), EndpointSlot::default());
    assert_eq!(format!("{current:?}"), "EndpointSlot { is_up: false }");
    let parts = EndpointParts { config, sockets, me, current, sink: Arc::new(|_, _| {}) };
    assert_eq!(format!("{parts:?}"), format!("EndpointParts {{ me: {:?}, .. }}", parts.me));
}
