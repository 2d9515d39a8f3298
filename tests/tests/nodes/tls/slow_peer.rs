//! Refusals of peers whose responses are slow.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use macula_infra::transport::tls::Enforcement;
use macula_infra::transport::{Config, DialError};
use tokio::net::UdpSocket;

use crate::tls::cases::{fine, shows};
use crate::tls::matrix::Good;
use crate::tls::peer::{Acceptor, Bad};
use crate::tls::pki::{self, BAD};

/// Delay of the first response. The closing period of QUIC is then nine times as long, which is more than the timeout.
const DELAY: Duration = Duration::from_millis(900);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);

/// Forwards datagrams between a dialler and an acceptor, and delays the first one of the acceptor.
async fn forward(socket: &UdpSocket, acceptor: SocketAddr) {
    let (mut buffer, mut dialler, mut delay) = (vec![0; 65_536], acceptor, Some(DELAY));
    while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
        if from != acceptor {
            dialler = from;
        } else if let Some(delay) = delay.take() {
            tokio::time::sleep(delay).await;
        }
        let to = if from == acceptor { dialler } else { acceptor };
        socket.send_to(buffer.get(..len).unwrap(), to).await.unwrap();
    }
}

/// Dials a slow peer, and returns the kind of its refusal.
async fn refusal(bad: Bad) -> Result<&'static str, DialError> {
    let config = Config { handshake_timeout: HANDSHAKE_TIMEOUT, ..Config::default() };
    let good = Good::with(config, 1, pki::trust(), Enforcement::Enforce).await;
    let acceptor = Acceptor::start(&bad);
    let proxy = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let dialled = tokio::select! {
        dialled = good.endpoint.dial(proxy.local_addr().unwrap(), Some(pki::node(BAD))) => dialled,
        () = forward(&proxy, acceptor.address) => Err(DialError::Down),
    };
    match dialled.unwrap_err() {
        DialError::Refused { refusal, .. } => Ok(refusal.kind()),
        error => Err(error),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dial_reports_refusal_of_slow_peer_instead_of_timeout() {
    let issuer = pki::issuer(&pki::named_authority("home", 98), 98);
    let forged = shows(vec![pki::signed(&pki::leaf(pki::node(BAD)), &pki::pair(BAD), &issuer)]);
    let stolen = Bad { key: pki::signing(3), ..fine() };
    let refusals = tokio::join!(refusal(forged), refusal(stolen));
    assert_eq!(refusals, (Ok("bad_signature"), Ok("no_proof")));
}
