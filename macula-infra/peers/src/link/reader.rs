//! Reader of a connection: its control lane, and the streams that the peer opens.

use std::convert::Infallible;
use std::sync::Arc;

use macula_core::supervision::wake_batch;
use macula_core::wire::{Frame, MessageKind, from_body};
use macula_infra_transport::lane::{BulkReader, FrameReader, Lane, ReadError, TypedStream};
use macula_infra_transport::{
    CloseCode, Closed, EmptyBody, Goodbye, TWIN_HINT, Twin, Unsupported, UntypedStream, kind,
};
use tokio::task::JoinSet;

use super::connection::{ConnectionReceivers, PeerConnection};

/// Maximum number of streams of one connection that are read at once. At least as many as a peer
/// may open: an unread stream uses up the flow-control window of the connection.
const STREAMS_MAX: usize = 10_000;

/// Reads until the connection ends, and returns the reason.
pub(super) async fn read(link: Arc<PeerConnection>, receivers: ConnectionReceivers) -> Closed {
    let reader = ConnectionReader {
        link,
        streams: JoinSet::new(),
        is_peer_quiet: false,
        is_peer_draining: false,
        has_reported_quiet: false,
    };
    let Err(closed) = reader.run(receivers).await;
    closed
}

struct ConnectionReader {
    link: Arc<PeerConnection>,
    streams: JoinSet<Result<(), ReadError>>,
    /// True once the peer has answered this side's goodbye with the report that it is quiet.
    is_peer_quiet: bool,
    is_peer_draining: bool,
    has_reported_quiet: bool,
}

impl ConnectionReader {
    async fn run(mut self, receivers: ConnectionReceivers) -> Result<Infallible, Closed> {
        let ConnectionReceivers { mut streams, mut control } = receivers;
        loop {
            tokio::select! {
                // The branch that a peer can keep ready forever comes last.
                biased;
                () = self.link.state_changed.notified() => self.on_state_change()?,
                stream = streams.next(), if self.streams.len() < STREAMS_MAX => {
                    self.streams.spawn(read_stream(Arc::clone(&self.link), stream?));
                }
                Some(read) = self.streams.join_next() => match read {
                    // A reset or a silence ends only its stream. The control lane reports the end of the connection.
                    Ok(Ok(()) | Err(ReadError::Reset | ReadError::Silent | ReadError::Closed(_))) => {}
                    Ok(Err(error)) => return Err(self.on_read_error(error)),
                    Err(panicked) => return Err(Closed::Other(panicked.to_string())),
                },
                frame = control.next() => match frame {
                    Ok(Some(frame)) => self.on_control_frame(frame)?,
                    Ok(None) => return Err(Closed::There(CloseCode::Dropped)),
                    Err(error) => return Err(self.on_read_error(error)),
                },
            }
        }
    }

    /// Returns the reason of the end after a failed read. Closes the connection to a peer that has
    /// violated the protocol.
    fn on_read_error(&self, error: ReadError) -> Closed {
        if let ReadError::Closed(closed) = error {
            return closed;
        }

        if self.link.may_log() {
            tracing::warn!(node = self.link.node().short(), "peer violated the protocol: {error}");
        }
        self.link.close(CloseCode::Protocol);
        Closed::Here(CloseCode::Protocol)
    }

    /// Handles a link that drains, is quiet, or was closed.
    fn on_state_change(&mut self) -> Result<(), Closed> {
        if let Some(closed) = self.link.ended() {
            return Err(closed);
        }
        if self.link.is_quiet() {
            if self.is_peer_draining && !self.has_reported_quiet {
                self.has_reported_quiet = true;
                self.link.send_control(kind::QUIET, 0, &EmptyBody {});
            }
            if self.is_peer_quiet {
                self.link.close(CloseCode::Done);
                return Err(Closed::Here(CloseCode::Done));
            }
        }
        Ok(())
    }

    fn on_control_frame(&mut self, frame: Frame) -> Result<(), Closed> {
        let link = &self.link;
        match frame.kind {
            kind::GOODBYE => {
                let goodbye: Result<Goodbye, _> = from_body(&frame.body, link.limits());
                let reason = goodbye.map(|goodbye| goodbye.why).unwrap_or_default();
                let node = link.node().short();
                tracing::debug!(node, why = reason, "peer began to drain the connection");
                self.is_peer_draining = true;
                link.on_goodbye();
            }
            kind::QUIET => {
                self.is_peer_quiet = true;
                return self.on_state_change();
            }
            kind::PING => link.send_control(kind::PONG, frame.id, &EmptyBody {}),
            kind::TWIN => {
                if let Ok(Twin { address }) = from_body(&frame.body, link.limits())
                    && link.may_log()
                {
                    tracing::warn!(
                        %address, reported_by = link.node().short(),
                        "another process uses this node's identity: {TWIN_HINT}"
                    );
                }
            }
            kind::PONG | kind::HELLO | kind::WELCOME | kind::TURNED_AWAY => {}
            kind::UNSUPPORTED => {
                if let Ok(Unsupported { kind }) = from_body(&frame.body, link.limits()) {
                    link.handlers.unsupported(link, MessageKind(kind), frame.id);
                }
            }
            _ => link.handlers.frames(link, Lane::Control, frame, &mut std::iter::empty()),
        }
        Ok(())
    }
}

async fn read_stream(link: Arc<PeerConnection>, stream: UntypedStream) -> Result<(), ReadError> {
    match stream.named(*link.limits()).await {
        Ok(TypedStream::Lane(lane, reader)) => {
            wake_batch::collecting(read_lane(link, lane, reader)).await
        }
        Ok(TypedStream::Bulk(bulk)) => read_bulk(link, bulk).await,
        Err(error) => unless_aborted(error),
    }
}

async fn read_lane(
    link: Arc<PeerConnection>,
    lane: Lane,
    mut reader: FrameReader,
) -> Result<(), ReadError> {
    while let Some(frame) = reader.next().await? {
        let head = (frame.kind, frame.flags, frame.id);
        let mut more = std::iter::from_fn(|| reader.next_like(head));
        link.handlers.frames(&link, lane, frame, &mut more);
    }
    Ok(())
}

async fn read_bulk(link: Arc<PeerConnection>, bulk: BulkReader) -> Result<(), ReadError> {
    let (about, body) = match bulk.about().await {
        Ok(read) => read,
        Err(error) => return unless_aborted(error),
    };
    link.handlers.bulk(&link, about, body).await;
    Ok(())
}

/// Ignores a stream that ends before its header is complete: its sender has cancelled it.
fn unless_aborted(error: ReadError) -> Result<(), ReadError> {
    match error {
        ReadError::Truncated => Ok(()),
        error => Err(error),
    }
}
