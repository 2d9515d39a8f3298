//! The one exchange between an [applicant](crate::applicant) and a member: its limits, and the side of the member.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::wire::{HeaderFlags, Limits, encode_raw};
use s2n_quic::Connection as Quic;
use s2n_quic::stream::SendStream;
use serde_bytes::ByteArray;
use tokio::time::timeout;

use crate::admission::ConnectionCounters;
use crate::close::CloseCode;
use crate::config::AdmissionLimits;
use crate::connection::IncomingStreams;
use crate::events::ConnectionProperties;
use crate::handshake::{self, HelloError};
use crate::lane::{FrameReader, ReadError};
use crate::tls::{ApplicantHandler, Credentials};
use crate::wire::{Welcome, kind};

/// Maximum length of a request and of a response, in bytes.
pub const MESSAGE_LEN_MAX: usize = 32 * 1024;

/// Time in which a member responds, from the request on.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// Maximum number of applicants that a node serves at once. One network has an eighth.
const APPLICANTS_MAX: usize = 32;

/// Time in which an applicant has to send its request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time until an applicant has read the response, and closes the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

const LIMITS: Limits = Limits::for_body(MESSAGE_LEN_MAX);

/// Returns the counters that limit the applicants of an endpoint.
pub(crate) fn counters(limits: &AdmissionLimits) -> ConnectionCounters {
    ConnectionCounters::new(AdmissionLimits { handshakes_max: APPLICANTS_MAX, ..limits.clone() })
}

/// Returns the handler for a connection if its peer is an applicant, and this node serves applicants.
pub(crate) fn handler_of(
    quic: &Quic,
    credentials: &Credentials,
) -> Option<Arc<dyn ApplicantHandler>> {
    let chain = |properties: &ConnectionProperties| properties.chain.clone();
    credentials.handler_of_applicant(&quic.query_event_context(chain).ok()??)
}

/// Responds to the request of an applicant, and closes the connection. `node` is the id of this node.
pub(crate) async fn serve(quic: Quic, from: IpAddr, node: NodeId, handler: &dyn ApplicantHandler) {
    let (handle, acceptor) = quic.split();
    let mut streams = IncomingStreams { acceptor, connection: handle.clone() };

    let code = match respond(&mut streams, from, node, handler).await {
        Ok(()) => CloseCode::Done,
        Err(failed) => {
            tracing::debug!("closed the connection of an applicant: {failed}");
            failed.close_code()
        }
    };
    handle.close(code.to_quic());
}

async fn respond(
    streams: &mut IncomingStreams,
    from: IpAddr,
    node: NodeId,
    handler: &dyn ApplicantHandler,
) -> Result<(), HelloError> {
    let violation = |what: &str| HelloError::Protocol(what.to_owned());
    let deadline = (TokioClock.now() + REQUEST_TIMEOUT).into();
    let late = |_elapsed| violation("no request in time");

    let hello = tokio::time::timeout_at(deadline, handshake::receive(streams, LIMITS));
    let (mut control, hello) = hello.await.map_err(late)??;
    handshake::expect(&hello, kind::HELLO, "a hello")?;
    let welcome = Welcome { node, incarnation: 0, listen: Vec::new(), realm: ByteArray::default() };
    let mut control_out =
        handshake::send(&streams.connection, kind::WELCOME, &welcome, &LIMITS).await?;

    let exchange = async {
        let request = tokio::time::timeout_at(deadline, read_message(&mut control));
        let request = request.await.map_err(late)??;
        let response = timeout(RESPONSE_TIMEOUT, handler.respond(from, request)).await;
        let response = response.map_err(|_elapsed| violation("no response in time"))?;
        write_message(&mut control_out, &response).await?;

        // If this side closed the connection first, the library could drop the response unread.
        drop(timeout(CLOSE_TIMEOUT, control.next()).await);
        Ok(())
    };
    tokio::select! {
        biased;
        done = exchange => done,
        // The data of further streams would wait in this node's memory.
        stream = streams.next() => {
            stream?;
            Err(violation("a second stream"))
        }
    }
}

pub(crate) async fn read_message(control: &mut FrameReader) -> Result<Bytes, HelloError> {
    let frame = handshake::next_frame(control).await?;
    handshake::expect(&frame, kind::APPLICATION, "an application")?;
    Ok(frame.body)
}

pub(crate) async fn write_message(control: &mut SendStream, body: &[u8]) -> Result<(), HelloError> {
    let mut bytes = BytesMut::new();
    encode_raw(&mut bytes, kind::APPLICATION, HeaderFlags::default(), 0, body, &LIMITS)
        .map_err(|error| HelloError::Protocol(error.to_string()))?;
    Ok(control.send(bytes.freeze()).await.map_err(|error| ReadError::from_quic(&error))?)
}
