//! Join tokens between nodes of this release and test doubles of release 546fc10.

mod malformed;

use std::collections::BTreeSet;
use std::time::Duration;

use macula_core::identity::{Keypair, Validity, self_signed};
use s2n_quic::client::Connect;
use s2n_quic::provider::tls::rustls as quic_tls;
use s2n_quic::{Client, Server};
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinHandle;

use super::*;
use crate::tls::{ALPN, DialName, Enforcement, KeyAndChain, Trust, client_config, server_config};
use crate::{Config, DialError, Endpoint, Sockets};

const NOW: Duration = Duration::from_secs(1_800_000_000);

const TOKEN: &str = "the right join token";

fn node(seed: u8) -> NodeId {
    Keypair::from_seed([seed; 32]).node_id()
}

/// Returns credentials of a node that knows the nodes in `allow`, and admits others with the token.
fn credentials(seed: u8, allow: &[NodeId], is_revealed: bool) -> Credentials {
    let key = Keypair::from_seed([seed; 32]);
    let valid = Validity::from_now(NOW, Duration::from_secs(86_400));
    let own = KeyAndChain { chain: vec![self_signed(&key, valid).unwrap()], key };
    let token = Some(JoinToken::new(TOKEN).unwrap().revealed(is_revealed));
    let trust = Trust::NodeId { allow: allow.iter().copied().collect::<BTreeSet<_>>(), token };
    Credentials::new(&own, trust, Enforcement::Enforce, || NOW).unwrap()
}

async fn endpoint(credentials: Credentials) -> (Endpoint, Receiver<Connection>) {
    let config = Config::default();
    let sockets = Arc::new(Sockets::bind(&config).unwrap());
    let listen = sockets.listening();
    let me = LocalNode { credentials, incarnation: 1, listen, realm: [0; 32], seed: None };
    Endpoint::start(config, sockets, me).await.unwrap()
}

/// Starts an acceptor that rejects all diallers, and returns the first hello that it gets. One of release
/// 546fc10 knows only one protocol name.
fn rejecting_acceptor(is_older: bool) -> (SocketAddr, JoinHandle<Hello>) {
    let credentials = credentials(2, &[], false);
    let mut tls = server_config(&credentials).unwrap();
    if is_older {
        tls.alpn_protocols = vec![ALPN.to_vec()];
    }
    let server = Server::builder().with_tls(quic_tls::Server::from(tls)).unwrap();
    let mut server = server.with_io("127.0.0.1:0").unwrap().start().unwrap();
    let address = server.local_addr().unwrap();
    let hello = tokio::spawn(async move {
        let limits = Limits::default();
        let (connection, acceptor) = server.accept().await.unwrap().split();
        let mut streams = IncomingStreams { acceptor, connection: connection.clone() };
        let stream = streams.next().await.unwrap().named(limits).await.unwrap();
        let TypedStream::Lane(Lane::Control, mut control) = stream else { panic!("{stream:?}") };
        let frame = control.next().await.unwrap().unwrap();
        let why = HandshakeRejected { busy: false, reason: "no join token".to_owned() };
        reject(&connection, &why, &limits).await;
        from_body(&frame.body, &limits).unwrap()
    });
    (address, hello)
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_node_with_join_token_is_admitted() {
    let (one, _) = endpoint(credentials(1, &[], false)).await;
    let (two, mut incoming) = endpoint(credentials(2, &[], false)).await;
    one.dial(two.listening()[0], Some(node(2))).await.unwrap();
    assert_eq!(incoming.recv().await.unwrap().opener.node, node(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn dialler_proves_join_token_and_does_not_send_it() {
    let (one, _) = endpoint(credentials(1, &[node(2)], true)).await;
    let (address, hello) = rejecting_acceptor(false);
    let error = one.dial(address, Some(node(2))).await.unwrap_err();
    let hello = hello.await.unwrap();
    assert!(hello.token.is_none() && hello.proof.is_some(), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dialler_sends_join_token_to_older_acceptor_only_if_allowed() {
    for (allow, is_revealed, is_told) in
        [(&[][..], false, false), (&[], true, true), (&[node(2)], false, true)]
    {
        let (one, _) = endpoint(credentials(1, allow, is_revealed)).await;
        let (address, hello) = rejecting_acceptor(true);
        let error = one.dial(address, Some(node(2))).await.unwrap_err();
        let hello = hello.await.unwrap();
        assert_eq!(hello.token.as_deref(), is_told.then_some(TOKEN));
        assert_eq!(hello.proof, None);
        let DialError::RefusedByPeer { why, .. } = error else { panic!("{error}") };
        assert_eq!(why.contains("tls.reveal_join_token"), !is_told, "{why}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn older_dialler_is_admitted_with_join_token_itself() {
    let (two, mut incoming) = endpoint(credentials(2, &[], false)).await;
    let own = credentials(1, &[], false);
    let mut tls = client_config(&own).unwrap();
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let client = Client::builder().with_tls(quic_tls::Client::from(tls)).unwrap();
    let client = client.with_io("127.0.0.1:0").unwrap().start().unwrap();
    let name = DialName { number: 1, expected: Some(node(2)) }.encode();
    let connect = Connect::new(two.listening()[0]).with_server_name(name.as_str());
    let quic = client.connect(connect).await.unwrap();
    let hello = Hello {
        node: node(1),
        incarnation: 1,
        listen: Vec::new(),
        token: Some(TOKEN.to_owned()),
        proof: None,
        realm: [0; 32].into(),
    };
    let _control = send(&quic.handle(), kind::HELLO, &hello, &Limits::default()).await.unwrap();
    assert_eq!(incoming.recv().await.unwrap().opener.node, node(1));
}
