//! Verification of peers that are already connected.

use std::sync::Arc;

use crate::harness::{authority, completes, credentials, endpoint, node_id};
use crate::tls::PeerVerifyError;

#[tokio::test]
async fn peer_is_refused_if_its_certificate_names_another_node() {
    let ((acceptor, mut incoming), (dialler, _)) = (endpoint(1, 1).await, endpoint(2, 1).await);
    let _connection = dialler.dial(acceptor.listening()[0], None).await.unwrap();
    let (mut peer, _streams, _control, _control_out) =
        completes(incoming.recv()).await.unwrap().into_parts();
    let credentials = credentials(&authority(), 1);
    assert_eq!(peer.reverify(&credentials), Ok(()));

    Arc::get_mut(&mut peer).unwrap().node = node_id(3);

    let refusal = PeerVerifyError::FalseClaim { proved: node_id(2), claimed: node_id(3) };
    assert_eq!(peer.reverify(&credentials), Err(refusal));
}
