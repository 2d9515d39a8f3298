//! Connections of applicants: nodes without a valid certificate, which ask a member for one.
//!
//! An applicant dials the usual port, with a self-signed certificate that marks it. The member
//! reads one short request, sends one response, and closes the connection. The connection never reaches the pool or a service,
//! and the welcome has nothing that the TLS handshake has not shown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use crate::application::{MESSAGE_LEN_MAX, RESPONSE_TIMEOUT};
use crate::application::{REQUEST_TIMEOUT, read_message, write_message};
use crate::close::CloseCode;
use crate::config::Config;
use crate::endpoint::{Endpoint, TcpFallback, dial_error};
use crate::error::DialError;
use crate::handshake::LocalNode;
use crate::sockets::Sockets;
use crate::tls::Credentials;
use crate::tunnel::TunnelConfig;

/// Time for the applicant's close frame to leave, so that the member can serve the next one.
const CLOSE_DELAY: Duration = Duration::from_millis(20);

/// Sends a request to the member at an address, and returns its response. The dial has a socket of its own.
///
/// `credentials` are those of an [applicant](Credentials::of_applicant).
///
/// # Errors
///
/// [`DialError`]. The member may have handled the request.
pub async fn apply(
    credentials: &Credentials,
    address: SocketAddr,
    request: &[u8],
) -> Result<Bytes, DialError> {
    let endpoint = start_endpoint(credentials, address).await?;
    let aborted = CancellationToken::new();
    let connection = endpoint.dial_with(TcpFallback::AllPorts, &aborted, address, None).await?;
    let (peer, _streams, mut control, mut control_out) = connection.into_parts();

    let exchange = async {
        write_message(&mut control_out, request).await?;
        read_message(&mut control).await
    };
    let within = REQUEST_TIMEOUT + RESPONSE_TIMEOUT;
    let response = timeout(within, exchange).await;

    peer.close(CloseCode::Done);
    tokio::time::sleep(CLOSE_DELAY).await;
    match response {
        Ok(response) => response.map_err(|failed| dial_error(failed, address)),
        Err(_elapsed) => Err(DialError::TimedOut { address, within }),
    }
}

/// Starts an endpoint that only dials.
async fn start_endpoint(
    credentials: &Credentials,
    address: SocketAddr,
) -> Result<Endpoint, DialError> {
    let unreachable = |error| DialError::cannot_start(address, error);
    let config = Config { listen: Vec::new(), ..Config::default() };
    let sockets = Sockets::bind(&config).map_err(unreachable)?;
    sockets.enable_tunnels(TunnelConfig { accepts: false, ports: Vec::new() });

    let me = LocalNode {
        credentials: credentials.clone(),
        incarnation: 0,
        listen: Vec::new(),
        realm: [0; 32],
        seed: None,
    };
    let started = Endpoint::start(config, Arc::new(sockets), me).await;
    started.map(|(endpoint, _incoming)| endpoint).map_err(unreachable)
}
