//! TLS handshakes of two nodes in memory.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::internal::msgs::codec::Codec as _;
use rustls::server::danger::ClientCertVerifier;
use rustls::{
    ClientConfig, ClientConnection, Connection, DigitallySignedStruct, HandshakeKind, NamedGroup,
    ServerConfig, ServerConnection,
};
use rustls_pki_types::{ServerName, UnixTime};

use super::{CertificateDer, DialName, PeerVerifyError, client_config, server_config, tls_error};
use crate::harness::{NOW, authority, credentials};

/// Passes all that one side has to send to the other.
fn transfer(from: &mut Connection, to: &mut Connection) {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).unwrap();
    }
    let mut unread = bytes.as_slice();
    while !unread.is_empty() {
        to.read_tls(&mut unread).unwrap();
        to.process_new_packets().unwrap();
    }
}

#[test]
fn session_of_earlier_connection_is_never_resumed() {
    let authority = authority();
    let mut dialler = client_config(&credentials(&authority, 1)).unwrap();
    assert!(!dialler.enable_early_data);
    // A peer may try to resume a session, although no node does.
    dialler.resumption = Resumption::in_memory_sessions(8);
    let acceptor = Arc::new(server_config(&credentials(&authority, 2)).unwrap());
    assert_eq!(acceptor.max_early_data_size, 0);
    let dialler = Arc::new(dialler);
    let name = DialName { number: 1, expected: None }.encode();
    for _ in 0..2 {
        let name = name.clone().try_into().unwrap();
        let mut dials =
            Connection::from(ClientConnection::new(Arc::clone(&dialler), name).unwrap());
        let mut accepts = Connection::from(ServerConnection::new(Arc::clone(&acceptor)).unwrap());
        while dials.is_handshaking() || accepts.is_handshaking() || accepts.wants_write() {
            transfer(&mut dials, &mut accepts);
            transfer(&mut accepts, &mut dials);
        }
        assert_eq!(dials.handshake_kind(), Some(HandshakeKind::Full));
    }
}

/// Returns the key exchange and the kind of a handshake.
fn negotiated(dialler: ClientConfig, acceptor: ServerConfig) -> (NamedGroup, HandshakeKind) {
    let name = DialName { number: 1, expected: None }.encode().try_into().unwrap();
    let mut dials = Connection::from(ClientConnection::new(Arc::new(dialler), name).unwrap());
    let mut accepts = Connection::from(ServerConnection::new(Arc::new(acceptor)).unwrap());
    while dials.is_handshaking() || accepts.is_handshaking() {
        transfer(&mut dials, &mut accepts);
        transfer(&mut accepts, &mut dials);
    }
    (dials.negotiated_key_exchange_group().unwrap().name(), dials.handshake_kind().unwrap())
}

#[test]
fn key_exchange_is_hybrid_and_falls_back_without_further_round_trip() {
    let (one, two) = (credentials(&authority(), 1), credentials(&authority(), 2));
    let hybrid = negotiated(client_config(&one).unwrap(), server_config(&two).unwrap());
    assert_eq!(hybrid, (NamedGroup::X25519MLKEM768, HandshakeKind::Full));
    let (verifier, provider) = super::verifier(&two);
    let provider =
        CryptoProvider { kx_groups: vec![super::kx_group::X25519], ..(*provider).clone() };
    let mut classical = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&super::TLS13])
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(super::CertResolver(two)));
    classical.alpn_protocols = super::protocols();
    assert_eq!(
        negotiated(client_config(&one).unwrap(), classical),
        (NamedGroup::X25519, HandshakeKind::Full)
    );
}

#[test]
fn verifier_refuses_tls_1_2_and_the_proof_for_an_unreadable_certificate() {
    let credentials = credentials(&authority(), 1);
    let (verifier, _provider) = super::verifier(&credentials);
    let signature = credentials.keypair().sign(b"hello");
    // The number of Ed25519 and the length precede the signature (RFC 8446, section 4.4.3).
    let signed =
        DigitallySignedStruct::read_bytes(&[&[8, 7, 0, 64], &signature.as_bytes()[..]].concat())
            .unwrap();
    let leaf = CertificateDer::from(credentials.own_chain().unwrap()[0].clone());

    verifier.verify_proof(b"hello", &leaf, &signed).unwrap();
    for refused in [
        ServerCertVerifier::verify_tls12_signature(&*verifier, b"hello", &leaf, &signed),
        ClientCertVerifier::verify_tls12_signature(&*verifier, b"hello", &leaf, &signed),
    ] {
        assert_eq!(
            refused.unwrap_err(),
            rustls::Error::General("TLS 1.2 is not supported".to_owned())
        );
    }

    let unreadable = verifier.verify_proof(b"hello", &CertificateDer::from(vec![0]), &signed);
    assert_eq!(
        unreadable.unwrap_err().to_string(),
        tls_error(PeerVerifyError::NoProof).to_string()
    );
}

#[test]
fn verifier_refuses_untrusted_peer_under_name_of_no_dial() {
    let (verifier, _provider) = super::verifier(&credentials(&authority(), 1));
    let leaf = CertificateDer::from(authority().certificate().der().to_vec());
    let name = ServerName::try_from("localhost").unwrap();

    let verified =
        verifier.verify_server_cert(&leaf, &[], &name, &[], UnixTime::since_unix_epoch(NOW));

    let expected = tls_error(PeerVerifyError::Authority);
    assert_eq!(verified.unwrap_err().to_string(), expected.to_string());
}
